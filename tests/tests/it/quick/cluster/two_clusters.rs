//! A command stays in the cluster of its working directory.

use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{Cluster, Options, Run, wait};

/// The cluster `$A` has a master, and owns the default `admin.cred`. `$B` has never had a master. `$PART` shows a
/// directory of `$A`.
const PREPARE: &str = r#"mount -t tmpfs none /srv; mkdir -p /srv/brickyard/namespace $PART $A/home
[ ! -d /etc/brickyard ] || mount -t tmpfs none /etc/brickyard
cp "$CRED" /srv/brickyard/namespace/admin.cred; mount --bind $A/home $PART; unset BRICKYARD_ROOT
brickyard() { "$PROGRAM" "$@" 2>&1; }"#;

#[test]
fn commands_never_turn_to_another_cluster() -> Result<()> {
    let a = Cluster::start(Options::with_scheduler(1))?;
    let b = Cluster::start(Options::default())?;
    let active = a.mount().join(".cluster/master/active");
    wait::until_true("a master", Duration::from_secs(60), || Ok(active.exists()))?;
    let no_master = "has never had a master";
    let other = "belongs to another cluster than /srv/brickyard/namespace/admin.cred";
    for (line, expected) in [
        ("cd $B; brickyard qsub -h -b y true", no_master),
        ("cd $B; brickyard sbatch --wrap true", no_master),
        ("cd $B; brickyard user list", no_master),
        ("cd $B; brickyard vm list", no_master),
        ("cd $A; BRICKYARD_ROOT=$B brickyard qstat", no_master),
        ("cd $B; BRICKYARD_ROOT=$A brickyard qsub -h -b y true", "Your job 1 "),
        ("cd $PART; brickyard qsub -h -b y true", "Your job 2 "),
        ("cd $B; brickyard brick drain 0", other),
        ("cd $B; brickyard token brick", other),
        ("cd $B; brickyard health storage", other),
        ("cd $B; brickyard health --root $A", "storage is not checked"),
        ("cd $B; brickyard status --data ${CRED%/*}", "map epoch"),
        // The credential of `up` has no address. So these commands have got as far as to use it.
        ("cd $PART; brickyard status", "no namespace address"),
        ("cd $B; BRICKYARD_ROOT=$A brickyard status", "no namespace address"),
        ("cd /; brickyard status", "no namespace address"),
    ] {
        let run = Run::new("unshare").args(["--mount", "sh", "-ec", &format!("{PREPARE}\n{line}")]);
        let run = run.env("A", a.mount()).env("B", b.mount()).env("PART", "/srv/part");
        let done = run.env("CRED", a.data().join("admin.cred")).env("PROGRAM", binary()?).run()?;
        ensure!(done.text().contains(expected), "{line}: {}{}", done.text(), done.error_text());
    }
    b.finish()?;
    a.finish()
}
