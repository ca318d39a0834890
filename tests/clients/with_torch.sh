#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=2
# Runs the program $1 with one torchrun on each host, and one process for each CPU.

# The test's hosts have addresses, but no name service.
export GLOO_SOCKET_IFNAME=eth0
address=$(ip -4 -brief address show eth0 | awk '{ sub("/.*", "", $3); print $3 }')

# Debian 12's torchrun fails on Python 3.11 with the default of --redirects and --tee.
# shellcheck disable=SC2016
srun bash -c 'exec torchrun --nnodes "$SLURM_NNODES" --nproc_per_node "$SLURM_CPUS_PER_TASK" --node_rank "$SLURM_NODEID" \
  --master_addr "$0" --redirects 1 --tee 1 "$1"' "$address" "$1"
