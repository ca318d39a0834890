//! The hardware of VMs, their displays and their accelerator. No guest boots: only the BIOS runs.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{ROOT, WORK};
use brickyard_tests::guests::{BLANK, Single, as_user, hardware_of};

const RUN_BLANK: &str = "brickyard vm run blank --memory 64M";

/// What release 0.2.0 gives a VM with one card.
const RELEASED_HARDWARE: &str = "\
q35
qemu64,+aes,+pclmulqdq,+pni,+popcnt,+sse4.1,+sse4.2,+ssse3
virtio-serial-pci
virtio-rng-pci
virtio-blk-pci,drive=root,serial=root,werror=stop,rerror=stop,bootindex=1
virtio-blk-pci,drive=seed,serial=seed,werror=stop,rerror=stop
virtio-net-pci,netdev=tap,mac=02:b7:0a:c8:00:02,host_mtu=1450,romfile=
virtserialport,chardev=socket,name=org.qemu.guest_agent.0
virtserialport,chardev=socket,name=exec";

/// Speaks RFB 3.8, and prints the screen's size and whether it shows anything.
const VIEWER: &str = r#"
import socket, struct, sys
server = socket.create_connection((sys.argv[1], 5900)).makefile("rwb")
def ask(message, length):
    server.write(message)
    server.flush()
    return server.read(length)
if not server.read(12):
    sys.exit("no greeting")
assert ask(b"RFB 003.008\n", 2) == b"\1\1" and ask(b"\1", 4) == bytes(4)
width, height, name = struct.unpack(">HH16xI", ask(b"\1", 24))
server.read(name)
_, rectangles = struct.unpack(">HH", ask(struct.pack(">BB4H", 3, 0, 0, 0, width, height), 4))
colours = set()
for _ in range(rectangles):
    _, _, columns, rows, _ = struct.unpack(">4Hi", server.read(12))
    colours |= set(server.read(columns * rows * 4))
print(f"{width}x{height}", "text" if len(colours) > 1 else "empty")
"#;

#[test]
fn a_released_vm_keeps_its_hardware() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(BLANK)?;
    node.sh(&format!("{RUN_BLANK} --name old --no-display"))?;
    let hardware = node.sh(&hardware_of("old"))?;
    ensure!(hardware == RELEASED_HARDWARE, "{hardware}");
    ensure!(node.refusal("brickyard vm display old")?.contains("has no display"));

    // QEMU itself checks the models and the devices.
    node.sh("mkdir data; echo x >data/x; xorriso -as mkisofs -o data.iso data; brickyard image import data.iso --name data-1; gzip data.iso")?;
    node.sh(&format!("{RUN_BLANK} --name new --cpu x86-64-v3 --cdrom data --cdrom data.iso.gz"))?;
    let hardware = node.sh(&hardware_of("new"))?;
    ensure!(hardware.contains(",+avx2,") && hardware.matches("ide-cd").count() == 2, "{hardware}");
    node.sh(&format!("zcat data.iso.gz | cmp - {ROOT}/vms/new/cd-2.iso"))?;
    for (script, expected) in [
        (format!("{RUN_BLANK} --name x --cpu Z80"), "Z80"),
        (format!("{RUN_BLANK} --name x --cpu host,vendor=x"), "not a processor model"),
        (format!("{RUN_BLANK} --name x --cdrom blank"), "not an ISO"),
        (format!("{RUN_BLANK} --name x --cdrom nothing.iso"), "there is no file nothing.iso"),
        ("brickyard vm run data --name x".into(), "give --disk"),
        ("brickyard lab create --image data --count 1 --disk 1M".into(), "cannot boot from a CD"),
    ] {
        let said = node.refusal(&script)?;
        ensure!(said.contains(expected), "`{script}` says: {said}");
    }
    node.sh("brickyard vm delete old new")?;
    node.until_nothing_is_left()?;
    single.finish()
}

/// A boot sector that prints a line and suspends to RAM. The BIOS boots it again when it wakes.
const SLEEPER: &str = r"printf '\xba\xf8\x03\xb0@\xee\xb0\n\xee\xba\x04\x06\xb8\x00\x24\xef\xf4\xeb\xfd' >sleeper
    truncate -s 510 sleeper; printf '\x55\xaa' >>sleeper";

