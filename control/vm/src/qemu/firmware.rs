//! What a guest boots with, if not with QEMU's own BIOS: UEFI, or a kernel that QEMU loads.
//!
//! A VM has its own copies of the UEFI code and variables. So they match each other on every host, and both ends of a
//! migration have the same.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use files::disk::Disk;
use files::layout::exists;
use files::{At, Error, Result, refuse};
use serde_json::Value;

use super::{Qemu, memory_file, this};
use crate::image::{Format, UEFI_CODE, UEFI_VARS};

/// The directories of QEMU's firmware descriptors. A file in the second hides that of the same name in the first.
pub(super) const DESCRIPTORS: [&str; 2] = ["/usr/share/qemu/firmware", "/etc/qemu/firmware"];
/// The most bytes of a kernel, an initramfs or the UEFI variables.
const BOOT_FILE_MAX: u64 = 1 << 30;

/// The code and the template of the variables, if a descriptor is of plain UEFI for a q35 machine.
fn files_of(descriptor: &Value) -> Option<[PathBuf; 2]> {
    let has =
        |list: &Value, word: &str| list.as_array().is_some_and(|list| list.iter().any(|one| one == word));
    let is_q35 = |target: &Value| target["architecture"] == "x86_64" && has(&target["machines"], "pc-q35-*");
    let is_special = ["secure-boot", "requires-smm"].iter().any(|word| has(&descriptor["features"], word));
    if is_special
        || !has(&descriptor["interface-types"], "uefi")
        || !descriptor["targets"].as_array()?.iter().any(is_q35)
    {
        return None;
    }
    let file = |part: &str| {
        let part = &descriptor["mapping"][part];
        part["filename"]
            .as_str()
            .filter(|_| part["format"] == "raw")
            .map(PathBuf::from)
            .filter(|path| path.is_file())
    };
    Some([file("executable")?, file("nvram-template")?])
}

/// The first usable descriptor in the order of the names. QEMU's specification says to pass over the others.
fn find_in(dirs: &[impl AsRef<Path>]) -> Option<[PathBuf; 2]> {
    let entries = dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
    let mut paths = BTreeMap::new();
    paths.extend(entries.map(|entry| (entry.file_name(), entry.path())));
    paths.values().find_map(|path| files_of(&serde_json::from_slice(&std::fs::read(path).ok()?).ok()?))
}

/// This host's UEFI code, and the template of its variables.
pub(crate) fn find() -> Result<[PathBuf; 2]> {
    find_in(&DESCRIPTORS).ok_or_else(|| {
        Error::Refused("the guest boots by UEFI, and the host lacks the package ovmf or edk2-ovmf".into())
    })
}

/// Copies this host's firmware into a VM's directory, unless that has its own.
pub(crate) fn provide(dir: &Path) -> Result<()> {
    for (index, name) in [UEFI_CODE, UEFI_VARS].into_iter().enumerate() {
        if !exists(&dir.join(name))? {
            let source = &find()?[index];
            Disk::default().publish(dir, name, &std::fs::read(source).at("read", source)?, 0o600)?;
            Disk::default().sync_dir(dir)?;
        }
    }
    Ok(())
}

fn copy_in_memory(file: File) -> Result<File> {
    let mut copy = memory_file()?;
    match std::io::copy(&mut file.take(BOOT_FILE_MAX + 1), &mut copy).at("read a boot file for", this())? {
        ..=BOOT_FILE_MAX => Ok(copy),
        _ => refuse("a kernel or an initramfs may have at most 1 GiB".into()),
    }
}

impl Qemu {
    /// Boots by UEFI. The guest writes to `variables`.
    pub fn uefi(&mut self, code: File, variables: File) -> Result<()> {
        self.node(UEFI_CODE, code, Format::Raw)?;
        self.node(UEFI_VARS, variables, Format::Raw)?;
        self.args(["-machine", &format!("pflash0={UEFI_CODE},pflash1={UEFI_VARS}")]);
        Ok(())
    }

    /// Boots by UEFI with variables that end with QEMU. Without the files of an image, it uses this host's.
    pub fn temporary_uefi(&mut self, own: Option<(File, File)>) -> Result<()> {
        let open = |path: &Path| File::open(path).at("open", path);
        let (code, variables) = match own {
            Some(own) => own,
            None => find().and_then(|[code, variables]| Ok((open(&code)?, open(&variables)?)))?,
        };
        self.uefi(code, copy_in_memory(variables)?)
    }

    /// Boots a kernel directly. QEMU opens these files again, maybe as another user, so it gets copies in memory.
    pub fn kernel(&mut self, kernel: Option<File>, initrd: Option<File>, append: Option<&str>) -> Result<()> {
        for (option, file) in [("-kernel", kernel), ("-initrd", initrd)] {
            let Some(file) = file else { continue };
            let fd = self.keep(copy_in_memory(file)?)?;
            self.args([option, &format!("/proc/self/fd/{fd}")]);
        }
        append.into_iter().for_each(|append| self.args(["-append", append]));
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_first_plain_descriptor_wins_and_the_administrator_can_hide_it() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let at = |name: &str| dirs[0].path().join(name);
        for (name, feature, format) in [
            ("30", "acpi-s3", "qcow2"),
            ("40", "secure-boot", "raw"),
            ("50", "acpi-s3", "raw"),
            ("60", "", "raw"),
        ] {
            let file = json!({ "filename": at(name), "format": format });
            let descriptor = json!({
                "interface-types": ["uefi"],
                "mapping": { "device": "flash", "executable": file, "nvram-template": file },
                "targets": [{ "architecture": "x86_64", "machines": ["pc-i440fx-*", "pc-q35-*"] }],
                "features": [feature],
            });
            std::fs::write(at(name), descriptor.to_string()).unwrap();
        }
        assert_eq!(find_in(&dirs), Some([at("50"), at("50")]));
        std::fs::write(dirs[1].path().join("50"), "").unwrap();
        assert_eq!(find_in(&dirs), Some([at("60"), at("60")]));
    }
}
