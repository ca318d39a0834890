#!/bin/sh
# Runs fsx, the file system exerciser: random operations on one file, each read verified.
#
# usage: fsx.sh DIRECTORY [OPERATIONS [SEED]]
#
# Exit code: 0 when every operation gave what it must; 1 when one did not (what was done before
# it is printed); 2 when it could not run.
set -u
here=$(cd "$(dirname "$0")" && pwd)
tools=${BRICKYARD_TOOLS:-$HOME/.cache/brickyard/tools/bin}
operations=${2:-20000}
seed=${3:-42}

die() { echo "fsx.sh: $*" >&2; exit 2; }

[ $# -ge 1 ] || die "usage: fsx.sh DIRECTORY [OPERATIONS [SEED]]"
[ -d "$1" ] || die "$1 is not a directory"
case $operations in *[!0-9]* | 0*) die "$operations is no number of operations" ;; esac
PATH=$tools:$PATH
command -v fsx >/dev/null || die "fsx is missing: cargo install --locked --root ${tools%/bin} fsx --version 0.3.2"

# Its artifacts must not lie on what is tested.
artifacts=$(mktemp -d) || die "cannot make a temporary directory"
trap 'rm -rf "$artifacts"' EXIT
trap 'exit 2' INT TERM

# fsx never unmaps what it has mapped to read, and runs out of mappings after some 445,000 operations: so many are done in rounds.
round=100000
while [ "$operations" -gt 0 ]; do
    now=$((operations < round ? operations : round))
    if ! fsx -f "${FSX_CONFIG:-$here/fsx.toml}" -N "$now" -S "$seed" -P "$artifacts" "$1/fsx.$$" >"$artifacts/out" 2>&1; then
        # fsx prints the error before its log. The error goes last here, because callers keep only the end.
        tail -n 60 "$artifacts/out" >&2
        grep -vE '^\[ERROR fsx\] +[0-9]+ ' "$artifacts/out" | head -n 20 >&2
        echo "fsx: FAILED; again: fsx.sh $1 $now $seed" >&2
        exit 1
    fi
    rm -f "$1/fsx.$$"
    echo "fsx: $now operations from seed $seed, all as they must be"
    operations=$((operations - now))
    [ "$operations" = 0 ] || seed=$((seed + 1))
done
