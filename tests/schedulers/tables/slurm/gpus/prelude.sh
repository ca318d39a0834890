# shellcheck shell=bash
# Further functions for the rows of the cluster with GPUs.
# shellcheck disable=SC2016,SC2154 # Jobs expand these variables, and the first prelude sets $id.

# Root's rows begin without reservations.
if [ "$USER" = root ]; then
  for name in $(scontrol -o show reservation | grep -o '^ReservationName=[^ ]*'); do scontrol delete "$name"; done
fi

# Here Slurm's accounting knows a job's owner from its association, before it has the rest.
is_accounted() { [ "$(sacct -nXP -j "$id" -o QOS,State | cut -d' ' -f1 | sort -u)" = "$(field '%q|%T' | sort -u)" ]; }

# A line for a job's script. It prints these variables, if they are set.
variables() { echo "env | grep -E '^($(IFS='|' && echo "$*"))=' | sort"; }
# Programs for steps. `./gpus` prints the host and the GPUs of a task, and `./count` the number of its GPUs.
program() { printf '%s\n' '#!/bin/sh' "${@:2}" >"$1" && chmod +x "$1"; }
program gpus 'echo "$SLURMD_NODENAME ${CUDA_VISIBLE_DEVICES-unset}"'
program count 'echo "$CUDA_VISIBLE_DEVICES" | tr , "\n" | grep -c "[0-9]" || :'
# `./meet N` prints its GPUs, and ends when N copies have started.
program meet 'echo "$CUDA_VISIBLE_DEVICES"; : >"met.$$"' 'until [ "$(ls met.* | wc -l)" -ge "$1" ]; do sleep 0.1; done'
# `./stay NAME` makes the file NAME, and runs until the file `go` exists. `./after NAME` waits for the file NAME.
program stay ': >"$1"; exec ./after go'
program after 'until [ -e "$1" ]; do sleep 0.1; done'
# `./turn` fails if another copy runs meanwhile.
program turn 'mkdir busy && sleep 0.3 && rmdir busy && echo "had its turn"'

# Prints whether sbatch accepts a job.
verdict() {
  if sbatch -Q "$@" --wrap true 2>/dev/null; then echo accepted; else echo refused; fi
}
# The reason for which sbatch refuses a job, without the prefix and any advice that follows it.
refusal() { sbatch "$@" --wrap true 2>&1 | grep -oE "$refusals" | tail -n 1; }
refusals='Invalid (generic resource \(gres\)|qos|feature) specification|Requested node configuration is not available'
refusals+='|Job violates accounting/QOS policy|Requested reservation is invalid|Access denied to requested reservation'
refusals+='|Temporary disk specification can not be satisfied'

# Slurm gives a new job the reason None, and for a moment it can give Priority.
has_reason() { ! field %r | grep -qxE 'None|Priority'; }
# Submits a job that cannot start, and prints its state and its reason.
blocked() { submit "$@" --wrap true && await has_reason && field '%t %r'; }
# A job of another user that runs until it is cancelled, or that waits. USER OPTIONS...
submit_as() { id=$(as "$1" sbatch --parsable -J job -o /dev/null "${@:2}" --wrap 'exec sleep 600'); }
running_as() { submit_as "$@" && await is RUNNING; }
blocked_as() { submit_as "$@" && await has_reason && field '%t %r'; }
# The CPUs, GPUs, memory and nodes in a list of trackable resources. Slurm also has `billing` there.
tres() { sed -E 's/billing=[0-9]+,|,billing=[0-9]+//g'; }
# The rows of the steps of srun in sacct, once COUNT of them have ended. COUNT FIELDS
have_ended() { [ "$(sacct -nP -j "$id" -o JobID,End | grep -cE '\.[0-9]+\|[0-9]')" = "$1" ]; }
steps() { await have_ended "$1"; await is_accounted; sacct -nP -j "$id" -o "JobID,$2" | grep -E '^[0-9_]+\.[0-9]'; }

# Root makes the reservation `class`, which has begun or is far away. KEY=VALUE...
reserve() { scontrol create reservation ReservationName=class StartTime=now Duration=60 "$@" >/dev/null; }
reserve_later() { scontrol create reservation ReservationName=class StartTime=2099-03-01T09:00 Duration=3:00:00 "$@" >/dev/null; }
# The words of `scontrol show reservation` that have one of these keys.
reserved() { scontrol show reservation class | tr ' ' '\n' | grep -E "^($(IFS='|' && echo "$*"))="; }
