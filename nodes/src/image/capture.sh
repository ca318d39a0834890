#!/usr/bin/env bash
# capture.sh WORK DIR: copies the reference system in DIR to WORK/root, without what is one machine's own.
set -euo pipefail

work=$(readlink -f "$1") reference=$2
left_out=(./{dev,proc,sys,run,tmp,var/tmp,mnt,srv/brickyard}/'*' ./{etc,var/lib}/brickyard "./${work#"${reference%/}"/}")
mkdir "$work/root"
# Naming these again copies them if they are filesystems of their own.
trees=(.)
for dir in boot usr var opt; do
  if mountpoint -q "$reference/$dir"; then trees+=("./$dir"); fi
done
# tar exits with 1 if a file changes while it is read, as on a running system.
{ tar -C "$reference" -c --one-file-system --sparse --xattrs --acls --numeric-owner --anchored \
  "${left_out[@]/#/--exclude=}" "${trees[@]}" || [ $? = 1 ]; } |
  tar -C "$work/root" -xp --xattrs --xattrs-include='*' --acls --numeric-owner
