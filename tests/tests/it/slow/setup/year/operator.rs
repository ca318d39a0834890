//! An administrator who reads `brickyard status`, knows what has happened to the hardware, and does only what is printed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::test_dir::sized;
use serde_json::Value;

use super::events::Trouble;
use super::site::{MACHINES, Site};

const MEND_WITHIN: Duration = Duration::from_secs(240);
/// What the loss of any part can cause: repairs, a master's failover, and daemons that lose their locks.
const CONSEQUENCES: [&str; 4] = ["not_running", "replicas_missing", "no_redundancy", "master_down"];

pub struct Operator<'a> {
    site: &'a mut Site,
    /// The server at which they sit.
    desk: &'static str,
    victim: &'static str,
    trouble: Trouble,
    /// The machines that a finding may name.
    harmed: BTreeSet<&'static str>,
    /// The kinds that a finding may have.
    kinds: BTreeSet<&'static str>,
    status: Value,
    since: Instant,
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

fn list<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value[key].as_array().into_iter().flatten()
}

impl<'a> Operator<'a> {
    pub fn new(
        site: &'a mut Site,
        desk: &'static str,
        victim: &'static str,
        trouble: Trouble,
    ) -> Operator<'a> {
        let harmed = if trouble.is_everywhere { MACHINES.into() } else { [victim].into() };
        let kinds = trouble.named.iter().chain(&trouble.possible).chain(&CONSEQUENCES).copied().collect();
        Operator { site, desk, victim, trouble, harmed, kinds, status: Value::Null, since: Instant::now() }
    }

    /// Reads the status, which fails during an election. No finding may be about a part that works.
    fn look(&mut self) -> Result<()> {
        let printed = self.site.hosts.run(self.desk, "sleep 1; brickyard status --json")?;
        let status =
            if printed.stdout.is_empty() { Value::Null } else { serde_json::from_slice(&printed.stdout)? };
        let before = BTreeSet::from_iter(list(&self.status, "findings").map(|finding| text(finding, "id")));
        for finding in list(&status, "findings") {
            let (kind, message) = (text(finding, "kind"), text(finding, "message"));
            if !before.contains(text(finding, "id")) {
                eprintln!("{:4} s  {kind}: {message}", self.since.elapsed().as_secs());
            }
            let mut blamed =
                message.split([' ', ',', ':', '(', ')', '@']).filter_map(|word| self.site.machine_of(word));
            let is_true = self.kinds.contains(kind)
                && (kind == "no_redundancy" || blamed.all(|machine| self.harmed.contains(machine)));
            // A mount waits during an election, and for the locks of a dead host.
            let is_stall = kind == "mount_down" && message.contains("gives no answer");
            ensure!(is_true || is_stall, "a part that works is called broken: {finding:#}");
        }
        self.status = status;
        Ok(())
    }

    /// Waits until the verdict has named all that has failed.
    pub fn notice(&mut self) -> Result<()> {
        let mut missing = BTreeSet::from_iter(self.trouble.named.iter().copied());
        // Only the soak tier has the machine to itself.
        let limit = self.trouble.named_within * sized(3, 1)?;
        loop {
            let is_late = self.since.elapsed() > limit;
            self.look()?;
            missing
                .retain(|kind| !list(&self.status, "findings").any(|finding| text(finding, "kind") == *kind));
            if missing.is_empty() {
                return Ok(());
            }
            ensure!(!is_late, "{missing:?} is not named in time: {:#}", self.status["findings"]);
        }
    }

    /// Checks that work goes on, and switches a further machine off if the verdict allows that.
    pub fn test_what_survives(&mut self) -> Result<()> {
        self.site.work.goes_on(&mut self.site.hosts, self.desk)?;
        self.look()?;
        if self.status["survives"]["hosts"].as_u64().unwrap_or(0) == 0 || self.site.rng.chance(50) {
            return Ok(());
        }
        let taken = self.site.pick(&MACHINES, &[self.desk, self.victim])?;
        eprintln!("the cluster survives the loss of a machine, so {taken} loses its power");
        self.harmed.insert(taken);
        self.kinds.extend(Trouble::of_silent_host(taken));
        let Site { hosts, work, .. } = self.site;
        hosts.crash(taken)?;
        work.goes_on(hosts, self.desk)?;
        work.verify(hosts, self.desk)?;
        hosts.boot(taken)
    }

    /// Runs a remedy's command. `A | ssh root@HOST B` runs on two machines, and `HOST` is the event's.
    fn run(&mut self, remedy: &Value) -> Result<String> {
        let command = text(remedy, "command")
            .replace("DEVICE", "/dev/sdb")
            .replace("HOST", self.site.name_of(self.victim));
        let host = remedy["host"].as_str();
        let machine =
            host.map_or(Some(self.desk), |host| self.site.machine_of(host)).context("the host is unknown")?;
        eprintln!("{:4} s  {} {machine}# {command}", self.since.elapsed().as_secs(), text(remedy, "advice"));
        let Some((here, (host, there))) =
            command.split_once(" | ssh root@").and_then(|(here, rest)| Some((here, rest.split_once(' ')?)))
        else {
            return self.site.hosts.sh(machine, &command);
        };
        let input = self.site.hosts.sh(machine, here)?;
        self.site.hosts.sh(
            self.site.machine_of(host).context("the host is unknown")?,
            &format!("echo {input} | {there}"),
        )
    }

    /// Follows the remedies that apply, in their order, and waits until the cluster is healthy.
    pub fn mend(&mut self) -> Result<()> {
        let began = Instant::now();
        let mut steps = std::mem::take(&mut self.trouble.steps).into_iter().peekable();
        while began.elapsed() < MEND_WITHIN {
            self.look()?;
            let is_healthy =
                self.status["verdict"] == "healthy" && list(&self.status, "not_checked").next().is_none();
            let Some(step) = steps.peek() else {
                if is_healthy {
                    return Ok(());
                }
                continue;
            };
            let is_of_victim = |remedy: &&Value| {
                remedy["host"].as_str().is_none_or(|host| self.site.machine_of(host) == Some(self.victim))
            };
            let findings =
                list(&self.status, "findings").filter(|finding| text(finding, "kind").starts_with(step.kind));
            let remedies = findings.flat_map(|finding| list(finding, "remedies"));
            let found = remedies
                .filter(is_of_victim)
                .find(|remedy| text(remedy, "advice").contains(step.advice))
                .cloned();
            if let Some(remedy) = found {
                (step.before)(self.site, self.victim)?;
                let printed = self.run(&remedy)?;
                (step.after)(self.site, self.victim, &printed)?;
                steps.next();
            }
        }
        let text = self.site.hosts.run(self.desk, "brickyard status")?.text();
        match steps.next() {
            Some(step) => bail!("no remedy says {:?}:\n{text}", step.advice),
            None => bail!("the remedies have not led to a healthy cluster:\n{text}"),
        }
    }
}
