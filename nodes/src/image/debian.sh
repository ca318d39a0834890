#!/usr/bin/env bash
# debian.sh WORK PACKAGE,...: makes WORK/root from this machine's Debian release and package sources.
set -euo pipefail
umask 022

base=systemd-sysv,udev,dbus,kmod,e2fsprogs,iproute2,nftables,procps,less,fuse3,openssh-server,chrony,nullmailer,ca-certificates
sources=/etc/apt/sources.list.d/debian.sources
[ -e $sources ] || sources=/etc/apt/sources.list
# apt downloads as another user.
chmod 711 "$1"
# The image gets the installer's initramfs, so the kernel's package need not make one.
INITRD=No mmdebstrap --variant=apt --include="$base,$2" "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" "$1/root" $sources
chmod 700 "$1"
