#!/usr/bin/env bash
# firmware.sh ROOT RELEASE TREE: copies the firmware that standard input names from the system in ROOT to TREE.
# The copies are not compressed, so that every kernel can load them. A system need not have all firmware.
set -euo pipefail

root=$1 release=$2 tree=$3

# The order of the places is the kernel's.
copy() { # NAME
  local way dir file
  for way in :cat .zst:unzstd .xz:unxz; do
    for dir in "updates/$release" updates "$release" .; do
      file=$root/lib/firmware/$dir/$1${way%:*}
      [ -f "$file" ] || continue
      mkdir -p "$(dirname "$tree/lib/firmware/$1")"
      "${way#*:}" <"$file" >"$tree/lib/firmware/$1"
      return
    done
  done
}

while read -r name; do copy "$name"; done
