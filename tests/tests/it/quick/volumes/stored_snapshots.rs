//! Brickyard's own commands tell a stored entry `.snapshots` from the virtual directory.

use anyhow::Result;
use brickyard_tests::cluster::link_binary;
use brickyard_tests::{Cluster, Options, Run};

/// Each of these directories has a stored `.snapshots` of another kind.
const KINDS: &str = "empty file filled hard link moved";
const FILL: &str = r#"mkdir home second; brickyard volume create home; brickyard volume create second
    for kind in $KINDS; do mkdir -p home/{tree,clones}/$kind; done
    brickyard trash keep home --for 30d --min-age 0s; brickyard volume snapshots home root; cd home/tree
    mkdir {empty,filled}/.snapshots filled/.snapshots/sub moved/n
    echo 1 > filled/.snapshots/sub/f; echo 2 > file/.snapshots; echo 3 > moved/n/f; echo 4 > ../other
    ln -T ../other hard/.snapshots; ln -sT nowhere link/.snapshots"#;

#[test]
fn commands_copy_and_restore_a_stored_snapshots_entry() -> Result<()> {
    let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
    let bin = cluster.workshop().dir("bin")?;
    link_binary(&bin.join("brickyard"))?;
    let path = format!("{}:{}", bin.display(), std::env::var("PATH")?);
    let sh = |script: &str| -> Result<String> {
        let run = Run::as_user(0, "bash").args(["-eo", "pipefail", "-c"]).arg(format!("umask 022; {script}"));
        let run = run.cwd(cluster.mount()).env("PATH", &path).env("DATA", cluster.data()).env("KINDS", KINDS);
        Ok(run.env("BACKUP", cluster.workshop().path().join("backup")).ok()?.text())
    };
    let list = |dir: &str| {
        sh(&format!(r"cd {dir}; find . -printf '%p %y %m %l\n' -type f -exec grep -H . {{}} + | sort"))
    };
    sh(FILL)?;
    let reserve_name = "brickyard volume snapshots home everywhere";

    sh("brickyard mirror home second; mv -T home/tree/moved/{n,.snapshots}; brickyard mirror home second")?;
    let whole = list("home/tree")?;
    assert_eq!(whole.lines().filter(|line| line.contains("/.snapshots ")).count(), 6, "{whole}");
    assert_eq!(list("second/tree")?, whole);
    sh("test second/other -ef second/tree/hard/.snapshots")?;

    sh(reserve_name)?;
    sh("for kind in $KINDS; do brickyard clone home/{tree,clones}/$kind/.snapshots; done")?;
    assert_eq!(list("home/clones")?, whole);

    let backup = r#"brickyard backup home "$BACKUP" --data "$DATA" --no-snapshot"#;
    sh(&format!("rm home/other; {backup}"))?;
    assert_eq!(list(r#""$BACKUP/current/tree""#)?, whole);
    let said = sh(&format!("for kind in $KINDS; do rm -r home/tree/$kind/.snapshots; done; {backup}"))?;
    assert!(!said.contains("scanned the whole tree"), "{said}");
    assert_eq!(list(r#""$BACKUP/current/tree""#)?, list("home/tree")?);

    let listed = sh("brickyard trash list --json home/tree")?;
    assert!(listed.contains("empty/.snapshots"), "{listed}");
    sh(reserve_name)?;
    sh("brickyard trash restore home/tree/filled/.snapshots/sub/f; brickyard trash restore home/tree")?;
    assert_eq!(list("home/tree")?, whole);
    cluster.finish()
}
