#!/bin/bash
# setup.sh USER...: makes the accounts and the QOS, with the same commands for both schedulers.
set -euo pipefail

change() {
  local output
  output=$(sacctmgr -i "$@" 2>&1) || { echo "sacctmgr $*: $output" >&2; exit 1; }
}

change add qos low
change add qos high priority=100 preempt=low
change add qos first priority=50
change add qos debug maxwall=00:30:00 maxtres=gres/gpu=2,cpu=4,mem=2G,node=1
change add qos strict maxwall=00:30:00 maxtres=gres/gpu=2 flags=DenyOnLimit
change add qos pair maxtresperuser=gres/gpu=2,cpu=4
change add qos single maxjobsperuser=1
change add qos few maxsubmitjobsperuser=2
change add qos pool grptres=gres/gpu=2
change add qos share maxtresperaccount=gres/gpu=2
change add qos closed
change add account vision qos=normal,low,high,first,debug,strict,pair,single,few,pool,share
change add account course qos=debug,low defaultqos=debug
users=$(IFS=, && echo "$*")
change add user "root,bob${users:+,$users}" account=vision
change add user ada account=vision,course
change modify user ada,root set defaultaccount=vision
