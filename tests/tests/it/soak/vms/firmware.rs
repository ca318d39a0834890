//! Guests that boot by UEFI and from a CD. Each is a few instructions.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, Node, ROOT, WORK};
use brickyard_tests::guests::{BLANK, Single};

/// A boot sector that installs itself: from a CD it writes itself to the disk and resets the machine.
const INSTALLER: &str = r#"
    .code16
    xor %ax, %ax; mov %ax, %ds; mov %ax, %es
    cmp $0x80, %dl
    je 1f
    mov $0x0301, %ax; mov $0x7c00, %bx; mov $1, %cx; mov $0x80, %dx
    int $0x13
    mov $6, %al; mov $0xcf9, %dx
    out %al, %dx
1:  mov $0x7c00 + 4f - start, %si
    sti
2:  lodsb
    test %al, %al
    jz 3f
    mov $0x0e, %ah; xor %bx, %bx
    int $0x10
    jmp 2b
3:  hlt
    jmp 3b
4:  .asciz "booted from the disk\r\n"
    .org 510
    .word 0xaa55
    .org 2048
"#;

/// A PE file that greets on the serial port, and then answers each byte with the next one.
const EFI_PROGRAM: &str = r#"
    .ascii "MZ"; .org 60; .long 64
    .ascii "PE\0\0"; .word 0x8664, 1; .org 84; .word 112, 0x22
    .word 0x20b; .org 104; .long 512        # the entry point
    .org 120; .long 512, 512                # the alignments
    .org 144; .long 1024, 512, 0, 10        # the sizes, and the subsystem of EFI programs
    .org 200; .ascii ".text\0\0\0"; .long 512, 512, 512, 512, 0, 0, 0, 0x60000020
    .org 512
    cli
    mov $0x3f8, %dx; lea 2f(%rip), %rsi; mov $3f - 2f, %ecx
    rep outsb
1:  mov $0x3fd, %dx
    in %dx, %al
    test $1, %al
    jz 1b
    mov $0x3f8, %dx
    in %dx, %al
    inc %al
    out %al, %dx
    jmp 1b
2:  .ascii "booted by UEFI\r\n"
3:  .org 1024
"#;

fn assemble(node: &Node, source: &str, name: &str) -> Result<()> {
    node.write(&format!("{WORK}/guest.s"), &format!("start:{source}"))?;
    node.sh(&format!("as -o guest.o guest.s; objcopy -O binary -j .text guest.o {name}")).map(drop)
}

fn until_logged(node: &Node, vm: &str, text: &str) -> Result<String> {
    node.patiently(&format!(
        "until brickyard vm logs {vm} | grep -aq '{text}'; do sleep 1; done; brickyard vm logs {vm}"
    ))
}

#[test]
fn a_guest_boots_from_an_iso_and_writes_its_empty_disk() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.sh("mkdir cd")?;
    assemble(node, INSTALLER, "cd/boot")?;
    node.sh("xorriso -as mkisofs -o setup.iso -b boot -no-emul-boot cd; brickyard image import setup.iso --name setup-1")?;
    for source in ["--cdrom setup.iso", "setup"] {
        node.sh(&format!("brickyard vm run {source} --name a --disk 8M --memory 64M --network none"))?;
        let log = until_logged(node, "a", "booted from the disk")?;
        ensure!(log.contains("not a bootable disk"), "{log}");
        node.sh(&format!("brickyard vm stop --force a; cmp -n 512 cd/boot {ROOT}/vms/a/disk"))?;
        node.sh(
            "brickyard vm set a --eject; brickyard image save a --name installed; brickyard vm delete a",
        )?;
        node.sh("brickyard vm run installed --name b --memory 64M --network none")?;
        ensure!(!until_logged(node, "b", "booted from the disk")?.contains("not a bootable disk"));
        node.sh("brickyard vm delete b; brickyard image delete installed")?;
    }
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn a_uefi_only_disk_boots_and_migrates_to_a_host_without_ovmf() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", BLANK)?;
    let [here, there] = &fleet.nodes[..] else { anyhow::bail!("two nodes") };
    there.sh("mount -t tmpfs none /usr/share/qemu/firmware")?;
    assemble(here, EFI_PROGRAM, "BOOTX64.EFI")?;
    let imported = here.sh(
        r"truncate -s 8M raw; printf 'label: gpt\n1MiB,6MiB,U\n' | sfdisk -q raw
          mformat -i raw@@1M -T 12288 ::; mmd -i raw@@1M ::/EFI ::/EFI/BOOT; mcopy -i raw@@1M BOOTX64.EFI ::/EFI/BOOT
          qemu-img convert -O vmdk raw vendor.vmdk; xz -0 vendor.vmdk; xorriso -as mkisofs -o tools.iso guest.s
          brickyard image import vendor.vmdk.xz --name vendor-1",
    )?;
    ensure!(imported.contains("imported, qcow2") && imported.contains(", UEFI, "), "{imported}");
    let run = "brickyard vm run vendor --name a --memory 128M --cdrom tools.iso --host";
    here.until(&format!("cat {ROOT}/status/node1"), "\"has_uefi\":false")?;
    ensure!(here.refusal(&format!("{run} node1"))?.contains("ovmf"));
    here.sh(&format!("{run} node0"))?;
    ensure!(until_logged(here, "a", "booted by UEFI")?.contains("BdsDxe"));

    here.patiently("brickyard vm migrate a node1")?;
    here.patiently("printf HAL | brickyard vm console a")?;
    until_logged(here, "a", "IBM")?;

    // The boot entries go with a saved image.
    here.sh(
        "brickyard vm stop --force a; brickyard image save a --name saved; brickyard image verify saved",
    )?;
    here.sh(&format!(
        "cd {ROOT}; cmp vms/a/uefi-vars images/saved/uefi-vars; strings -el vms/a/uefi-vars | grep BootOrder"
    ))?;
    here.sh("brickyard vm delete a")?;
    fleet.nodes.iter().try_for_each(Node::until_nothing_is_left)?;
    fleet.finish()
}
