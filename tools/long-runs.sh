# shellcheck shell=bash
# The tests that are run by hand, and the random tests at a length that the caller chooses.

pxe() {
  need_tests slow
  need_bare_guest
  need_packages mmdebstrap:mmdebstrap /usr/share/OVMF/OVMF_CODE_4M.fd:ovmf
  run_tests --profile long --run-ignored only -E 'test(/^soak::setup::pxe::/)'
}

vm_full() {
  need_tests slow
  need_node_guest
  need_packages mmdebstrap:mmdebstrap /sbin/sfdisk:fdisk
  if [ ! "$guests/debian.qcow2" -nt guest/build-debian ]; then
    say "building a full Debian guest (a few minutes, once)"
    guest/build-debian "$guests/debian.new" && mv "$guests/debian.new" "$guests/debian.qcow2"
  fi
  run_tests --profile long --test-threads 1 --run-ignored only -E 'test(/^soak::vms::full_guests::/)'
}

screenshots() {
  need_tests slow
  need_soak_tools
  BRICKYARD_SCREENSHOTS=$PWD/target/screenshots run_tests --profile long --no-capture --run-ignored only -E 'test(/^soak::screenshots::/)'
  say "the pictures are in target/screenshots"
}

compare() { # record|check|accept SCHEDULER [ROW...]
  need_root
  need_packages /usr/bin/python3:python3 ip:iproute2 hostname:hostname perl:perl
  [ "${1:-}" = record ] || build
  BRICKYARD_BIN=$binary /usr/bin/python3 tests/schedulers/compare.py "$@"
}

crash() { # fifty kills from a seed
  need_tests slow
  BRICKYARD_CRASH_ROUNDS=${BRICKYARD_CRASH_ROUNDS:-50} run_tests --no-capture -E 'test(crash)' "$@"
}

locks() { # a hundred rounds, or ARGS[0]
  need_tests slow
  BRICKYARD_LOCK_ROUNDS=${1:-100} run_tests --profile long --no-capture -E 'test(locks_are_handed_over_round_after_round)'
}

leaders() { # ten minutes, or ARGS[0], from a seed
  need_tests slow
  BRICKYARD_LEADER_SECONDS=$((60 * ${1:-10})) BRICKYARD_SEED=${2:-42} run_tests --profile long --no-capture -E 'test(three_mounts_claim_names_while_leaders_die)'
}

chaos() { # ten minutes and 5,000 jobs, or ARGS[0] minutes, from a seed
  need_tests slow
  BRICKYARD_CHAOS_SECONDS=$((60 * ${1:-10})) BRICKYARD_CHAOS_JOBS=$((500 * ${1:-10})) BRICKYARD_SEED=${2:-42} \
    run_tests --profile long --no-capture -E 'test(every_job_ends_once_whatever_fails)'
}

lockstep() { # a million operations, or ARGS[0]
  need_tests slow
  BRICKYARD_LOCKSTEP_OPS=${1:-1000000} BRICKYARD_SEED=${2:-42} run_tests --profile long --no-capture -E 'test(two_machines_exercise_a_file_in_turns)'
}

fsx() { # a million operations, or ARGS[0]
  need_tests slow
  BRICKYARD_FSX_OPS=${1:-1000000} BRICKYARD_SEED=${2:-42} run_tests --profile long --no-capture -E 'test(fsx_finds_no_wrong_byte)'
}

simulate() { # ARGS: --steps N --seed S
  need_build
  need_packages git:git
  need_nextest
  local steps=100000000
  unset BRICKYARD_SEED
  while [ $# -gt 0 ]; do
    case "$1 ${2:-}" in
      --steps\ [0-9]*) steps=$2; shift 2 ;;
      --seed\ [0-9]*) export BRICKYARD_SEED=$2; shift 2 ;;
      *) die "usage: ./dev simulate [--steps N] [--seed S]: N steps of each of the eight simulations of chains, 100 million unless told, or the one run of a seed" ;;
    esac
  done
  BRICKYARD_SIM_STEPS=$steps cargo nextest run --locked --profile simulate -p brickyard-brick-server -p brickyard-features --tests -E 'test(/^sim::.*survive_everything/)'
  # The simulations of snapshots and storage classes count time: 500 s each for 100 million steps.
  BRICKYARD_FUZZ_SECONDS=$((steps / 200000 + 10)) cargo nextest run --locked --profile simulate -p brickyard-namespace -p brickyard-fs-client -p brickyard-features --tests \
    -E 'test(/^snapshots::simulation::/) | test(layered_files_match_their_copies)'
}

fuzz() { # --minutes N --seed S
  need_build
  need_nextest
  local minutes=10
  while [ $# -gt 0 ]; do
    case "$1 ${2:-}" in
      --minutes\ [0-9]*) minutes=$2; shift 2 ;;
      --seed\ [0-9]*) export BRICKYARD_SEED=$2; shift 2 ;;
      *) die "usage: ./dev fuzz [--minutes N] [--seed S]: mangled messages for whoever decodes them, all at a time" ;;
    esac
  done
  BRICKYARD_FUZZ_SECONDS=$((minutes * 60)) run_tests --profile simulate --test-threads 4 -E 'test(mangled_)'
}

thrash() { # ARGS go to brickyard-thrash
  need_tests slow
  BRICKYARD_BIN=$binary "$CARGO_TARGET_DIR/debug/brickyard-thrash" "$@"
}
