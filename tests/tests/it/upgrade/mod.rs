//! Upgrades from the last release, whose program `BRICKYARD_RELEASED_BIN` names. `./dev test --upgrade` runs them.

mod load;
mod pools;
mod vms;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::figure;
use brickyard_tests::fleet::ROOT;
use brickyard_tests::managed::{AGENT, BRICK, DAEMON, MASTER, MOUNT, Managed, NAMESPACE};
use load::Load;

/// The last release, and the cluster version that it creates.
const RELEASE: (&str, u64) = ("0.2.0", 3);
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
            self.remount(machine)?;
        } else {
            self.cluster.systemctl(machine, "restart", unit)?;
        }
        self.cluster.await_health()?;
        self.load.advance()
    }

    /// Unmounts once the machine's jobs have ended, as the manual says.
    fn remount(&mut self, machine: &str) -> Result<()> {
        if self.load.machine == machine {
            self.load.move_to(&self.cluster, if machine == "node1" { "node2" } else { "node1" })?;
        }
        let cluster = &mut self.cluster;
        let mut units = vec![AGENT, MASTER, DAEMON];
        units.retain(|unit| cluster.running(unit).iter().any(|running| running == machine));
        let has_agent = units.contains(&AGENT);
        if has_agent {
            cluster.sh("server1", &format!("brickyard qmod -d '*@{machine}'"))?;
            // The master has obeyed once the command's file is gone.
            cluster.until(
                "server1",
                &format!("ls {ROOT}/jobs/incoming | grep -q ^cmd || echo obeyed"),
                "obeyed",
            )?;
            cluster.until(
                "server1",
                &format!("jobs=$(brickyard qstat -u '*'); [[ $jobs = *@{machine}* ]] || echo idle"),
                "idle",
            )?;
        }
        units.iter().try_for_each(|unit| cluster.systemctl(machine, "stop", unit))?;
        cluster.systemctl(machine, "restart", MOUNT)?;
        units.iter().try_for_each(|unit| cluster.systemctl(machine, "start", unit))?;
        if has_agent {
            cluster.sh("server1", &format!("brickyard qmod -e '*@{machine}'"))?;
        }
        Ok(())
    }

    /// Replaces every process by the other release, one at a time.
    fn roll(&mut self, is_upgrade: bool) -> Result<()> {
        self.cluster.install_everywhere(if is_upgrade { &self.new } else { &self.old })?;
        let (leader, mut followers) = (self.cluster.leader()?, self.cluster.running(NAMESPACE));
        followers.retain(|machine| *machine != leader);
        self.load.take_longest_step();
        followers.iter().try_for_each(|machine| self.restart(machine, NAMESPACE))?;
        // A leader of 0.2.0 does not transfer its leadership when it stops.
        if is_upgrade {
            self.cluster
                .admin(&format!("namespace lead {}:7000", self.cluster.address(&followers[0])?))?
                .ok()?;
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
        MOUNTS.iter().try_for_each(|machine| self.restart(machine, MOUNT))
    }

    /// The cluster version, and the kinds of the processes that run the last release.
    fn versions(&self) -> Result<(u64, Vec<String>)> {
        let status = self.cluster.ask("upgrade status")?;
        let old = status["processes"]
            .as_array()
            .context("no processes")?
            .iter()
            .filter(|process| process["release"] == RELEASE.0);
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
                |clause: &str| clause.contains(name) && clause.contains(&format!("runs {}", RELEASE.0));
            ensure!(error.split("; ").any(is_named) && self.versions()?.0 == RELEASE.1, "{unit}: {error}");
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
        self.cluster.until("server1", &format!("ls {ROOT}/master"), "require-proofs")?;
        ensure!(self.refusal("server1", &load::submit(&old))?.contains("first-id"));
        Ok(())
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
    pools::write_large_files(&story.cluster)?;
    pools::are_refused(&story.cluster)?;
    story.roll(true)?;
    pools::are_refused(&story.cluster)?;
    ensure!(story.versions()? == (RELEASE.1, Vec::new()), "{:?}", story.versions()?);
    let gated = [
        "echo true | brickyard qsub -l h_locks=9 -h -w v",
        "brickyard qconf -mattr queue h_descriptors 4096 all.q",
        "brickyard node set node1 --disk WD-1",
    ];
    for script in gated {
        ensure!(story.refusal("server1", script)?.contains("upgrade finalize"));
    }

    story.roll(false)?;
    // A leader of 0.2.0 does not know the versions of mounts.
    let (version, old) = story.versions()?;
    ensure!(
        version == RELEASE.1 && old == ["namespace", "brick", "master", "agent", "node"],
        "{version} {old:?}"
    );
    story.cluster.sh("server1", &format!("brickyard check --join {}", story.cluster.namespaces()))?;

    story.roll(true)?;
    story.each_old_process_blocks_the_finalization()?;
    story.cluster.admin("upgrade finalize")?.ok()?;
    ensure!(story.versions()? == (RELEASE.1 + 1, Vec::new()), "{:?}", story.versions()?);
    story.old_programs_are_refused()?;
    gated.iter().try_for_each(|script| story.cluster.sh("server1", script).map(drop))?;

    // From now on, neither a mount nor a leader needs any preparation.
    story.cluster.sh(&story.load.machine, &format!("brickyard upgrade mount {MOUNT}"))?;
    pools::convert_old_files(&story.cluster)?;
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
        told.matches(": mounted again").count() == 3 && error.contains("the cluster version stays"),
        "{told}\n{error}"
    );
    let left: Vec<_> = told.lines().filter(|line| line.starts_with("not reached: ")).collect();
    let expected = ["namespace server", "on server3", "mount /mnt/brickyard on node2", "agent on node2"];
    ensure!(
        left.len() == expected.len() && left.iter().zip(expected).all(|(line, name)| line.contains(name)),
        "{told}"
    );
    story.load.advance()?;

    for (machine, units) in [("server3", &[NAMESPACE, BRICK][..]), ("node2", &[MOUNT])] {
        story.cluster.install(machine, &story.new)?;
        units.iter().try_for_each(|unit| story.restart(machine, unit))?;
    }
    let (done, asked) = story.cluster.upgrade("--finalize")?;
    ensure!(done.success()?.text().contains("has risen") && asked.is_empty(), "{asked:?}");
    story.load.advance()?;
    story.finish()
}
