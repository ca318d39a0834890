//! Machines that run masters, agents and services, on a cluster whose storage stays healthy.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::expected::{EVICTION, FAILOVER, OUTAGE};
use crate::hosts::Process;
use crate::machine::Machine;
use crate::run::{Done, Run};
use crate::{HostCluster, Shape, wait};

/// The control directory on every machine.
pub const ROOT: &str = "/mnt/brickyard/.cluster";
/// A directory on the mount that every user may write to.
pub const WORK: &str = "/mnt/brickyard/work";
/// The default alerts directory.
pub const ALERTS: &str = "/var/lib/brickyard/alerts";
/// The deadline of every wait.
pub const LIMIT: Duration = Duration::from_secs(90);
/// Timeouts that keep tests short.
pub const SHORT_TIMEOUTS: &str = "lock_timeout = '2s'\nhost_timeout = '5s'\nlost_after = '10s'\n";

/// A script that prints `no jobs` once the queue is empty and the accounting file is complete.
///
/// A job leaves `qstat` when the master journals its end, and the master appends the job's line after that. `qacct` also
/// reads the journal, so it knows how many lines are due.
#[must_use]
pub fn drained() -> String {
    format!(
        "jobs=$(brickyard qstat -u '*'); [ -z \"$jobs\" ] || {{ echo \"$jobs\"; exit; }}
         due=$(brickyard qacct -j | grep ^jobnumber | wc -l)
         lines=$(zcat -f {ROOT}/accounting* | grep -v '^#' | wc -l)
         [ $lines -ge $due ] && echo no jobs || echo $lines of $due accounting lines"
    )
}

/// A machine with a mount. Its master and its agent run once they are started.
#[derive(Debug)]
pub struct Node {
    /// Dropped first, which kills all its processes at once. One that waits for a stopped mount would never end.
    pub machine: Machine,
    /// The mount, in the foreground.
    pub mount: Process,
    /// The master.
    pub master: Process,
    /// The agent, with four slots.
    pub agent: Process,
}

impl Node {
    /// Its host name.
    pub fn name(&self) -> &str {
        self.machine.name()
    }

    /// A shell script that starts in [`WORK`].
    pub fn script(&self, script: &str) -> Run {
        self.machine.run("bash").args(["-ec", &format!("cd {WORK}\n{script}")]).limit(LIMIT)
    }

    /// The output of a script that has to succeed.
    pub fn sh(&self, script: &str) -> Result<String> {
        Ok(self.script(script).ok()?.text())
    }

    /// The error message of a script that has to exit with 1.
    pub fn refusal(&self, script: &str) -> Result<String> {
        self.script(script).run()?.exited_with(&[1]).map(|done: Done| done.error_text())
    }

    /// Waits until the output of a script contains `text`, and returns that output.
    pub fn until(&self, script: &str, text: &str) -> Result<String> {
        let mut last = String::new();
        let found = wait::until_true(&format!("`{script}` prints {text:?}"), LIMIT, || {
            last = self.script(script).run()?.text();
            Ok(last.contains(text))
        });
        found.with_context(|| format!("it printed: {last}")).map(|()| last)
    }

    /// Writes a file on this machine.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        std::fs::write(self.machine.path(path), text).with_context(|| format!("cannot write {path}"))
    }

    /// Replaces a mount whose process has ended.
    pub fn remount(&mut self) -> Result<()> {
        self.machine.shell("umount -l /mnt/brickyard")?;
        self.mount.start().map(drop)
    }

    /// Kills every process on it, as a crash does.
    pub fn crash(&mut self) -> Result<()> {
        // Stopped first, so that none of them sees another one die.
        self.machine.signal_all(Signal::STOP, &[]);
        self.machine.signal_all(Signal::KILL, &[]);
        let started =
            [&mut self.mount, &mut self.master, &mut self.agent].into_iter().filter(|process| process.runs());
        started.map(Process::wait_end).try_for_each(|end| end.map(drop))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The test runner shows this only if the test has failed.
        for process in [&self.mount, &self.master, &self.agent] {
            eprintln!(
                "-- log of {}, last lines:\n{}",
                process.name().chars().take(14).collect::<String>(),
                process.log().tail(40)
            );
        }
    }
}

/// The machines `node0`, `node1` and so on, and their storage.
#[derive(Debug)]
pub struct Fleet {
    /// The machines.
    pub nodes: Vec<Node>,
    /// A namespace server and two bricks, each on a host of its own.
    pub storage: HostCluster,
}

/// One line of the accounting file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// The job's number.
    pub job: u64,
    /// Where it ran.
    pub host: String,
    /// Whether it ran to its end and exited with 0.
    pub succeeded: bool,
    /// Whether nobody knows how it ended.
    pub lost: bool,
    /// How long it ran.
    pub seconds: u64,
}

impl Fleet {
    /// The shape of the storage.
    pub const SHAPE: Shape = Shape { bricks: 2, replicas: 2 };

    /// One machine for each of the mount classes.
    pub fn start(classes: &[&str]) -> Result<Fleet> {
        Fleet::on(HostCluster::prepare_with_bricks(Fleet::SHAPE)?, classes)
    }

