//! Upgrades from the last release, whose program `BRICKYARD_RELEASED_BIN` names. `./dev test --upgrade` runs them.

mod layers;
mod load;
mod vms;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::figure;
use brickyard_tests::managed::{AGENT, BRICK, DAEMON, MASTER, MOUNT, Managed, NAMESPACE};
use load::Load;

/// The last release.
const RELEASE: &str = "0.4.0";
/// The cluster version that it creates.
const RELEASED_VERSION: u64 = 5;
/// Checks a job that needs the cluster version of the last release, and submits nothing.
const JOB_OF_FORMAT_5: &str = "sbatch --test-only --tmp=1M --wrap true";
const MOUNTS: [&str; 4] = ["server1", "server2", "node1", "node2"];

/// A cluster of the last release, under load.
struct Story {
    load: Load,
    cluster: Managed,
    old: PathBuf,
    new: PathBuf,
}

impl Story {
    fn begin() -> Result<Story> {
        let old = std::env::var_os("BRICKYARD_RELEASED_BIN").context("run `./dev test --upgrade`")?;
        let (cluster, mut load) = (Managed::start(Path::new(&old), 3, 2)?, Load::default());
        load.move_to(&cluster, "node2")?;
        Ok(Story { load, cluster, old: old.into(), new: binary()? })
    }

    fn restart(&mut self, machine: &str, unit: &str) -> Result<()> {
        eprintln!("{machine}: restarting {unit}");
        if unit == MOUNT {
            self.cluster.sh(machine, &format!("brickyard upgrade mount {MOUNT}"))?;
        } else {
            self.cluster.systemctl(machine, "restart", unit)?;
        }
        self.cluster.await_health()?;
        self.load.advance()
    }

    /// Replaces every process by the other release, one at a time.
    fn roll(&mut self, is_upgrade: bool) -> Result<()> {
        self.cluster.install_everywhere(if is_upgrade { &self.new } else { &self.old })?;
        let (leader, mut followers) = (self.cluster.leader()?, self.cluster.running(NAMESPACE));
        followers.retain(|machine| *machine != leader);
        self.load.take_longest_step();
        followers.iter().try_for_each(|machine| self.restart(machine, NAMESPACE))?;
        if is_upgrade {
            self.old_leader_is_the_only_old_server()?;
        }
        self.restart(&leader, NAMESPACE)?;
        let direction = if is_upgrade { "upgrade" } else { "downgrade" };
        figure::timed(
            &format!("longest stall in the {direction} of the namespace servers"),
            self.load.take_longest_step(),
        )?;
        for unit in [BRICK, MASTER, AGENT, DAEMON] {
            self.cluster.running(unit).iter().try_for_each(|machine| self.restart(machine, unit))?;
        }
        self.cluster.sh("server1", &load::submit(&self.old.to_string_lossy()))?;
        MOUNTS.iter().try_for_each(|machine| self.restart(machine, MOUNT))?;
        layers::verify(&self.cluster)
    }

    /// The leader itself cannot tell that its followers are newer.
    fn old_leader_is_the_only_old_server(&self) -> Result<()> {
        let status = self.cluster.admin("upgrade status")?.ok()?.text();
        let error = self.cluster.admin("upgrade finalize")?.run()?.exited_with(&[1])?.error_text();
        for clauses in [status.split("\n"), error.split("; ")] {
            let is_old_server =
                |clause: &&str| clause.contains("namespace server tls") && clause.contains(RELEASE);
            let old: Vec<&str> = clauses.filter(is_old_server).collect();
            ensure!(old.len() == 1 && old[0].contains("(leader)"), "{status}\n{error}");
        }
        Ok(())
    }

    /// The cluster version, and the kinds of the processes that run the last release.
    fn versions(&self) -> Result<(u64, Vec<String>)> {
        let status = self.cluster.ask("upgrade status")?;
        let old = status["processes"]
            .as_array()
            .context("no processes")?
            .iter()
            .filter(|process| process["release"] == RELEASE);
        let mut kinds: Vec<String> =
            old.filter_map(|process| process["kind"].as_str().map(str::to_owned)).collect();
        kinds.dedup();
        Ok((status["cluster_version"].as_u64().context("no cluster version")?, kinds))
    }

