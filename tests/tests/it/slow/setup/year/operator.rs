//! An administrator who reads `brickyard status`, knows what has happened to the hardware, and does only what is printed.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::test_dir::sized;
use serde_json::Value;

use super::site::{MACHINES, Site};
use super::trouble::{Step, Trouble};

const NAMED_WITHIN: Duration = Duration::from_secs(60);
/// The blocks of a damaged file can outlast its deletion by two minutes.
const MEND_WITHIN: Duration = Duration::from_secs(360);
/// What the loss of any part can cause: repairs, a master's failover, and daemons that lose their locks.
const CONSEQUENCES: [&str; 4] = ["not_running", "replicas_missing", "no_redundancy", "master_down"];
/// A stand-in that prints the host, the input and the command of each call, each with a NUL after it.
const SSH: &str = r#"ssh() { printf '%s\0' "${1#root@}" "$(cat)" "${*:2}"; }"#;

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
        let limit = NAMED_WITHIN * sized(3, 1)?;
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
        if self.trouble.stops_work {
            return Ok(());
        }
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

    /// Runs a remedy's command, and returns its output. `HOST` is the event's.
    fn run(&mut self, remedy: &Value, exit_codes: &[i32]) -> Result<String> {
        let command = text(remedy, "command")
            .replace("DEVICE", "/dev/sdb")
            .replace("HOST", self.site.name_of(self.victim));
        let host = remedy["host"].as_str();
        let machine =
            host.map_or(Some(self.desk), |host| self.site.machine_of(host)).context("the host is unknown")?;
        eprintln!("{:4} s  {} {machine}# {command}", self.since.elapsed().as_secs(), text(remedy, "advice"));
        let printed =
            self.site.hosts.run(machine, &format!("{SSH}\n{command}"))?.exited_with(exit_codes)?.text();
        for [host, input, there] in printed.split('\0').collect::<Vec<_>>().as_chunks().0 {
            let machine = self.site.machine_of(host).context("the host is unknown")?;
            self.site.hosts.sh(machine, &format!("echo {input} | {there}"))?;
        }
        Ok(printed)
    }

    /// Follows a step if its remedy is printed, and returns whether it was.
    fn follow(&mut self, step: Step) -> Result<bool> {
        let applies = |remedy: &&Value| {
            let is_of_victim =
                remedy["host"].as_str().is_none_or(|host| self.site.machine_of(host) == Some(self.victim));
            (is_of_victim || self.trouble.is_everywhere) && text(remedy, "advice").contains(step.advice)
        };
        let findings =
            list(&self.status, "findings").filter(|finding| text(finding, "kind").starts_with(step.kind));
        let Some(remedy) = findings.flat_map(|finding| list(finding, "remedies")).find(applies).cloned()
        else {
            return Ok(false);
        };
        (step.before)(self.site, self.victim)?;
        let printed = self.run(&remedy, step.exit_codes)?;
        (step.after)(self.site, self.victim, &printed)?;
        Ok(true)
    }

    /// Follows the remedies that apply, in their order, and waits until the cluster is healthy.
    pub fn mend(&mut self) -> Result<()> {
        let began = Instant::now();
        let mut steps = VecDeque::from(std::mem::take(&mut self.trouble.steps));
        while began.elapsed() < MEND_WITHIN {
            self.look()?;
            let is_healthy =
                self.status["verdict"] == "healthy" && list(&self.status, "not_checked").next().is_none();
            if is_healthy && steps.is_empty() {
                return Ok(());
            }
            if let Some(step) = steps.front().copied().or(self.trouble.repeated)
                && self.follow(step)?
            {
                steps.pop_front();
            }
        }
        let text = self.site.hosts.run(self.desk, "brickyard status")?.text();
        match steps.front() {
            Some(step) => bail!("no remedy of {:?} says {:?}:\n{text}", step.kind, step.advice),
            None => bail!("the remedies have not led to a healthy cluster:\n{text}"),
        }
    }
}