    /// The same on storage that the test has made.
    pub fn on(mut storage: HostCluster, classes: &[&str]) -> Result<Fleet> {
        let mut nodes = Vec::new();
        for (number, class) in classes.iter().enumerate() {
            let name = format!("node{number}");
            let machine = Machine::new(&name, &storage.new_host()?, &storage.workshop().dir(&name)?)?;
            let (source, token) = (storage.namespaces(), storage.token("client", &[])?);
            let mut mount = machine
                .process(&format!("mount {source}:/ /mnt/brickyard -f -o class={class},token={token}"));
            mount.start()?;
            let master = machine.process(&format!("master --root {ROOT}"));
            let agent =
                machine.process(&format!("agent --root {ROOT} --spool /srv/brickyard/spool --slots 4"));
            nodes.push(Node { machine, mount, master, agent });
        }
        nodes[0].machine.shell(&format!("mkdir -m 1777 {WORK}"))?;
        Ok(Fleet { nodes, storage })
    }

    /// Starts masters and waits until the first of them is active. `settings` becomes `failover.toml`.
    pub fn start_masters(&mut self, nodes: &[usize], settings: &str) -> Result<()> {
        self.nodes[0].sh(&format!("mkdir -p {ROOT}/config"))?;
        self.nodes[0].write(&format!("{ROOT}/config/failover.toml"), settings)?;
        for node in nodes {
            let node = &mut self.nodes[*node];
            node.master.spawn()?;
            node.until("brickyard master status --json", "\"term\"")?;
            node.until("brickyard master status", node.name())?;
        }
        Ok(())
    }

    /// Starts agents and waits for their first heartbeats.
    pub fn start_agents(&mut self, nodes: &[usize]) -> Result<()> {
        for node in nodes {
            let node = &mut self.nodes[*node];
            node.agent.spawn()?;
            node.until(&format!("ls {ROOT}/status"), node.name())?;
        }
        Ok(())
    }

    /// Starts a dashboard on a machine's port 7080, with these rules for its alerts.
    pub fn start_dashboard(&self, node: usize, rules: &str) -> Result<Process> {
        let node = &self.nodes[node];
        node.sh(&format!("mkdir -p {ALERTS}"))?;
        // The test's disk may be nearly full.
        let roomy = "[space]\nwarning = 0\ncritical = 0\n[[metric]]\nname = 'disk_used'\nabove = 100\n[[metric]]\nname = 'temperature'\nabove = 200";
        node.write(&format!("{ALERTS}/alerts.toml"), &format!("{rules}\n{roomy}"))?;
        let mut dashboard =
            node.machine.process(&format!("dashboard --root {ROOT} {} --alerts {ALERTS}", self.credential()));
        dashboard.start().map(|_| dashboard)
    }

    /// The options by which a command on any machine reaches the namespace.
    pub fn credential(&self) -> String {
        format!("--cred {} --join {}", self.storage.admin_credential().display(), self.storage.namespaces())
    }

    /// Accepts that the cluster does not survive the loss of every machine.
    pub fn accept_its_size(&self) -> Result<()> {
        self.storage.admin(&["accept", "no_redundancy"])?.ok().map(drop)
    }

    /// A path on the local disk that is the same on all machines.
    pub fn local(&self, name: &str) -> String {
        self.storage.workshop().path().join(name).display().to_string()
    }

    /// The accounting file, as a machine reads it.
    pub fn accounts(&self, node: usize) -> Result<Vec<Account>> {
        let parse = |line: &str| -> Result<Account> {
            let fields: Vec<&str> = line.split(':').collect();
            ensure!(fields.len() > 13, "a damaged accounting line: {line}");
            let (job, host, seconds) = (fields[5].parse()?, fields[1].to_owned(), fields[13].parse()?);
            Ok(Account {
                job,
                host,
                succeeded: fields[11..13] == ["0", "0"],
                lost: fields[12] == "255",
                seconds,
            })
        };
        let text = std::fs::read_to_string(self.nodes[node].machine.path(&format!("{ROOT}/accounting")))?;
        text.lines().filter(|line| !line.starts_with('#')).map(parse).collect()
    }

    /// Waits until the queue is empty and the accounting file is complete.
    pub fn drain(&self, node: usize) -> Result<()> {
        self.nodes[node].until(&drained(), "no jobs").map(drop)
    }

    /// Stops everything in order. All logs may have the lines of a failover, and those that `storage` allows.
    pub fn finish(mut self) -> Result<()> {
        self.storage.allow_logs(&[OUTAGE, EVICTION, FAILOVER]);
        for node in &mut self.nodes {
            for process in [&mut node.agent, &mut node.master] {
                if process.runs() {
                    process.stop()?;
                }
            }
            node.mount.signal(Signal::TERM)?;
            let code = node.mount.ended_with()?;
            // 32: after a lost session, the mount had unsynced data that it could not write.
            ensure!([0, 32].contains(&code), "the mount has ended with {code}");
            for process in [&node.agent, &node.master, &node.mount] {
                let faults = process.log().faults(&self.storage.allowed);
                ensure!(faults.is_empty(), "{}: unannounced lines:\n{}", process.name(), faults.join("\n"));
            }
        }
        self.nodes.clear();
        self.storage.finish()
    }
}
