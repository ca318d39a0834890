# shellcheck shell=bash
# QEMU, and the guests that are built from Debian's packages.

# Debian 12's own QEMU would replace a newer qemu-utils from backports, so in that case it comes from there too.
need_qemu() {
  command -v qemu-system-x86_64 >/dev/null && return
  local utils release
  utils=$(dpkg-query -W -f '${Version}' qemu-utils 2>/dev/null) || true
  if [[ $utils == *~bpo* ]]; then
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)-backports
    say "installing qemu-system-x86 from $release"
    grep -rqs "$release" /etc/apt/sources.list /etc/apt/sources.list.d ||
      awk -v suite="$release" '/^Suites:/ { $0 = "Suites: " suite } /^$/ { exit } 1' /etc/apt/sources.list.d/debian.sources |
      as_root tee /etc/apt/sources.list.d/backports.sources >/dev/null
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends -t "$release" qemu-system-x86 >/dev/null
  fi
  need_packages qemu-system-x86_64:qemu-system-x86
}

# Builds the small guest under a NAME, unless its scripts and the programs in ARGS are those of the last build.
need_guest() { # [NAME [PROGRAM...]]
  local dir=$guests/${1:-busybox-ext4} stamp
  [ $# = 0 ] || shift
  need_qemu
  need_packages /sbin/depmod:kmod /sbin/mke2fs:e2fsprogs ssh-keygen:openssh-client
  stamp=$(find guest/build-small guest/small "$@" -type f -print0 | sort -z | xargs -0 cat | cksum)
  [ "$(cat "$dir/stamp" 2>/dev/null)" = "$stamp" ] && return
  say "building a small guest from Debian's packages"
  guest/build-small "$dir" "$@" || { as_root apt-get update -qq && guest/build-small "$dir" "$@"; } || die "the guest could not be built"
  echo "$stamp" >"$dir/stamp"
}

# The small guest with this build of Brickyard.
need_node_guest() {
  mkdir -p "$guests"
  strip -o "$guests/brickyard" "$binary"
  need_guest node-ext4 "$guests/brickyard"
}

# What `brickyard image build` and `brickyard boot-server` need, and a small reference system to install nodes from.
need_bare_guest() {
  local dir=$guests/bare stamp
  need_qemu
  need_packages /sbin/depmod:kmod /sbin/dnsmasq:dnsmasq-base /usr/lib/ipxe/snponly.efi:ipxe /usr/share/doc/busybox-static:busybox-static \
    zstd:zstd grub-mkimage:grub-common /usr/lib/grub/i386-pc:grub-pc-bin /usr/lib/grub/x86_64-efi:grub-efi-amd64-bin /sbin/useradd:passwd \
    /sbin/sfdisk:fdisk
  stamp=$({ find guest/build-bare guest/bare -type f -print0 | sort -z | xargs -0 cat; ldd "$binary" | grep -o '/[^ ]*'; } | cksum)
  [ "$(cat "$dir/stamp" 2>/dev/null)" = "$stamp" ] && return
  say "building a small reference system from Debian's packages"
  rm -rf "$dir"
  guest/build-bare "$dir/root" "$binary" || { as_root apt-get update -qq && guest/build-bare "$dir/root" "$binary"; } ||
    die "the reference system could not be built"
  echo "$stamp" >"$dir/stamp"
}

# Debian 12 with systemd and two of Debian's kernels. Remove its directory to get Debian's current packages.
need_stock_guest() {
  local dir=$guests/stock stamp
  need_packages mmdebstrap:mmdebstrap dpkg-shlibdeps:dpkg-dev /usr/bin/python3:python3 chattr:e2fsprogs
  stamp=$(cat guest/build-stock guest/small/initrd/init | cksum)
  [ "$(cat "$dir/stamp" 2>/dev/null)" = "$stamp" ] && return
  say "building a Debian 12 guest with Linux 6.1 and 5.10 (a few minutes, once)"
  rm -rf "$dir"
  guest/build-stock "$dir" || { apt-get update -qq && guest/build-stock "$dir"; } || die "the guest could not be built"
  echo "$stamp" >"$dir/stamp"
}
