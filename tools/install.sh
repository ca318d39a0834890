# shellcheck shell=bash
# What the machine needs: packages, rights, and the outside programs of each tier of tests.

# Installs the Debian packages among "command-or-file:package" that are missing.
need_packages() {
  local missing=() pair what
  for pair in "$@"; do
    what=${pair%%:*}
    case $what in
      /*) compgen -G "$what" >/dev/null || missing+=("${pair#*:}") ;;
      *) command -v "$what" >/dev/null || missing+=("${pair#*:}") ;;
    esac
  done
  [ ${#missing[@]} = 0 ] && return
  command -v apt-get >/dev/null ||
    die "missing: ${missing[*]} (Debian's names). Install them with this system's package manager, then run ./dev again."
  if [ "$(id -u)" != 0 ] && ! command -v sudo >/dev/null; then
    die "missing packages. As root: apt-get install ${missing[*]}"
  fi
  say "installing ${missing[*]}"
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}" >/dev/null 2>&1 || {
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${missing[@]}" >/dev/null
  } || die "could not install them. Try: apt-get install ${missing[*]}"
}

# Like need_packages, but no package may start its service. Debian's packages ask policy-rc.d first, and 101 forbids the start.
need_packages_without_services() (
  policy=/usr/sbin/policy-rc.d
  if [ ! -e "$policy" ]; then
    trap 'rm -f "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' | install -m 755 /dev/stdin "$policy"
  fi
  # An existing policy belongs to the administrator and stays. This variable makes systemctl ignore a start that it allows.
  export SYSTEMD_OFFLINE=1
  need_packages "$@"
)

# Takes one program from a Debian package, without installing the package.
need_unpacked() { # PACKAGE PATH
  local program=$tools/bin/${2##*/} work
  [ -x "$program" ] && return
  say "unpacking Debian's $1"
  work=$(mktemp -d)
  chmod 777 "$work" # apt downloads as another user
  (cd "$work" && { apt-get download -qq "$1" 2>/dev/null || { apt-get update -qq && apt-get download -qq "$1"; }; } &&
    dpkg -x ./*.deb . && install -D "$2" "$program") || die "could not download the package $1"
  rm -rf "$work"
}

# Installs a requirements file from PyPI in an environment of its own, $tools/NAME.
need_python() { # NAME FILE
  cmp -s "$2" "$tools/$1/requirements.txt" && return
  need_packages '/usr/lib/python3*/ensurepip:python3-venv'
  say "installing the packages of $2 (once)"
  /usr/bin/python3 -m venv "$tools/$1"
  "$tools/$1/bin/pip" install --quiet --requirement "$2"
  cp "$2" "$tools/$1/requirements.txt"
}

# Links a prebuilt program as $tools/bin/NAME: the newest one of conda-forge, or without micromamba the one on PATH.
need_conda() { # NAME OLDEST_VERSION
  local link=$tools/bin/$1 program=$tools/conda/$1/bin/$1
  is_at_least "$link" "$2" && return
  if command -v micromamba >/dev/null; then
    say "installing $1 (once)" >&2
    rm -rf "$tools/conda/$1"
    micromamba create --quiet --yes --root-prefix "$tools/conda/root" --prefix "$tools/conda/$1" \
      --override-channels --channel conda-forge "$1>=$2" >&2 || die "could not install $1 from conda-forge"
  else
    program=$(command -v "$1") && is_at_least "$program" "$2" ||
      die "this needs $1 $2 or newer. Put it on PATH, or install micromamba, and run ./dev again."
  fi
  mkdir -p "$tools/bin"
  ln -sf "$program" "$link"
}

is_at_least() { # PROGRAM VERSION
  [ -x "$1" ] && { echo "$2"; "$1" --version | sed 's/.* v\?//'; } | sort --check=quiet --version-sort
}

# A public test suite. It is built in a temporary directory, so that it does not wait for the workspace's build.
need_suite() { # NAME VERSION [ARGS for cargo install]
  [ -x "$tools/bin/$1" ] && return
  say "installing $1 $2, a public test suite (a minute or two, once)"
  env -u CARGO_TARGET_DIR cargo install --locked --quiet --root "$tools" "$1" --version "${@:2}"
}

need_mount() {
  [ -e /dev/fuse ] || die "/dev/fuse is missing: load the kernel's module with 'modprobe fuse', or in a container start it with --device /dev/fuse --cap-add SYS_ADMIN"
  [ "$(id -u)" = 0 ] && return
  [ -r /dev/fuse ] && [ -w /dev/fuse ] || die "this user cannot open /dev/fuse: ask root for 'chmod 666 /dev/fuse', or run 'sudo ./dev $command'"
  need_packages fusermount3:fuse3
}