#[test]
fn a_guest_on_a_disk_of_odd_size_boots_and_wakes_under_red_hats_qemu() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.sh(
        "mkdir /srv/libexec; program=$(command -v qemu-system-x86_64); cp $program /srv/libexec/qemu-kvm
         mount --bind /srv/libexec /usr/libexec; mount --bind /dev/null $program",
    )?;
    node.sh(&format!(
        "{SLEEPER}; truncate -s 1049088 sleeper; brickyard image import sleeper --name sleeper"
    ))?;
    node.sh("brickyard vm run sleeper --name a --memory 64M --network none")?;
    node.sh("pgrep --ns $$ --nslist uts -x qemu-kvm")?;
    node.until("[ $(brickyard vm logs a | grep -ac @) -ge 2 ] && echo woken", "woken")?;
    node.sh("brickyard vm delete a")?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn only_the_caller_reaches_a_display() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(BLANK)?;
    node.write(&format!("{WORK}/viewer"), VIEWER)?;
    node.sh(&as_user("nobody", &format!("{RUN_BLANK} --name hers --network none")))?;
    node.until("brickyard vm logs hers", "No bootable device")?;
    ensure!(node.refusal(&as_user("daemon", "brickyard vm display hers"))?.contains("belongs to nobody"));

    let _display =
        node.script(&as_user("nobody", "brickyard vm display hers >said 2>&1; echo ended >>said")).start()?;
    node.until("cat nobody/said", "VNC on 127.0.0.1:5900")?;
    ensure!(node.sh("ss -Hltn 'sport = 5900' | awk '{ print $4 }'")? == "127.0.0.1:5900");
    for address in ["127.0.0.1", "::ffff:127.0.0.1"] {
        let viewer = format!("/usr/bin/python3 {WORK}/viewer {address}");
        node.until(&as_user("nobody", &viewer), "720x400 text")?;
        for stranger in [as_user("daemon", &viewer), viewer] {
            ensure!(node.refusal(&stranger)? == "no greeting");
        }
    }
    node.until("cat nobody/said", "a viewer of daemon is refused")?;
    node.until(&format!("ls -A {ROOT}/vms/hers/streams | wc -l"), "0")?;
    node.sh("brickyard vm delete hers")?;
    node.until("cat nobody/said", "hers has stopped\nended")?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn a_fallback_to_emulation_has_a_reason() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(BLANK)?;
    node.sh("[ ! -e /dev/kvm ] || mount --bind /dev/null /dev/kvm")?;
    let hosts = node.until("brickyard qhost -vm", "no KVM on single: ")?;
    ensure!(hosts.contains(" ACCEL\n") && hosts.contains(" tcg\n") && hosts.contains("/dev/kvm"), "{hosts}");
    ensure!(!node.sh("brickyard qhost")?.contains("ACCEL"));
    ensure!(node.sh("brickyard qhost -F vm_accelerator")?.ends_with("hl:vm_accelerator=tcg"));

    let choose = |accelerator: &str| {
        node.sh(&format!(
            "cd {ROOT}/config; echo \"accelerator = '{accelerator}'\" >new; mv new machines.toml"
        ))?;
        node.until(&format!("cat {ROOT}/master/settings.accepted"), &format!("'{accelerator}'"))
    };
    choose("auto")?;
    let started = node.script(&format!("{RUN_BLANK} --name a --network none")).ok()?.error_text();
    let list = node.sh("brickyard vm list")?;
    for text in [&started, &list] {
        ensure!(text.contains("slow emulation on single: ") && text.contains("/dev/kvm"), "{text}");
    }
    ensure!(list.contains(" tcg ") && node.vm("a")?["accelerator"] == "tcg", "{list}");
    choose("kvm")?;
    ensure!(
        node.refusal(&format!("{RUN_BLANK} --name b --network none"))?.contains("KVM does not work there")
    );
    node.sh("brickyard vm delete a")?;
    node.until_nothing_is_left()?;
    single.finish()
}