    /// The error message of a script that has to fail.
    fn refusal(&self, machine: &str, script: &str) -> Result<String> {
        let done = self.cluster.script(machine, script)?.run()?;
        ensure!(!done.status.success(), "`{script}` has succeeded");
        eprintln!("{script}: {}", done.error_text());
        Ok(done.error_text())
    }

    fn each_old_process_blocks_the_finalization(&mut self) -> Result<()> {
        let server = format!("{}:7000", self.cluster.address("server3")?);
        for (machine, unit, name) in [
            ("server3", NAMESPACE, server.as_str()),
            ("server3", BRICK, "on server3"),
            ("server2", MASTER, "master on server2"),
            ("node1", AGENT, "agent on node1"),
            ("node1", DAEMON, "node daemon on node1"),
            ("server2", MOUNT, "mount /mnt/brickyard on server2"),
        ] {
            self.cluster.install(machine, &self.old)?;
            self.restart(machine, unit)?;
            let error = self.cluster.admin("upgrade finalize")?.run()?.exited_with(&[1])?.error_text();
            let is_named =
                |clause: &str| clause.contains(name) && clause.contains(&format!("runs {RELEASE}"));
            ensure!(
                error.split("; ").any(is_named) && self.versions()?.0 == RELEASED_VERSION,
                "{unit}: {error}"
            );
            self.cluster.install(machine, &self.new)?;
            self.restart(machine, unit)?;
        }
        Ok(())
    }

    fn old_programs_are_refused(&mut self) -> Result<()> {
        let (old, join) = (self.old.display().to_string(), self.cluster.namespaces());
        let says_what_to_do = |error: String| {
            ensure!(
                ["upgrade the older one", "newer"].iter().any(|advice| error.contains(advice)),
                "{error}"
            );
            Ok(())
        };
        says_what_to_do(self.refusal("server1", &format!("{old} status --join {join}"))?)?;
        says_what_to_do(
            self.refusal("server2", &format!("mkdir /mnt/old; {old} mount {join}:/ /mnt/old -o wait=5"))?,
        )?;
        for (unit, args) in [
            (BRICK, "brick --dir /srv/brickyard/disk1"),
            (NAMESPACE, "namespace --dir /srv/brickyard/namespace"),
        ] {
            self.cluster.systemctl("server3", "stop", unit)?;
            says_what_to_do(self.refusal("server3", &format!("{old} {args}"))?)?;
            self.cluster.systemctl("server3", "start", unit)?;
            self.cluster.await_health()?;
        }
        self.cluster.sh("server1", &load::submit(&old))?;

        self.cluster.install("node1", &self.old)?;
        says_what_to_do(self.refusal("node1", &format!("brickyard upgrade mount {MOUNT}"))?)?;
        self.cluster.install("node1", &self.new)?;
        self.load.advance()
    }

    /// Leaves a `qsub -sync y` of the last release waiting for a held job.
    fn let_an_old_command_wait(&self) -> Result<()> {
        let submit =
            format!("{} qsub -sync y -h -N waited -o /dev/null -j y -b y 'exit 7'", self.old.display());
        self.cluster
            .sh("server1", &format!("({submit} || echo status $?) >/srv/waited 2>&1 </dev/null &"))?;
        self.cluster.until("server1", "brickyard qstat", "waited")
    }

    /// This release first adds a job to the journal that the old command follows.
    fn the_old_command_sees_its_job_end(&self) -> Result<()> {
        self.cluster.sh("server1", "brickyard sbatch -W --array=1-2 --tmp=1M -o /dev/null --wrap true")?;
        self.cluster.sh("server1", &format!("{} qstat | grep waited", self.old.display()))?;
        self.cluster.sh("server1", "brickyard qrls waited")?;
        self.cluster.until("server1", "cat /srv/waited", "status 7")
    }

