#!/usr/bin/env bash
# pack.sh WORK PROGRAM: makes WORK/disk, WORK/kernel and WORK/initrd from the system in WORK/root.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
umask 022

work=$1 program=$2
root=$work/root tree=$work/initramfs

die() {
  echo "brickyard: $*" >&2
  exit 1
}

install_brickyard() {
  "$program" install --destdir "$root" >/dev/null
  strip "$root/usr/local/bin/brickyard"
  chroot "$root" /usr/local/bin/brickyard install --commands-only ||
    die "this program does not run in the system, whose libraries may be older than this machine's"
  mkdir -p "$root"/{dev,proc,sys,run,mnt/brickyard,srv/brickyard,var/log}
  rm -f "$root"/etc/ssh/ssh_host_* "$root"/etc/systemd/system/*.wants/brickyard-* "$root/var/lib/dbus/machine-id"
  : >"$root/etc/machine-id"
}

add_program() { # FILE
  local library
  install -D "$1" "$tree/bin/${1##*/}"
  # ldd fails for a static program, which needs nothing.
  while read -r library; do install -D "$library" "$tree$library"; done < <(ldd "$1" 2>/dev/null | grep -o '/[^ ]*')
}

# The drivers of disks, network cards and keyboards, with the modules and the firmware that they need.
add_modules() {
  local wanted='/drivers/(ata|block|hid|hv|input/(keyboard|serio)|message|mmc|nvme|pci|scsi|usb/(host|storage)|virtio)/'
  wanted+='|/drivers/net/(ethernet/|hyperv/|phy/|usb/|virtio|vmxnet3/)|/ext4/|crc32'
  local modules=lib/modules/$release names
  mapfile -t names < <(find "$root/$modules" -name '*.ko*' | grep -E "$wanted" | sed 's|.*/||; s|\.ko.*||')
  mkdir -p "$tree/$modules"
  cp "$root/$modules"/modules.{order,builtin*} "$tree/$modules"
  [ ${#names[@]} = 0 ] || modprobe -d "$root" -S "$release" -C /dev/null --show-depends -a "${names[@]}" |
    awk '$1 == "insmod" { print $2 }' | sort -u | xargs cp -t "$tree/$modules"
  find "$tree/$modules" -name '*.xz' -exec unxz {} + -o -name '*.zst' -exec unzstd -q --rm {} +
  find "$tree/$modules" -name '*.ko' -exec modinfo -F firmware {} + | sort -u | bash "$work/firmware.sh" "$root" "$release" "$tree"
  depmod -b "$tree" "$release"
}

# Partition 3 is the system partition. The prefix names no disk, so GRUB uses the one that it was loaded from.
add_loaders() {
  local options=(--prefix '(,gpt3)/boot/brickyard' part_gpt ext2 normal linux)
  install -D /usr/lib/grub/i386-pc/boot.img "$tree/loader/boot.img"
  grub-mkimage --format i386-pc --output "$tree/loader/core.img" "${options[@]}" biosdisk
  grub-mkimage --format x86_64-efi --output "$tree/loader/grub.efi" "${options[@]}" efi_gop
}

make_initramfs() {
  mkdir -p "$tree"/{dev,etc,mnt,proc,sys,tmp}
  for file in /bin/busybox /sbin/mke2fs /sbin/resize2fs "$root/usr/local/bin/brickyard"; do add_program "$file"; done
  /bin/busybox --list | grep -vxE 'busybox|mke2fs' | xargs -I{} ln -s busybox "$tree/bin/{}"
  ln -s bin "$tree/sbin"
  ln -s /proc/mounts "$tree/etc/mtab"
  cp /etc/mke2fs.conf "$tree/etc"
  install "$work/init.sh" "$tree/init"
  add_modules
  add_loaders
  (cd "$tree" && find . | /bin/busybox cpio -o -H newc -R 0:0 2>/dev/null) | zstd -q -o "$work/initrd"
}

# The filesystem is small, and the installer lets it grow.
make_disk() {
  local kib inodes
  kib=$(du -sk --apparent-size "$root" | cut -f 1) inodes=$(du -s --inodes "$root" | cut -f 1)
  mke2fs -q -t ext4 -b 4096 -J size=16 -L brickyard-system -N $((inodes + 4096)) -d "$root" "$work/disk" \
    $((kib + kib / 20 + inodes * 4 + 32768))k >/dev/null
}

kernel=$(find "$root/boot" -maxdepth 1 -name 'vmlinuz-*' 2>/dev/null | sort -V | tail -n 1) || true
release=${kernel##*/vmlinuz-}
[ -d "$root/lib/modules/${release:-none}" ] || die "the system has no kernel: it needs /boot/vmlinuz-RELEASE and /lib/modules/RELEASE"
cp "$kernel" "$work/kernel"
install_brickyard
make_initramfs
make_disk
