#!/usr/bin/env bash
# Names made, looked at, renamed and removed, beside GlusterFS on the same machine and disk: three members of the namespace, which flush
# every reply on a majority, against a volume with its default options; two copies on both sides. Everything runs in a network
# namespace of its own; ARGS go to brickyard-bench. BRICKYARD_MOUNT_OPTIONS=dirsync measures names that are durable at once.
# BRICKYARD_BRICKS: how many on each side, six unless told. GlusterFS is fastest with two: it asks every pair about a directory.
#
# usage: beside-glusterfs.sh DIRECTORY-OF-THE-PROGRAMS [ARGS]
set -euo pipefail
programs=$(readlink -f "$1")
shift
command -v glusterd >/dev/null || { echo "beside-glusterfs.sh: glusterd is missing: apt-get install glusterfs-server" >&2; exit 2; }
if pgrep -x glusterd >/dev/null; then
  echo "beside-glusterfs.sh: GlusterFS runs on this machine already: its volumes are not to be disturbed" >&2
  exit 2
fi

dir=$(mktemp -d "${TMPDIR:-/var/tmp}/brickyard-bench.XXXXXX")
net=bybench-$$ address=10.78.0.1
bricks=${BRICKYARD_BRICKS:-6}
there() { nsenter --net="/run/netns/$net" -- "$@"; }
clean() {
  set +e
  umount -l "$dir/brickyard" "$dir/glusterfs" 2>/dev/null
  # Whatever runs in the namespace was started here.
  for signal in TERM KILL; do
    ip netns pids "$net" | xargs -r kill -"$signal" 2>/dev/null
    for _ in $(seq 50); do [ -z "$(ip netns pids "$net")" ] && break; sleep 0.1; done
  done
  ip netns delete "$net"
  rm -rf "$dir"
}
trap clean EXIT
trap 'exit 2' INT TERM

ip netns add "$net"
there ip link set lo up
# GlusterFS refuses 127.0.0.1.
there ip address add "$address/32" dev lo
mkdir "$dir"/{brickyard,glusterfs,state}

# --- Brickyard ---

until_ready() { # PID FILE
  until grep -qs '^ready: ' "$2"; do
    kill -0 "$1" 2>/dev/null || { cat "$2" >&2; exit 1; }
    sleep 0.1
  done
}
serve() { # NAME ARGS: starts a process and waits until it serves
  local name=$1
  shift
  there "$programs/brickyard" --log warn "$@" >"$dir/$name.out" 2>&1 &
  until_ready $! "$dir/$name.out"
}
admin=$dir/master1/admin.cred
token() { there "$programs/brickyard" token --cred "$admin" "$1"; }
there "$programs/brickyard" init --dir "$dir/master1" --listen "$address:7000" --replicas 2 --bricks "$bricks" >/dev/null
serve master1 namespace --dir "$dir/master1"
for number in 2 3; do
  serve "master$number" namespace --dir "$dir/master$number" --listen "$address:700$number" --join "$address:7000" --token "$(token namespace)"
done
for number in $(seq "$bricks"); do
  serve "brick$number" brick --dir "$dir/brick$number" --listen "$address:$((7100 + number))" --host "disk$number" --join "$address:7000" --token "$(token brick)"
done
ln -s "$programs/brickyard" "$dir/mount.brickyard"
there "$dir/mount.brickyard" "$address:7000,$address:7002,$address:7003:/" "$dir/brickyard" -f \
  -o "token=$(token client),cred=$dir/client.cred${BRICKYARD_MOUNT_OPTIONS:+,$BRICKYARD_MOUNT_OPTIONS}" >"$dir/mount.out" 2>&1 &
until_ready $! "$dir/mount.out"

# --- GlusterFS ---

there unshare --mount sh -c 'mount --bind "$1/state" /var/lib/glusterd && exec glusterd --no-daemon --log-level ERROR' sh "$dir" >/dev/null 2>&1 &
for _ in $(seq 100); do there gluster --mode=script volume list >/dev/null 2>&1 && break; sleep 0.2; done
mapfile -t volumes < <(seq -f "$address:$dir/volume%g" "$bricks")
there gluster --mode=script volume create bench replica 2 "${volumes[@]}" force >/dev/null
there gluster --mode=script volume start bench >/dev/null
there mount -t glusterfs "$address:/bench" "$dir/glusterfs"

echo "beside: $(glusterd --version | head -n 1), $bricks bricks on each side"
"$programs/brickyard-bench" --mount "$dir/brickyard" --local "$dir/glusterfs" --only thread "$@"
