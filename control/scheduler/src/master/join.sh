# shellcheck shell=sh
# Makes a guest a node of an elastic queue. The master puts the variables in front of this text.
set -e
mkdir -p "$BRICKYARD_MOUNT"
brickyard mount "$BRICKYARD_JOIN:/" "$BRICKYARD_MOUNT" -o "token=$BRICKYARD_TOKEN"
setsid brickyard agent --root "$BRICKYARD_MOUNT/.cluster" --host "$BRICKYARD_NODE" --slots "$BRICKYARD_SLOTS" \
  </dev/null >/dev/console 2>&1 &
