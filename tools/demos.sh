# shellcheck shell=bash
# A cluster on this machine: `./dev up`, `./dev vm` and `./dev down`.

running_pid() { local pid; pid=$(cat "$data/run/up.pid" 2>/dev/null) && kill -0 "$pid" 2>/dev/null && echo "$pid"; }

# Seconds since a point in time, with a tenth.
since() { awk -v a="$1" -v b="$(date +%s.%N)" 'BEGIN { printf "%.1f", b - a }'; }

start_cluster() {
  if running_pid >/dev/null; then
    echo "a cluster runs already: data in $data, mounted on $mount"
    return
  fi
  say "starting a cluster: data in $data, mount on $mount"
  mkdir -p "$mount" "$(dirname "$data")" 2>/dev/null || true # a dead mount there is replaced by brickyard itself
  : >"$log"
  setsid nohup "$binary" up --data "$data" --mount "$mount" --no-dirsync ${BRICKYARD_UP_OPTIONS:-} >>"$log" 2>&1 </dev/null &
  local pid=$! tries=0
  until grep -q '^ready: ' "$log"; do
    kill -0 "$pid" 2>/dev/null || { tail -n 5 "$log" >&2; die "it did not start; all it said is in $log"; }
    tries=$((tries + 1))
    [ $tries -lt 600 ] || die "not ready after a minute; see $log"
    sleep 0.1
  done
  grep '^ready: ' "$log"
}

checksums() { (cd "$1" && find . -type f -print0 | sort -z | xargs -0 sha256sum | sha256sum | cut -c1-16); }

prove_tree() {
  local rocks lz4 start took files bytes here there
  rocks=$(source_of librocksdb-sys) lz4=$(source_of lz4-sys)
  tree=$mount/demo/tree
  say "storing a tree: the sources of RocksDB and LZ4, and /usr/include"
  rm -rf "$mount/demo"
  mkdir -p "$tree"
  start=$(date +%s.%N)
  for part in "$rocks:rocksdb" "$lz4:lz4" "/usr/include:include"; do
    mkdir "$tree/${part##*:}"
    tar -C "${part%:*}" -cf - . | tar -C "$tree/${part##*:}" -xf -
  done
  took=$(since "$start")
  files=$(find "$tree" -type f | wc -l)
  bytes=$(find "$tree" -type f -printf '%s\n' | awk '{ n += $1 } END { printf "%.0f", n / 1e6 }')
  here=$(for d in "$rocks" "$lz4" /usr/include; do checksums "$d"; done | tr '\n' ' ')
  there=$(for d in rocksdb lz4 include; do checksums "$tree/$d"; done | tr '\n' ' ')
  [ "$here" = "$there" ] || die "what came back differs from what was stored: $here / $there"
  stored="$files files, $bytes MB in $took s, checksums of every file compared: equal"
  echo "$stored"
}

prove_job() {
  say "running a batch job: compile LZ4 in that tree and run its tests"
  cat >"$mount/demo/build-lz4.sh" <<'JOB'
#$ -N build-lz4
#$ -cwd
#$ -j y
set -e
echo "job $JOB_ID on $HOSTNAME, in $PWD"
make -s -C tree/lz4/liblz4/lib liblz4.a
make -s -C tree/lz4/liblz4/tests fuzzer frametest >/dev/null
tree/lz4/liblz4/tests/fuzzer -i200 -s1 | tail -n 1
tree/lz4/liblz4/tests/frametest -i50 -s1 | tail -n 1
ls -l tree/lz4/liblz4/lib/liblz4.a
JOB
  (cd "$mount/demo" && BRICKYARD_ROOT=$mount "$binary" qsub -sync y build-lz4.sh) || die "the job failed; its output is in $mount/demo"
  output=$(ls "$mount"/demo/build-lz4.o*)
  tail -n 3 "$output"
}

# Links to the program under all its names, for PATH.
link_commands() {
  local name
  mkdir -p "$commands"
  for name in brickyard qsub qstat qdel qhold qrls qmod qacct qalter qresub qhost qconf qquota qselect qrsh qlogin \
    sbatch squeue scancel sacct sinfo scontrol srun salloc sacctmgr sshare sstat seff sbcast sprio sreport; do
    ln -sfn "$binary" "$commands/$name"
  done
}

up() {
  need_mount
  need_packages tar:tar make:make
  build
  link_commands
  start_cluster
  prove_tree
  prove_job
  BRICKYARD_ROOT=$mount "$binary" status --data "$data"
  cat <<DONE

Brickyard is up.
  mounted on     $mount  (a directory like any other; every byte of a file is on two bricks)
  data in        $data
  tree stored    $stored
  job run        build-lz4, output in $output
  dashboard      $(sed -n 's/^dashboard: //p' "$log")
  log            $log
Commands to try:
  brickyard status --data $data
  qsub -cwd -b y hostname; qstat
  ./dev down     stops the cluster and keeps the data
Paste this line first. It puts brickyard, qsub and the others on PATH:
$(printf 'export PATH=%q:$PATH BRICKYARD_ROOT=%q DRMAA_LIBRARY_PATH=%q' "$commands" "$mount" "${binary%/*}/libdrmaa.so")
DONE
}

import_guest() { # NAME
  "$binary" image show "$1" >/dev/null 2>&1 && return
  "$binary" image import "$guests/$1/root.raw" --name "$1-1" --kernel "$guests/$1/vmlinuz" --initrd "$guests/$1/initrd.img" \
    --append "$(cat "$guests/$1/append")" --public
}

vm() { # [--node | --full]
  case ${1:-} in
    --full) vm_full; return ;;
    '' | --node) ;;
    *) die "usage: ./dev vm [--node | --full]" ;;
  esac
  need_mount
  build
  need_guest
  [ "$(id -u)" != 0 ] || need_packages ip:iproute2 nft:nftables
  link_commands
  start_cluster
  export BRICKYARD_ROOT=$mount
  say "importing the guest, booting it and running a command in it"
  import_guest busybox-ext4
  if [ "${1:-}" = --node ]; then need_node_guest && import_guest node-ext4; fi
  "$binary" vm start demo 2>/dev/null || "$binary" vm run busybox-ext4 --name demo --memory 128M --network none
  "$binary" vm exec demo -- uname -a
  cat <<DONE

The VM demo runs. Commands to try:
  brickyard vm list
  brickyard vm console demo
  brickyard vm delete demo
  ./dev down     powers the VMs off and stops the cluster
Paste this line first. It puts brickyard on PATH:
$(printf 'export PATH=%q:$PATH BRICKYARD_ROOT=%q' "$commands" "$mount")
DONE
}

down() {
  local pid tries=0
  if pid=$(running_pid); then
    kill -TERM "$pid"
    while kill -0 "$pid" 2>/dev/null; do
      tries=$((tries + 1))
      [ $tries -lt 600 ] || die "process $pid does not end; see $log"
      sleep 0.1
    done
    echo "stopped."
  else
    echo "no cluster runs on $data."
  fi
  echo "The data is in $data: './dev up' goes on with it, removing the directory forgets it."
}
