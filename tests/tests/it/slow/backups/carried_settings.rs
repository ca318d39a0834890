//! The quotas, trash rules and classes of directories in backups and mirrors.

use anyhow::{Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::NOBODY;
use brickyard_tests::{Cluster, Options, Run};

/// `settings DIR` prints the limit of files, the trash rule and the class of a directory.
const FUNCTIONS: &str = r#"settings() {
    quota=$(getfattr --only-values -n user.brickyard.quota "$1" | sed 's/.*"files":\(.*\)}/\1/')
    trash=$(getfattr --only-values -n user.brickyard.trash "$1" 2>/dev/null || echo inherit)
    class=$(brickyard class status --data "$DATA" "$1" | sed -n '1s/.* has the class \([a-z]*\).*/\1/p')
    echo "$quota $trash $class"
}"#;
/// `ann` has more files than her quota allows. The directory `other` is outside the volume.
const FILL: &str = r#"mkdir -p home/ann/scratch home/bob other/ann second; touch home/ann/{1..9}
    brickyard volume create home; brickyard volume create second
    brickyard class create fast --pool default --data "$DATA"; brickyard class set fast home/ann --data "$DATA"
    brickyard trash keep home/ann --for 30d; brickyard quota set home/ann --files 3
    brickyard trash keep home/ann/scratch --for off; brickyard quota set other/ann --files 77"#;

struct Site {
    cluster: Cluster,
    path: String,
}

impl Site {
    fn script(&self, uid: u32, script: &str) -> Run {
        let script = format!("umask 022; {FUNCTIONS}; {script}");
        let run = Run::as_user(uid, "bash").args(["-eo", "pipefail", "-c"]).arg(script);
        let run = run.cwd(self.cluster.mount()).env("PATH", &self.path).env("DATA", self.cluster.data());
        run.env("BACKUP", self.cluster.workshop().path().join("backup"))
    }

    fn sh(&self, script: &str) -> Result<String> {
        Ok(self.script(0, script).ok()?.text())
    }

    fn ensure_fails(&self, uid: u32, script: &str, words: &str) -> Result<()> {
        let said = self.script(uid, script).run()?.exited_with(&[1])?.error_text();
        ensure!(said.contains(words), "{script}: {said}");
        Ok(())
    }

    /// One line for each directory.
    fn settings(&self, dirs: &str) -> Result<String> {
        Ok(self.sh(&format!("for dir in {dirs}; do settings $dir; done"))? + "\n")
    }
}

#[test]
fn backups_and_mirrors_carry_the_settings_of_directories() -> Result<()> {
    let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
    let bin = cluster.workshop().dir("bin")?;
    link_binary(&bin.join("brickyard"))?;
    let site = Site { cluster, path: format!("{}:{}", bin.display(), std::env::var("PATH")?) };
    site.sh(FILL)?;
    site.ensure_fails(NOBODY, "getfattr -n user.brickyard.settings.0 home", "not permitted")?;
    site.ensure_fails(0, "setfattr -n user.brickyard.settings.0 -v x home", "not permitted")?;

    // Only a quota changes between the first two runs.
    site.sh(r#"brickyard backup home "$BACKUP" --data "$DATA"; brickyard mirror home second
        brickyard quota set home/bob --files 5
        brickyard backup home "$BACKUP" --data "$DATA" --no-snapshot; brickyard mirror home second
        brickyard backup second/ann "$BACKUP-of-target" --data "$DATA""#)?;
    site.sh(r#"brickyard restore "$BACKUP" plain; brickyard restore "$BACKUP" new --settings --data "$DATA"
        first=$(brickyard restore "$BACKUP" --list | sed -n 1p)
        brickyard restore "$BACKUP" old --settings --data "$DATA" --at "$first"
        brickyard restore "$BACKUP" part --settings --data "$DATA" --path ann
        brickyard restore "$BACKUP-of-target" onward --settings --data "$DATA"; test -e new/ann/9"#)?;
    assert_eq!(site.settings("{plain,second}/ann old/bob")?, "null inherit default\n".repeat(3));
    assert_eq!(site.settings("{new,old}/ann part onward")?, "3 30d fast\n".repeat(4));
    assert_eq!(site.settings("new/bob part/scratch")?, "5 inherit default\nnull off fast\n");
    site.ensure_fails(
        0,
        r#"brickyard restore "$BACKUP" "$BACKUP-local" --settings"#,
        "cannot take settings",
    )?;

    // The cluster lacks the class.
    site.sh(
        r#"for dir in {home,new,old}/ann part onward; do brickyard class unset $dir --data "$DATA"; done
        brickyard class remove fast --data "$DATA""#,
    )?;
    let promote = r#"brickyard mirror promote second --settings --data "$DATA""#;
    for script in [r#"brickyard restore "$BACKUP" classless --settings --data "$DATA""#, promote] {
        site.ensure_fails(0, script, "no class is named \"fast\"")?;
    }
    assert_eq!(site.settings("{classless,second}/ann")?, "3 30d default\n".repeat(2));
    site.sh(&format!(
        r#"test -e classless/ann/9; brickyard class create fast --pool default --data "$DATA"; {promote}"#
    ))?;
    assert_eq!(site.settings("second/{ann,bob}")?, "3 30d fast\n5 inherit default\n");
    site.script(NOBODY, "du -s second/.brickyard-mirror").ok()?;

    // A user outgrows the quota of the first site.
    site.sh(r#"brickyard quota set second/bob --files 50; touch second/bob/{1..20}
        brickyard mirror second home --force --remove-quotas
        brickyard mirror promote home --settings --data "$DATA"; test -e home/bob/20"#)?;
    assert_eq!(site.settings("home/{ann,bob}")?, "3 30d fast\n50 inherit default\n");
    site.cluster.finish()
}