    fn finish(self) -> Result<()> {
        self.load.finish(&self.cluster)?;
        self.cluster.admin("check --data-too")?.ok()?;
        self.cluster.finish()
    }
}

#[test]
#[ignore = "needs the last release: ./dev test --upgrade"]
fn a_cluster_is_upgraded_taken_back_and_upgraded_under_load() -> Result<()> {
    let mut story = Story::begin()?;
    story.cluster.manage("node1")?;
    layers::create(&story.cluster)?;
    story.roll(true)?;
    ensure!(story.versions()? == (RELEASED_VERSION, Vec::new()), "{:?}", story.versions()?);
    story.cluster.sh("server1", &format!("brickyard {JOB_OF_FORMAT_5}"))?;
    // The last release has to read what this one writes before the finalization.
    layers::write(&story.cluster, layers::BEFORE_FINALIZATION)?;

    story.load.move_to(&story.cluster, "node1")?;
    story.roll(false)?;
    // An old leader does not know the versions of mounts.
    let (version, old) = story.versions()?;
    ensure!(
        version == RELEASED_VERSION && old == ["namespace", "brick", "master", "agent", "node"],
        "{version} {old:?}"
    );
    story.cluster.sh("server1", "brickyard qstat -u '*'")?;
    story.cluster.sh("server1", &format!("brickyard check --join {}", story.cluster.namespaces()))?;

    story.roll(true)?;
    story.each_old_process_blocks_the_finalization()?;
    story.let_an_old_command_wait()?;
    story.cluster.admin("upgrade finalize")?.ok()?;
    ensure!(story.versions()? == (RELEASED_VERSION + 1, Vec::new()), "{:?}", story.versions()?);
    story.old_programs_are_refused()?;
    story.the_old_command_sees_its_job_end()?;

    story.restart("node1", MOUNT)?;
    layers::write(&story.cluster, layers::AFTER_FINALIZATION)?;
    layers::add_a_copy(&story.cluster)?;
    layers::verify(&story.cluster)?;
    story.load.advance()?;
    story.load.take_longest_step();
    for _ in 0..3 {
        story.restart(&story.cluster.leader()?, NAMESPACE)?;
    }
    figure::timed("longest stall in three restarts of the leader", story.load.take_longest_step())?;
    story.finish()
}

#[test]
#[ignore = "needs the last release: ./dev test --upgrade"]
fn upgrade_run_takes_over_from_the_daemons_of_the_last_release() -> Result<()> {
    let mut story = Story::begin()?;
    ["server1", "server2", "node1"].iter().try_for_each(|machine| story.cluster.manage(machine))?;
    let (done, _) = story.cluster.upgrade("--finalize")?;
    let done = done.exited_with(&[1])?;
    let (told, error) = (done.text(), done.error_text());
    eprintln!("{told}\n{error}");
    ensure!(
        told.matches("the mount has handed over").count() == 3 && error.contains("the cluster version stays"),
        "{told}\n{error}"
    );
    let left: Vec<_> = told.lines().filter(|line| line.starts_with("not reached: ")).collect();
    let expected = ["namespace server", "on server3", "mount /mnt/brickyard on node2", "agent on node2"];
    ensure!(
        left.len() == expected.len() && left.iter().zip(expected).all(|(line, name)| line.contains(name)),
        "{told}"
    );
    story.load.advance()?;

    for (machine, units) in [("server3", &[NAMESPACE, BRICK][..]), ("node2", &[MOUNT, AGENT])] {
        story.cluster.install(machine, &story.new)?;
        units.iter().try_for_each(|unit| story.restart(machine, unit))?;
    }
    let (done, asked) = story.cluster.upgrade("--finalize")?;
    ensure!(done.success()?.text().contains("has risen") && asked.is_empty(), "{asked:?}");
    story.load.advance()?;
    story.finish()
}
