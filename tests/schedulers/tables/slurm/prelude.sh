# shellcheck shell=bash
# Functions for the rows. Those that submit a job leave its number in $id.

# Runs a command until it succeeds.
await() { until sleep 0.2 && "$@" >/dev/null 2>&1; do :; done; }
field() { squeue -h -t all -j "$id" -o "$1"; }
is() { [ "$(field %T | sort -u)" = "$1" ]; }
waits_for() { [ "$(field %r | sort -u)" = "$1" ]; }
has_ended() { [ -z "$(squeue -h -j "$id" -o %i)" ]; }
has_no_jobs() { [ -z "$(squeue -h -o %i)" ]; }

# Root's rows see the whole cluster, so they begin without jobs.
if [ "$USER" = root ] && ! has_no_jobs; then
  squeue -h -o %F | sort -u | xargs scancel 2>/dev/null
  await has_no_jobs
fi
# The jobs of the row before may still be ending. compare.py sets the mode.
[ "${mode:-}" != alone ] || has_no_jobs || await has_no_jobs
trap 'scancel -u "$USER" >/dev/null 2>&1' EXIT

submit() { id=$(sbatch --parsable "$@"); }
# A held job that would do nothing.
held() { submit -H -J job "$@" --wrap true; }
# A job that runs until it is cancelled. A job is RUNNING before its script has begun, so it also makes a file.
running() { submit -J job "$@" --wrap ': >.running; exec sleep 600' && await test -e .running && rm .running && await is RUNNING; }
finish() { submit "$@" && await has_ended; }
# Writes the script job.sh for bash, one line for each argument.
script() { printf '%s\n' '#!/bin/bash' "$@" >job.sh; }
# Submits lines of bash as a job whose output goes to the file `out`. OPTIONS... -- LINES...
start() {
  local options=()
  while [ "$1" != -- ]; do options+=("$1"); shift; done
  script "${@:2}"
  submit -o out "${options[@]}" job.sh
}
# The same, but it waits for the job and prints its output.
job() { start "$@" && await has_ended && cat out; }

# Prints a command's output, and how it has ended.
try() {
  "$@" 2>.errors
  local code=$?
  if [ "$code" != 0 ] && [ -s .errors ]; then echo "exit $code, with a message"; else echo "exit $code"; fi
}
as() { setpriv --reuid "$1" --regid "$1" --init-groups env -C "/srv/$1" HOME="/srv/$1" USER="$1" LOGNAME="$1" "${@:2}"; }

# The words of `scontrol show job` that have one of these keys.
shown() { scontrol show job "$id" | tr ' ' '\n' | grep -E "^($(IFS='|' && echo "$*"))="; }
# Slurm's accounting lags behind its queue, and can have a job's end before its owner and name.
is_accounted() { [ "$(sacct -nXP -j "$id" -o User,State | cut -d' ' -f1 | sort -u)" = "$(field '%u|%T' | sort -u)" ]; }
accounted() { await is_accounted; sacct -nXP -j "$id" -o "$@"; }
ending() { await has_ended; field %T; }
outcome() { await has_ended; accounted State,ExitCode; }
# Hides measured numbers.
shape() { sed -E 's/[0-9]+:[0-9]{2}\b/M:SS/g'; }
