//! Kills `brickyard` at each of its steps.

use anyhow::Result;

use super::Fresh;
use crate::seed;
use crate::test_dir::sized;

/// Stands in for each program of a step. At each try of the step, it kills its caller at the next moment in `/srv/moments`.
const KILLER: &str = r#"
umount -lq self || true; umount -lq self || true; rm -rf killers killer
mkdir killers; touch self; : >tries
cat >killer <<'END'
#!/bin/bash
PATH=${PATH#*:}; name=${0##*/}; [ $name != self ] || name=brickyard
case "$*" in is-*|-V|*/proc/*) exec $name "$@";; esac
echo "$name $*" >>/srv/tries
case $(sed -n "$(grep -cxF -- "$name $*" /srv/tries)p" /srv/moments)-$name in
  before-*) ;;
  during-brickyard)
    $name "$@" &
    if [ $1 = init ]; then until [ -e /srv/brickyard/namespace/ca.pem ]; do :; done; else sleep 0.03; fi
    kill -9 $!; wait;;
  during-*|after-*) $name "$@";;
  *) exec $name "$@";;
esac
# The parent of an orphan is a process outside this host.
[ ! /proc/$PPID/ns/uts -ef /proc/self/ns/uts ] || kill -9 $PPID
END
chmod +x killer
for name in systemctl mkfs.ext4 mkdir mount umount rm cp find chmod; do ln -s ../killer killers/$name; done
"#;

/// A shell function `brickyard` that repeats the program until it is no longer killed. `/srv/said` has the output of all
/// tries. The program starts itself by its own path, so the killer covers that path once the program is open.
pub const DESPITE_KILLS: &str = r#"
brickyard() {
  local input=$(cat) code=137; : >/srv/said
  while [ $code = 137 ]; do
    code=0
    ( umount -lq self || true; umount -lq self || true
      mount --bind /usr/local/bin/brickyard self; exec 3<self; mount --bind killer self
      PATH=/srv/killers:$PATH exec -a brickyard /proc/self/fd/3 "$@" <<<"$input" >/srv/last ) || code=$?
    cat /srv/last >>/srv/said
  done
  cat /srv/last; return $code
}
"#;

impl Fresh {
    /// Prepares a host for [`DESPITE_KILLS`]. `/srv/tries` then gets each command that the program runs.
    pub fn arm_killer(&mut self, name: &str) -> Result<()> {
        let all = ["before", "during", "after"];
        let one = [all[seed::of_this_run()? as usize % all.len()]];
        let moments = sized(&one[..], &all)?.join(" ");
        self.sh(name, &format!("{KILLER}printf '%s\\n' {moments} >moments")).map(drop)
    }
}
