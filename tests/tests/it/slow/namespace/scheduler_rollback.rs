//! Jobs and a service around a restore of the namespace, for the tests of `slow::namespace::backup`.
//!
//! Each job adds its name to a file on the machine's local disk, which no restore changes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::machine::Machine;
use brickyard_tests::wait;

const LIMIT: Duration = Duration::from_secs(90);

/// `job NAME COMMAND OPTION...` submits a job. `waiter` does so with `-sync y` in the background, and keeps the outcome.
const FUNCTIONS: &str = r#"
    cd /srv/brickyard
    job() {
        brickyard qsub -N $1 -cwd -j y -o /dev/null -b y "${@:3}" "echo $1 >>ran; $2"
    }
    waiter() {
        (code=0; job "$@" -sync y || code=$?; echo "waiter exits with $code") >$1.waiter 2>&1 </dev/null &
        until grep -q submitted $1.waiter; do sleep 0.1; done
    }
"#;

/// A second instance would find the lock taken.
const SERVICE: &str =
    "command = ['sh', '-c', 'cd /srv/brickyard; flock -n one sleep 1000 || echo twice >>ran']";

/// A machine with a mount, a master and an agent.
pub struct Workload<'a>(pub &'a Machine);

impl Workload<'_> {
    pub fn sh(&self, script: &str) -> Result<String> {
        Ok(self.0.run("bash").args(["-ec", &format!("{FUNCTIONS}\n{script}")]).limit(LIMIT).ok()?.text())
    }

    pub fn until(&self, script: &str, text: &str) -> Result<()> {
        let mut last = String::new();
        let found = wait::until_true(&format!("`{script}` prints {text:?}"), LIMIT, || {
            last = self.sh(&format!("{script} 2>&1 || true"))?;
            Ok(last.contains(text))
        });
        found.with_context(|| format!("it printed: {last}"))
    }

    /// Leaves the job `pending` waiting, and the service up.
    pub fn before_backup(&self) -> Result<()> {
        std::fs::write(self.0.file("/srv/brickyard/app.toml")?, SERVICE)?;
        self.sh("job early true -sync y; job gate true -h; job pending true -hold_jid gate")?;
        self.sh("brickyard service add app.toml").map(drop)
    }

    /// Runs `pending` and two more jobs. The waiter of the job `forgotten` stays.
    pub fn after_backup(&self) -> Result<()> {
        self.sh("brickyard qdel gate; job lost1 true -sync y; job lost2 true -sync y")?;
        self.until("cat ran", "pending")?;
        self.sh("waiter forgotten true -h").map(drop)
    }

    /// New jobs run under new numbers, no job has run twice, and the service is up once. `others` are the caller's jobs.
    pub fn after_restore(&self, others: &[&str]) -> Result<()> {
        self.until("cat forgotten.waiter", "is lost: its outcome is unknown\nwaiter exits with 1")?;
        for name in ["new1", "new2", "new3"] {
            let said = self.sh(&format!("job {name} 'exit 7' -terse -sync y || echo code $?"))?;
            let number: u64 = said.lines().next().context("no job number")?.parse()?;
            ensure!(number > 1_000_000 && said.ends_with("code 7"), "{said}");
            self.until(&format!("brickyard qacct -j {number}"), name)?;
        }
        // Only its hold keeps `pending` from running again, if the queue still has it.
        self.sh("brickyard qdel gate || true; job new4 true -sync y")?;
        self.until("brickyard service list", " up ")?;
        self.sh("brickyard service stop app")?;
        let mut expected =
            [&["early", "pending", "lost1", "lost2", "new1", "new2", "new3", "new4"], others].concat();
        expected.sort_unstable();
        let ran = self.sh("sort ran")?;
        ensure!(ran.lines().eq(expected), "{ran}");
        Ok(())
    }
}
