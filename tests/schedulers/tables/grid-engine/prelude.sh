# shellcheck shell=bash
# Functions for the rows. Those that submit a job leave its number in $id.

# Runs a command until it succeeds.
await() { until sleep 0.2 && "$@" >/dev/null 2>&1; do :; done; }
owners=$USER
[ "$USER" != root ] || owners='*'
state() { qstat -u "$owners" | awk -v id="$id" '$1 == id { print $5 }'; }
is() { [ "$(state)" = "$1" ]; }
has_no_jobs() { [ -z "$(qstat -u "$owners")" ]; }

# Root's rows see the whole cluster, so they begin without jobs.
if [ "$USER" = root ] && ! has_no_jobs; then
  qdel -u '*' >/dev/null 2>&1
  await has_no_jobs
fi

submit() { id=$(qsub -terse "$@") && id=${id%%.*}; }
# A held job that would do nothing. Grid Engine warns of a second -N.
held() { if [ "${1:-}" = -N ]; then submit -h "$@" -b y true; else submit -h -N job "$@" -b y true; fi; }
# The same without a hold. It waits for the year 2099.
later() { submit -a 209901010000 -N job "$@" -b y true; }
# A job that runs until it is deleted.
running() {
  trap 'qdel -u "$USER" >/dev/null 2>&1' EXIT
  submit -N job -cwd "$@" -b y -shell n sleep 600 && await is r
}
# Waits for a job. Returns the exit code of qsub.
finish() {
  local said code
  said=$(qsub -terse -sync y "$@")
  code=$? id=${said%%[!0-9]*}
  return "$code"
}
# Waits for a job, and prints its output.
run() {
  finish -cwd -j y -o out "$@"
  local code=$?
  [ ! -e out ] || { cat out; rm out; }
  return "$code"
}
# Writes the script job.sh, one line for each argument.
script() { printf '%s\n' "$@" >job.sh; }
# Runs lines of bash as a job. OPTIONS... -- LINES...
job() {
  local options=()
  while [ "$1" != -- ]; do options+=("$1"); shift; done
  script "${@:2}"
  run -S /bin/bash "${options[@]}" job.sh
}

# Prints a command's output, and how it has ended.
try() {
  "$@" 2>.errors
  local code=$?
  if [ "$code" != 0 ] && [ -s .errors ]; then echo "exit $code, with a message"; else echo "exit $code"; fi
}
# The same for a command whose words are its own.
ends() { try "$@" | tail -n 1; }
as() { setpriv --reuid "$1" --regid "$1" --init-groups env HOME="/srv/$1" USER="$1" LOGNAME="$1" "${@:2}"; }

# The lines of qstat -j, or of qacct -j, that begin with one of the arguments.
shown() { qstat -j "$id" | grep -E "^($(IFS='|' && echo "$*"))"; }
accounted() { await qacct -j "$id"; qacct -j "$id" | grep -E "^($(IFS='|' && echo "$*")) "; }
# Hides measured numbers and the blanks that align them.
shape() { sed -E 's/(^|[ =:])[0-9][0-9.]*[KMGT]?/\1N/g; s,N/[0-9]{2}/[0-9]{4},N/N/N,g; s/ +/ /g'; }
outline() { /usr/bin/python3 -IS /run/outline.py; }
# Prints the top element of that name, with all that it contains.
element() { outline | awk -v name="$1:" '{ depth = match($0, /[^ ]/) } depth <= top { top = 0 } !top && $1 == name { top = depth } top'; }