need_root() {
  [ "$(id -u)" = 0 ] || die "this makes network namespaces and acts as other users: run 'sudo ./dev $command'"
  need_mount
}

need_nextest() {
  cargo nextest --version >/dev/null 2>&1 && return
  say "installing cargo-nextest (a few minutes, once)"
  # It only starts tests and waits, so it needs no optimisation.
  env -u CARGO_TARGET_DIR cargo install --locked --quiet --debug --no-default-features cargo-nextest
}

# MPICH, Open MPI with PMIx, and Slurm's PMI-2 library.
need_mpi() {
  need_packages mpicc.mpich:mpich '/usr/lib/*/libmpich.so:libmpich-dev' mpirun.openmpi:openmpi-bin \
    '/usr/lib/*/openmpi/include/mpi.h:libopenmpi-dev' /usr/include/slurm/pmi2.h:libpmi2-0-dev ip:iproute2
}

need_quick_tools() {
  need_packages git:git rsync:rsync sqlite3:sqlite3 fio:fio setfattr:attr setfacl:acl ip:iproute2 tc:iproute2 nft:nftables \
    mkfs.ext4:e2fsprogs runuser:util-linux tar:tar xz:xz-utils fusermount3:fuse3 curl:curl hostname:hostname qemu-img:qemu-utils \
    '/usr/lib/*/faketime/libfaketimeMT.so.1:faketime' '/usr/lib/*/libpcre2-8.so.0:libpcre2-8-0' ssh:openssh-client pgrep:procps \
    /usr/bin/python3:python3 perl:perl script:bsdutils openssl:openssl zstd:zstd partx:util-linux /sbin/depmod:kmod \
    /usr/lib/python3/dist-packages/lmdb/__init__.py:python3-lmdb bzip2:bzip2 zip:zip unzip:unzip xorriso:xorriso /sbin/sfdisk:fdisk \
    pamtester:pamtester Xvfb:xvfb xauth:xauth xdpyinfo:x11-utils xwd:x11-apps
  need_mpi
  need_qemu
  need_nextest
}

need_slow_tools() {
  need_quick_tools
  need_packages dpkg-shlibdeps:dpkg-dev rpmbuild:rpm
  need_suite pjdfstest 0.2.2 --debug
  need_suite fsx 0.3.2
  need_unpacked nginx usr/sbin/nginx # Its package would start a web server.
  need_guest
}

need_soak_tools() {
  need_packages_without_services chromium:chromium chromedriver:chromium-driver promtool:prometheus \
    /usr/share/fonts/truetype/dejavu:fonts-dejavu-core '/usr/lib/postgresql/*/bin/initdb:postgresql' \
    /usr/sbin/smbd:samba smbclient:smbclient '/usr/lib/*/samba/vfs/shadow_copy2.so:samba-vfs-modules' restic:restic
  need_unpacked qemu-user-static usr/bin/qemu-x86_64-static # Its package would register handlers with the kernel.
  need_clients
  need_packages /usr/share/OVMF/OVMF_CODE_4M.fd:ovmf mformat:mtools
  need_node_guest
  need_bare_guest
  need_debian_root
}

# A system that systemd-nspawn can boot, of this machine's release.
need_debian_root() {
  local root=$tools/debian-root sources
  need_packages_without_services mmdebstrap:mmdebstrap systemd-nspawn:systemd-container
  [ -d "$root" ] && return
  mkdir -p "$tools"
  rm -rf --one-file-system "$root.new"
  mapfile -t sources < <(grep -ls '^deb \|^Types: deb' /etc/apt/sources.list /etc/apt/sources.list.d/debian.sources)
  mmdebstrap --quiet --variant=apt --include=systemd-sysv,e2fsprogs,libstdc++6,man-db,plocate,procps,curl \
    "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" "$root.new" "${sources[@]}"
  mv "$root.new" "$root"
}

# The scheduler's real clients: Debian's MPI, PyTorch, batchtools and logrotate, and workflow tools from PyPI.
need_clients() {
  need_mpi
  need_packages /usr/lib/python3/dist-packages/mpi4py:python3-mpi4py torchrun:python3-torch
  need_packages /usr/lib/R/site-library/batchtools:r-cran-batchtools '/usr/lib/*/libpopt.so.0:libpopt0'
  need_unpacked logrotate usr/sbin/logrotate # Its package would rotate this machine's logs.
  need_python clients tests/clients/requirements.txt
  need_python toil tests/clients/toil.txt
}
