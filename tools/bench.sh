# shellcheck shell=bash
# `./dev bench`.

bench() { # [PART] ARGS
  local part=${1:-all}
  [ $# = 0 ] || shift
  case $part in
    all) for part in leases growth turns snapshots classes walks names scheduler monitoring vms waits; do (bench "$part"); done ;;
    --peers) bench_peers "$@" ;;
    names) bench_peers --only names "$@" ;;
    leases | growth | turns | snapshots | classes | walks) run_bench "$part" "$@" ;;
    scheduler) bench_schedulers "$@" ;;
    monitoring) bench_scheduler --monitoring "$@" ;;
    vms) bench_vms ;;
    waits) bench_waits "$@" ;;
    *) die "there is no benchmark '$part': './dev help' lists them" ;;
  esac
}

run_bench() { # ARGS for brickyard-bench
  need_root
  build_release --bin brickyard-bench
  need_packages ip:iproute2 tar:tar fio:fio rsync:rsync setpriv:util-linux
  need_python numpy benches/requirements.txt
  need_python mypy benches/mypy.txt
  BRICKYARD_PYTHON=$tools/numpy BRICKYARD_MYPY=$tools/mypy/bin/mypy "${binary%/*}/brickyard-bench" "$@"
}

bench_scheduler() { # ARGS for brickyard-bench scheduler
  local dir
  dir=$(mktemp -d "${TMPDIR:-/var/tmp}/brickyard-bench.XXXXXX")
  trap 'rm -rf --one-file-system '"$dir"'' EXIT
  run_bench scheduler --program "$CARGO_TARGET_DIR/release/brickyard" --dir "$dir" "$@"
}

bench_schedulers() { # ARGS for brickyard-bench scheduler
  need_mpi
  need_python scheduler benches/scheduler.txt
  need_build
  cargo build --locked --release -p brickyard-drmaa
  bench_scheduler --scripts "$PWD/tests/schedulers" --python "$tools/scheduler" "$@"
}

# A complete run at full size, without model hardware, also rewrites the figures in docs/performance.md.
bench_peers() { # ARGS for brickyard-bench peers
  local arg write=(--write)
  for arg in "$@"; do
    case ${arg%%=*} in
      --systems | --only | --rounds | --quick | --names | --shuffle-files | --hold | --report-only | --write) write=() ;;
      --hard-disks | --namespace-hard-disks | --round-trip-ms | --loss-percent) write=() ;;
    esac
  done
  need_root
  need_packages hostname:hostname git:git make:make findmnt:util-linux mkfs.ext4:e2fsprogs
  need_packages_without_services mfsmaster:moosefs-master mfschunkserver:moosefs-chunkserver mfsmount:moosefs-client \
    glusterd:glusterfs-server
  run_bench peers "${write[@]}" "$@"
}

# Runs the tests that record figures, one at a time, and prints the largest value of each figure.
bench_waits() { # ARGS go to cargo nextest run
  need_tests slow
  build_release
  local figures
  figures=$(mktemp)
  BRICKYARD_FIGURES=$figures run_tests --profile waits "$@"
  say "largest value of each figure"
  sort -t $'\t' -k1,2 -k3,3gr "$figures" |
    awk -F '\t' '!seen[$1 $2]++ { if ($1 != test) print test = $1; printf "  %9.1f %-5s %s\n", $3, $4, $2 }'
  rm "$figures"
}

bench_vms() {
  need_packages ping:iputils-ping
  bench_waits --ignore-default-filter --run-ignored only -E 'test(/^soak::vms::figures::/)'
}
