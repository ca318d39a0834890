#!/bin/bash
# TorchX runs two replicas as a heterogeneous job, waits for them, and finds them in its listings.
set -euo pipefail
# shellcheck disable=SC2016 # The replicas expand these.
handle=$(torchx run --scheduler slurm --workspace '' --wait utils.sh --num_replicas 2 --cpu 1 --memMB 100 -- \
  sh -c 'echo rank $SLURM_PROCID of $SLURM_NTASKS')
job=${handle##*/}
cat "slurm-$job-sh-0.out" "slurm-$job-sh-1.out"
torchx status "$handle" 2>&1 | grep -o 'sh\[[0-9]\]:[A-Z]*'
torchx list --scheduler slurm | awk -v handle="$handle" '$1 == handle { print "listed as", $2 }' | uniq
