#!/bin/sh
# The first process of a node. It runs the installer until that names the system partition, and starts the system.
export PATH=/bin
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
mount -t sysfs sysfs /sys

# Most devices need no module, so failures are normal. A bus's driver brings new devices, hence the rounds.
load_drivers() {
  for _ in 1 2 3; do
    find /sys/devices -name modalias -exec cat {} + | sort -u | xargs modprobe -qa
  done 2>/dev/null
}

# With these drivers, a disk that answers late appears while the installer waits.
modprobe -qa crc32c_generic ext4 sd_mod mmc_block uas usb_storage
load_drivers
until system=$(brickyard node installer) && mount -t ext4 -o ro "$system" /mnt; do
  sleep 5
  load_drivers
done
umount /sys /proc
mount --move /dev /mnt/dev
exec switch_root /mnt /sbin/init
