//! Imports of files that the real `qemu-img`, archivers, `sfdisk` and `xorriso` have made.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use files::Result;
use files::layout::Layout;

use super::{Firmware, Image, Import, delete, import};
use crate::paths::VmPaths;
use crate::testing::cluster;

/// `ovf HREF ATTRIBUTES ELEMENTS` writes the descriptor `a.ovf`.
const OVF: &str = r#"ovf() { echo "<?xml version='1.0'?><Envelope xmlns:ovf='o' xmlns:vmw='v'><References>
    <File ovf:id='f' ovf:href='$1' $2/></References><DiskSection><Disk ovf:fileRef='f'/><Disk/></DiskSection>
    $3</Envelope>" >a.ovf; }"#;

/// A control directory, and a directory with the raw disk `d`.
struct Bench {
    root: tempfile::TempDir,
    layout: Layout,
    work: tempfile::TempDir,
}

impl Bench {
    fn new() -> Bench {
        let ((root, layout), work) = (cluster(), tempfile::tempdir().unwrap());
        std::fs::set_permissions(work.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let bench = Bench { root, layout, work };
        bench.sh("head -c 200K /dev/urandom | dd of=d bs=64K seek=16 status=none; truncate -s 2M d");
        bench
    }

    fn sh(&self, script: &str) {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; {OVF}\n{script}");
        let output = Command::new("sh").args(["-ec", &script]).current_dir(&self.work).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Imports the file `f`, which `script` makes.
    fn import(&self, script: &str, options: Import) -> Result<Image> {
        self.sh(&format!("rm -f f; {script}"));
        if self.layout.images().join("a").exists() {
            delete(self.root.path(), "a").unwrap();
        }
        let options = Import { name: "a".into(), disk: self.work.path().join("f"), ..options };
        // No test needs more, so a refusal that comes late shows as an interruption.
        import(self.root.path(), &options, &mut |done, _| done < 1 << 30)
    }

    /// Checks that the image has the content of `d`, and no other files.
    fn accepts(&self, script: &str, options: Import) -> Image {
        let image = self.import(script, options).unwrap_or_else(|error| panic!("{script}: {error}"));
        let (dir, format) = (self.layout.images().join("a"), image.description.format);
        self.sh(&format!("qemu-img compare -f raw -F {format} d '{}/disk'", dir.display()));
        image.verify(&mut |_, _| true).unwrap();
        assert_eq!(files::disk::names(&dir).unwrap().len(), 2, "{script}");
        image
    }

    fn refuses(&self, script: &str, options: Import, expected: &str) {
        let error =
            self.import(script, options).map_or_else(|error| error.to_string(), |_| "imported".into());
        assert!(error.contains(expected), "{script}: {error}");
        assert_eq!(std::fs::read_dir(self.layout.images()).unwrap().count(), 0, "{script}");
    }

    fn refuses_all(&self, cases: &[(&str, &str)]) {
        cases.iter().for_each(|(script, expected)| self.refuses(script, Import::default(), expected));
    }
}

#[test]
fn packed_and_foreign_disks_keep_their_content() {
    let bench = Bench::new();
    for (script, kind) in [
        ("gzip <d >f", "raw"),
        ("gzip <d >f; echo signature >>f", "raw"),
        ("bzip2 -1 <d >f", "raw"),
        ("xz -0 <d >f", "raw"),
        ("zstd -qc d >f", "raw"),
        ("tar -Sczf f d", "raw"),
        ("cp d './-d [1].img'; echo x >README; zip -q - README ./-d* >f", "raw"),
        ("qemu-img convert -O vmdk d f", "qcow2"),
        ("qemu-img convert -O vpc d f", "qcow2"),
        ("qemu-img convert -O vpc -o subformat=fixed,force_size d v; xz -0 <v >f", "qcow2"),
        ("qemu-img convert -O vhdx d f", "qcow2"),
        ("qemu-img convert -O vdi d f", "qcow2"),
    ] {
        let description = bench.accepts(script, Import::default()).description;
        assert_eq!((description.kind().as_str(), description.version), (kind, 1), "{script}");
    }
}

#[test]
fn an_ova_gives_the_disk_and_the_firmware_of_its_descriptor() {
    let bench = Bench::new();
    bench.sh(
        "qemu-img convert -O vmdk -o subformat=streamOptimized d 'a&b'; gzip <'a&b' >z; echo x >other.vmdk",
    );
    for (script, firmware) in [
        (
            "ovf 'a&amp;b' \"ovf:size='$(stat -c %s 'a&b')'\"; tar -cf f a.ovf other.vmdk 'a&b'",
            Firmware::Bios,
        ),
        (
            "ovf z '' '<vmw:Config vmw:key=\"firmware\" vmw:value=\"efi\"/>'; tar -cf f ./a.ovf ./z",
            Firmware::Uefi,
        ),
        ("cp z 'my dü 5%'; ovf 'my%20d%C3%BC%205%'; tar -cf f a.ovf 'my dü 5%'", Firmware::Bios),
        ("cp z 'a%20b'; ovf 'a%20b'; tar -cf f a.ovf 'a%20b'", Firmware::Bios),
    ] {
        assert_eq!(bench.accepts(script, Import::default()).description.firmware, firmware);
    }
    let two =
        "ovf other.vmdk '' \"<File id='g' href='d'/><Disk fileRef='g'/>\"; tar -cf f a.ovf other.vmdk d";
    bench.accepts(two, Import { member: Some("d".into()), ..Import::default() });
    bench.refuses_all(&[
        (two, "several disks: \"other.vmdk\", \"d\""),
        ("ovf d \"ovf:size='512'\"; tar -cf f a.ovf d", "states 512 bytes"),
        ("echo '<a></b>' >a.ovf; tar -cf f a.ovf d", "descriptor is damaged"),
    ]);
}

#[test]
fn no_foreign_file_becomes_a_raw_disk() {
    let bench = Bench::new();
    bench.refuses_all(&[
        ("qemu-img convert -O qed d f", "a QED disk"),
        ("qemu-img convert -O parallels d f", "a Parallels disk"),
        ("qemu-img convert -O qcow d q; gzip <q >f", "unpacked, it is a qcow disk"),
        ("printf '7z\\274\\257\\047\\034' >f; truncate -s 1M f", "a 7z archive"),
        ("printf '%-512s' '<!DOCTYPE html><title>404</title>' >f", "HTML page"),
        ("ovf d; cp a.ovf f", "an OVF descriptor"),
        ("echo x >x; tar -cf f x d", "none of its files looks like a disk"),
        ("tar --format=pax -Scf f d", "PAX"),
        ("zip -q -P secret - d >f", "with a password"),
        ("gzip <d | gzip | gzip | gzip | gzip | gzip >f", "more than 6 layers"),
    ]);
    let script = "printf 'QED\\0' | dd of=d conv=notrunc status=none; cp d f";
    bench.accepts(script, Import { raw: true, ..Import::default() });
}

#[test]
fn a_truncated_file_of_any_format_is_refused() {
    let bench = Bench::new();
    let convert = ["vmdk", "vmdk -o subformat=streamOptimized", "vpc", "vdi"]
        .map(|to| format!("qemu-img convert -O {to} d f"));
    let pack =
        ["gzip <d >f", "bzip2 -1 <d >f", "xz -0 <d >f", "zstd -qc d >f", "zip -q - d >f", "tar -cf f d"];
    for script in convert.iter().map(String::as_str).chain(pack).chain(["xorriso -as mkisofs -o f d"]) {
        bench.refuses(
            &format!("{script}; truncate -s $(($(stat -c %s f) * 2 / 3 / 512 * 512)) f"),
            Import::default(),
            "truncated",
        );
    }
}

#[test]
fn no_disk_leads_to_another_file() {
    let zero_capacity =
        "qemu-img create -f vmdk f 2M; dd if=/dev/zero of=f bs=1 seek=12 count=8 conv=notrunc";
    Bench::new().refuses_all(&[
        ("qemu-img convert -O vmdk -o subformat=monolithicFlat d f", "a VMDK descriptor"),
        (
            "qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse d s.vmdk; cp s-s001.vmdk f",
            "one of the files",
        ),
        (zero_capacity, "one of the files"),
        ("qemu-img create -f vmdk p 2M; qemu-img create -f vmdk -b $PWD/p -F vmdk f", "names a parent"),
        ("qemu-img convert -O vpc d f; printf '\\4' | dd of=f bs=1 seek=63 conv=notrunc", "names a parent"),
        ("qemu-img create -f qcow2 -b $PWD/d -F raw q; zstd -qc q >f", "backing file"),
    ]);
}

#[test]
fn no_archive_leads_to_another_file() {
    let bench = Bench::new();
    bench.refuses_all(&[
        ("ovf $PWD/d; tar -cf f a.ovf", "not a file in the OVA"),
        ("ovf ../d; tar -cf f a.ovf d", "not a file in the OVA"),
        ("ovf link; ln -s $PWD/d link; tar -cf f a.ovf link", "not a file in the OVA"),
        ("tar -cf f link", "without a regular file"),
    ]);
    bench.accepts("cp d gone; tar -Pcf f $PWD/gone; rm gone", Import::default());
    assert!(!bench.work.path().join("gone").exists());
}

#[test]
fn a_size_past_the_limit_is_refused() {
    let (bench, limit) = (Bench::new(), |bytes| Import { size_max: Some(bytes), ..Import::default() });
    // The message has the whole size, which only the header can have told.
    for script in
        ["xz -0 <d >f", "zstd -qc d >f", "zip -q - d >f", "tar -cf f d", "qemu-img convert -O vdi d f"]
    {
        bench.refuses(script, limit(1 << 10), &format!("at least {}", files::units::size(2 << 20)));
    }
    bench.refuses("gzip <d >f", limit((2 << 20) - 1), "--max-size");
    bench.accepts("gzip <d >f", limit(2 << 20));
    bench.refuses_all(&[
        ("truncate -s 1T huge; tar -Scf f huge", "--max-size"),
        (
            "qemu-img create -f vmdk -o subformat=streamOptimized v 257G; ovf v; tar -cf f a.ovf v",
            "--max-size",
        ),
    ]);
}

#[test]
fn a_bomb_is_refused_early() {
    // The stream of a disk, and then `2^doublings` streams of zeros.
    let bomb = |program: &str, zeros: &str, doublings: u32| {
        format!(
            "head -c {zeros} /dev/zero | {program} >z; for _ in $(seq {doublings}); do cat z z >y; mv y z; done
             {program} <d | cat - z >f"
        )
    };
    // The size in the local header and in the directory becomes 1 MiB.
    let zip = "zip -qX f.zip d; mv f.zip f; for at in 24 $(($(stat -c %s f) - 43)); do
               printf '\\20' | dd of=f bs=1 seek=$at conv=notrunc; done";
    Bench::new().refuses_all(&[
        // gzip packs zeros to zeros, so a hole stands in for the rest of the file.
        (&(bomb("gzip", "33M", 5) + "; truncate -s 300M f"), "an estimated"),
        (&bomb("bzip2", "33M", 13), "an estimated"),
        (&bomb("zstd", "132M", 12), "an estimated"),
        (zip, "more than the 1048576 bytes that it states"),
    ]);
}

#[test]
fn a_sparse_disk_is_not_taken_for_a_bomb() {
    // At the ratio of the hole, the data after it would pass the limit.
    let script = "head -c 50M /dev/zero | bzip2 >z; for _ in $(seq 11); do cat z; done >f
                  (cat d; head -c 100K /dev/urandom; seq -w 0 131071) | bzip2 >>f";
    let size = Bench::new().import(script, Import::default()).unwrap().description.virtual_size;
    assert_eq!(size, (552 << 20) + (100 << 10) + 7 * 131_072);
}

#[test]
fn uefi_is_chosen_where_bios_cannot_boot() {
    let (bench, grub) = (Bench::new(), "21686148-6449-6E6F-744E-656564454649");
    let disk = |table: &str, code: &str| {
        format!("truncate -s 2M f; printf '{table}' | sfdisk -q f; printf '{code}' | dd of=f conv=notrunc")
    };
    let cd =
        |options: &str| format!("mkdir -p cd; head -c 2048 d >cd/b; xorriso -as mkisofs -o f {options} cd");
    for (script, kind, firmware) in [
        (disk(r"label: gpt\n64,64,U\n128,64,L", ""), "raw", Firmware::Uefi),
        (
            disk(r"label: gpt\n64,64,U", "code") + "; mv f r; qemu-img convert -O qcow2 r f",
            "qcow2",
            Firmware::Uefi,
        ),
        (disk(&format!(r"label: gpt\n64,64,U\n128,64,{grub}"), ""), "raw", Firmware::Uefi),
        (disk(&format!(r"label: gpt\n64,64,U\n128,64,{grub}"), "code"), "raw", Firmware::Bios),
        (
            disk(r"label: gpt\nstart=64,size=64,type=U,attrs=LegacyBIOSBootable", "code"),
            "raw",
            Firmware::Bios,
        ),
        (disk(r"label: gpt\n64,64,L", ""), "raw", Firmware::Bios),
        (disk("64,64,ef", ""), "raw", Firmware::Uefi),
        (disk("64,64,ef", "code"), "raw", Firmware::Bios),
        (cd("-e b -no-emul-boot"), "iso", Firmware::Uefi),
        (cd("-b b -no-emul-boot -eltorito-alt-boot -e b -no-emul-boot"), "iso", Firmware::Bios),
        (cd(""), "iso", Firmware::Bios),
    ] {
        let description = bench.import(&script, Import::default()).unwrap().description;
        assert_eq!((description.kind().as_str(), description.firmware), (kind, firmware), "{script}");
        assert_eq!(description.version == 2, kind == "iso" || firmware == Firmware::Uefi);
    }
    bench
        .import(&disk("64,64,ef", ""), Import { firmware: Some(Firmware::Bios), ..Import::default() })
        .unwrap();
}

#[test]
fn an_image_is_as_private_as_its_sources() {
    let bench = Bench::new();
    bench.sh(
        "chmod 644 d; mkdir -p closed/open; cp -p d closed/open; chmod 755 closed/open; chmod 700 closed",
    );
    let path = |name: &str| Some(bench.work.path().join(name));
    let is_public = |script: &str, options: Import| bench.import(script, options).unwrap().public;
    assert!(is_public("cp -p d f", Import { kernel: path("d"), ..Import::default() }));
    for script in [
        "install -m 600 d f",
        "install -m 640 d f",
        "install -m 604 d f",
        "cp -p d f; setfacl -m u:77:- f",
        "ln -s closed/open/d f",
        "mkfifo -m 666 f; cat d >f &",
    ] {
        assert!(!is_public(&format!("exec >/dev/null 2>&1; {script}"), Import::default()), "{script}");
    }
    assert!(!is_public("cp -p d f", Import { kernel: path("closed/open/d"), ..Import::default() }));
    assert!(!is_public(
        "cp -p d f",
        Import { kernel: path("d"), initrd: path("closed/open/d"), ..Import::default() }
    ));
    assert!(!is_public("cp -p d f", Import { public: Some(false), ..Import::default() }));
    assert!(is_public("install -m 600 d f", Import { public: Some(true), ..Import::default() }));
}
