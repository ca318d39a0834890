//! Which hosts are alive, and what becomes of the runs of one that is not.
//!
//! | silent for | effect |
//! |---|---|
//! | half of `host_timeout` | The host gets no new runs. |
//! | `host_timeout` | It is down. The runs that it has not taken wait again. Its rerunnable runs are fenced and queued again, and the others are unknown. |
//! | `lost_after` | The other runs are accounted as lost, once their [leases](ha::failover::Lease) are over (`a_run_is_lost_only_after_its_lease`). |
//!
//! Silence is measured on this master's monotonic clock, from the start of its term. A host gets runs only after this
//! master has seen its heartbeat change, so a new master asks every host for one.
//!
//! An agent below the cluster version would ignore a job's newer settings. Its host gets no new runs, and keeps those that
//! it has (`an_agent_below_the_cluster_version_keeps_its_runs_and_gets_no_more`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::names::plain_name;
use files::watch::{Changes, POLL};
use files::{Error, Result, disk, version};
use ha::hook::Event;
use ha::silence::Silence;
use plan::planner::Host;
use plan::{Exit, Phase, Record, Run};
use queue::message::{DOWN, HostStatus, PING};
use queue::paths::QueuePaths;

use super::{Dir, Master};

/// Hosts asked for a heartbeat in one round, so that the first ones get runs while the last ones are asked.
const PINGS_MAX: usize = 16;

/// What the master knows about the hosts.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    known: BTreeMap<String, Known>,
    /// Those that have a status, as the planner sees them.
    pub planned: BTreeMap<String, Host>,
    /// Hosts that are yet to be asked for a heartbeat.
    to_ping: Vec<String>,
}

#[derive(Debug)]
struct Known {
    status: Option<HostStatus>,
    /// Whether a heartbeat has arrived in this term.
    heard: bool,
    /// The log says that its agent is too old.
    is_reported_old: bool,
    silence: Silence<Option<u64>>,
    /// Since when its directory has had the file [`DOWN`].
    marked_down: Option<Instant>,
}

impl Hosts {
    /// A host's last heartbeat, which may be from before this term.
    pub fn status(&self, host: &str) -> Option<&HostStatus> {
        self.known.get(host)?.status.as_ref()
    }

    /// The sample in a host's last heartbeat.
    pub fn metrics(&self, host: &str) -> Option<&queue::sample::Sample> {
        Some(&self.status(host)?.metrics)
    }

    /// Whether a host's agent has asked for jobs in this term.
    pub fn is_accepting(&self, host: &str) -> bool {
        let known = self.known.get(host).filter(|known| known.heard);
        known.and_then(|known| known.status.as_ref()).is_some_and(|status| status.accepting)
    }

    /// How long a host had been without a heartbeat at the last poll.
    pub fn silence(&self, host: &str) -> Duration {
        self.known.get(host).map_or(Duration::ZERO, |known| known.silence.so_far())
    }
}

impl Known {
    fn new(status: Option<HostStatus>) -> Known {
        Known { status, heard: false, is_reported_old: false, silence: Silence::new(POLL), marked_down: None }
    }

    fn silent_for(&mut self, now: Instant) -> Duration {
        self.silence.observe(self.status.as_ref().map(|status| status.beat), now)
    }
}

impl Master {
    /// A damaged status counts as none: it is not synced, and the agent replaces it soon.
    fn status_of(&self, host: &str) -> Result<Option<HostStatus>> {
        match queue::heartbeat::read(&self.layout, host) {
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                tracing::debug!(%error, host, "no status");
                Ok(None)
            }
            other => other,
        }
    }

    /// Learns of the hosts at the start of a term.
    pub(super) fn meet_hosts(&mut self) -> Result<()> {
        let mut names = disk::names(&self.layout.status())?;
        names.extend(
            self.queue
                .all_runs()
                .flat_map(|(_, _, run)| run.hosts())
                .map(str::to_owned)
                .chain(self.queue.down.iter().cloned()),
        );
        for name in names.into_iter().filter(|name| plain_name(name)) {
            if !self.hosts.known.contains_key(&name) {
                self.hosts.known.insert(name.clone(), Known::new(self.status_of(&name)?));
                self.hosts.to_ping.push(name);
            }
        }
        Ok(())
    }

    /// Applies a new cluster version to the hosts.
    pub(super) fn exclude_old_agents(&mut self) {
        for name in self.hosts.planned.keys().cloned().collect::<Vec<_>>() {
            self.set_availability(&name, Instant::now());
        }
    }

    /// Whether a host that is not down has sent no heartbeat in this term yet.
    pub(super) fn awaits_heartbeats(&self) -> bool {
        self.hosts.known.iter().any(|(name, known)| !known.heard && !self.queue.down.contains(name))
    }

    /// Asks some hosts for a heartbeat. True when more are left.
    pub(super) fn ping_hosts(&mut self) -> Result<bool> {
        for host in self.hosts.to_ping.split_off(self.hosts.to_ping.len().saturating_sub(PINGS_MAX)) {
            disk::optional(self.disk.publish_unsynced(&self.layout.assign(&host), PING, b"", 0o644))?;
        }
        Ok(!self.hosts.to_ping.is_empty())
    }

    /// Reads the statuses that have changed.
    pub(super) fn read_statuses(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let names = changes.names_in(&Dir::Status, &self.layout.status())?;
        names.iter().filter(|name| plain_name(name)).try_for_each(|name| self.read_status(name))
    }

    fn read_status(&mut self, name: &str) -> Result<()> {
        let Some(status) = self.status_of(name)? else { return Ok(()) };
        let known = self.hosts.known.entry(name.to_owned()).or_insert_with(|| Known::new(None));
        if known.status.as_ref().is_some_and(|old| old.beat == status.beat) {
            return Ok(());
        }
        (known.status, known.heard) = (Some(status), true);
        if known.marked_down.take().is_some() {
            self.disk.remove(&self.layout.assign(name).join(DOWN))?;
        }
        self.set_availability(name, Instant::now());
        if self.queue.down.contains(name) {
            tracing::info!(host = name, "the host is back");
            self.decide(Record::HostState { host: name.to_owned(), down: false })?;
            let message = format!("The host {name} is back.");
            self.notify(Event { name: "host_up", host: name, from: "", service: "", message: &message });
        }
        Ok(())
    }

    /// Decides whether a host gets new runs, and returns for how long it has been silent.
    fn set_availability(&mut self, name: &str, now: Instant) -> Duration {
        let is_leaving = self.is_leaving(name);
        let Some(known) = self.hosts.known.get_mut(name) else { return Duration::ZERO };
        let silent = known.silent_for(now);
        if let Some(status) = &known.status {
            let is_alive = known.heard && silent < self.failover.now.host_timeout / 2;
            let is_old = status.protocol.unwrap_or(version::UNSTATED) < self.cluster_version;
            if is_old && is_alive && !known.is_reported_old {
                tracing::warn!(
                    host = name,
                    "the host gets no new jobs or VMs, because its agent is older than the cluster version: install \
                     the new program there, and restart the agent"
                );
            }
            known.is_reported_old = is_old && (is_alive || known.is_reported_old);
            let host = status.for_planner(is_alive && !is_leaving && !is_old);
            let gist = |host: &Host| (host.slots, host.up, host.in_use, host.hardware.are_gpus_unknown);
            if self.hosts.planned.get(name).map(gist) != Some(gist(&host)) {
                tracing::info!(host = name, slots = host.slots, up = host.up, in_use = host.in_use, "host");
                self.needs_plan = true;
            }
            self.hosts.planned.insert(name.to_owned(), host);
        }
        silent
    }

    /// Applies the table in the module's description.
    pub(super) fn check_hosts(&mut self, now: Instant) -> Result<()> {
        let timeout = self.failover.now.host_timeout;
        let mut down = BTreeMap::new();
        for name in self.hosts.known.keys().cloned().collect::<Vec<_>>() {
            let mut silent = self.set_availability(&name, now);
            if silent >= timeout && !self.queue.down.contains(&name) {
                // The watch may be the one that is late.
                self.read_status(&name)?;
                silent = self.set_availability(&name, now);
                if silent >= timeout {
                    self.declare_down(&name)?;
                }
            }
            if self.queue.down.contains(&name) {
                down.insert(name, silent);
            }
        }
        self.take_back_offers()?;
        let leased = self.queue.runs().filter(|(_, run)| self.is_guarded && !run.allocation.rerun);
        let hosts = leased.flat_map(|(_, run)| run.hosts()).filter_map(|host| down.get_key_value(host));
        for (host, _) in hosts.collect::<Vec<_>>() {
            self.mark_down(host)?;
        }
        self.give_up_runs(&down, now)
    }

    /// Removes the traces of an elastic node that has been stopped.
    pub(super) fn forget_host(&mut self, host: &str) -> Result<()> {
        if self.queue.down.contains(host) {
            self.decide(Record::HostState { host: host.to_owned(), down: false })?;
            self.commit()?;
        }
        self.hosts.known.remove(host);
        self.hosts.planned.remove(host);
        self.disk.remove(&self.layout.status().join(host))?;
        self.disk.remove_tree(&self.layout.host(host))
    }

    pub(super) fn runs_on(&self, host: &str) -> usize {
        self.queue.all_runs().filter(|(_, _, run)| run.is_on(host)).count()
    }

    fn declare_down(&mut self, host: &str) -> Result<()> {
        let status = self.hosts.known.get(host).and_then(|known| known.status.as_ref());
        let (said_goodbye, runs) = (status.is_some_and(|status| !status.accepting), self.runs_on(host));
        self.decide(Record::HostState { host: host.to_owned(), down: true })?;
        if !(said_goodbye || self.is_leaving(host)) || runs > 0 {
            tracing::warn!(host, runs, "the host is down: it has sent no heartbeat");
            let message = format!("The host {host} is down. It had {runs} running jobs.");
            self.notify(Event { name: "host_down", host, from: "", service: "", message: &message });
        }
        Ok(())
    }

    /// Stops the renewal of the leases on a host. The start of a term removes the file.
    fn mark_down(&mut self, host: &str) -> Result<()> {
        let known = self.hosts.known.get_mut(host).filter(|known| known.marked_down.is_none());
        let Some(known) = known else { return Ok(()) };
        disk::optional(self.disk.publish_unsynced(&self.layout.assign(host), DOWN, b"", 0o644))?;
        known.marked_down = Some(Instant::now());
        Ok(())
    }

    /// Ends the runs that are due on the hosts that are down, each given with its silence.
    fn give_up_runs(&mut self, down: &BTreeMap<String, Duration>, now: Instant) -> Result<()> {
        let failover = &self.failover.now;
        let is_due = |run: &Run, host: &str, silent: Duration| {
            let marked = self.hosts.known.get(host).and_then(|known| known.marked_down);
            let is_fenced = marked.is_none_or(|at| now >= at + failover.lease_is_over_after());
            run.allocation.rerun || (is_fenced && (silent >= failover.lost_after || !run.ended_on.is_empty()))
        };
        let mut due = Vec::new();
        for (key, run) in self.queue.runs() {
            let hosts = run.hosts().filter_map(|host| down.get_key_value(host));
            let started_ms = (run.phase == Phase::Running).then_some(run.since_ms);
            due.extend(
                hosts
                    .filter(|(host, silent)| is_due(run, host, **silent))
                    .map(|(host, _)| (key, host, started_ms)),
            );
        }
        for (key, host, started_ms) in due {
            tracing::warn!(run = %key, host, "the run is lost with its host");
            self.end_run(key, host, Exit::lost(started_ms, now_ms(), format!("its host {host} is down")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;
    use files::sealed;
    use plan::planner::testing::new_job;
    use plan::{JobId, NewJob, Verdict};
    use queue::mailbox::Mailbox;
    use queue::message::HOST;
    use queue::recover;
    use queue::reports::Batch;

    use super::*;
    use crate::testing::cluster;

    fn beat(master: &mut Master, beat: u64) {
        beat_as(master, beat, Some(version::PROGRAM));
    }

    fn status(beat: u64, protocol: Option<u16>) -> HostStatus {
        HostStatus { host: "n".into(), slots: 2, beat, accepting: true, protocol, ..HostStatus::default() }
    }

    fn beat_as(master: &mut Master, beat: u64, protocol: Option<u16>) {
        send(master, &status(beat, protocol));
    }

    fn send(master: &mut Master, status: &HostStatus) {
        let bytes = sealed::seal_json(HOST, status).unwrap();
        Disk::default().publish(&master.layout.status(), "n", &bytes, 0o644).unwrap();
        master.scan().unwrap();
    }

    fn listed(master: &Master) -> Vec<String> {
        Mailbox::read(&master.layout.assign("n")).unwrap().runs.keys().map(ToString::to_string).collect()
    }

    /// Reports that the host has taken the first runs of some jobs.
    fn take(master: &Master, jobs: &[u64]) {
        let taken = jobs.iter().map(|job| format!("{job}.1.1").parse().unwrap()).collect();
        Batch { taken, ..Batch::default() }.send(&Disk::default(), &master.layout.reports(), "n").unwrap();
    }

    #[test]
    fn a_dead_host_keeps_only_the_runs_that_it_has_taken() {
        let (_dir, layout) = cluster();
        std::fs::create_dir_all(layout.assign("n")).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        (1..=2).for_each(|id| master.decide(Record::Submitted(new_job(id, None))).unwrap());
        beat(&mut master, 1);
        // No round reads this report.
        take(&master, &[1]);
        wait(&mut master, &mut Instant::now(), 31);
        assert_eq!(listed(&master), ["1.1.1"]);
        let returned = &master.queue.jobs[&JobId(2)];
        assert!(returned.runs.is_empty() && returned.restarted().next().is_none());
    }

    /// Lets so many seconds pass on the master's clock.
    fn wait(master: &mut Master, now: &mut Instant, seconds: u64) {
        for _ in 0..seconds {
            *now += POLL;
            master.check_hosts(*now).unwrap();
        }
        master.commit().unwrap();
    }

    #[test]
    fn a_silent_host_loses_its_rerunnable_runs_first_and_the_others_later() {
        let (_dir, layout) = cluster();
        std::fs::create_dir_all(layout.assign("n")).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        for (id, rerun) in [(1, true), (2, false)] {
            master.decide(Record::Submitted(NewJob { rerun: Some(rerun), ..new_job(id, None) })).unwrap();
        }
        beat(&mut master, 1);
        take(&master, &[1, 2]);
        let mut now = Instant::now();
        wait(&mut master, &mut now, 20);
        assert_eq!((master.runs_on("n"), master.hosts.planned["n"].up), (2, false));
        wait(&mut master, &mut now, 11);
        let queue = recover::view(&layout).unwrap().queue;
        assert!(queue.down.contains("n") && !queue.jobs[&JobId(1)].waiting.is_empty());
        assert_eq!(listed(&master), ["2.1.1"]);
        wait(&mut master, &mut now, 570);
        assert!(master.queue.finished[0].bad_ends.values().map(|end| &end.verdict).eq([&Verdict::Lost]));
        beat(&mut master, 2);
        assert!(master.queue.down.is_empty());
        assert_eq!(listed(&master), ["1.1.2"]);
    }

    #[test]
    fn a_run_is_lost_only_after_its_lease() {
        let (_dir, layout) = cluster();
        std::fs::create_dir_all(layout.assign("n")).unwrap();
        let mark = layout.assign("n").join(DOWN);
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        master.is_guarded = true;
        master.decide(Record::Submitted(new_job(1, None))).unwrap();
        beat(&mut master, 1);
        take(&master, &[1]);
        wait(&mut master, &mut Instant::now(), 31);
        assert!(mark.exists());
        beat(&mut master, 2);
        assert!(!mark.exists());

        let mut now = Instant::now();
        let lease = master.failover.now.lease_from_now().until - files::clock::uptime();
        wait(&mut master, &mut now, lease.as_secs() + 1);
        assert_eq!((mark.exists(), master.runs_on("n")), (true, 1));
        wait(&mut master, &mut now, 120);
        assert_eq!(master.runs_on("n"), 0);
    }

    #[test]
    fn an_agent_below_the_cluster_version_keeps_its_runs_and_gets_no_more() {
        let (_dir, layout) = cluster();
        version::simulate(layout.root(), version::PREVIOUS).unwrap();
        std::fs::create_dir_all(layout.assign("n")).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        master.decide(Record::Submitted(new_job(1, None))).unwrap();
        beat_as(&mut master, 1, Some(version::PREVIOUS));
        assert_eq!(master.runs_on("n"), 1);

        version::simulate(layout.root(), version::PROGRAM).unwrap();
        master.decide(Record::Submitted(new_job(2, None))).unwrap();
        master.scan().unwrap();
        beat_as(&mut master, 2, Some(version::PREVIOUS));
        assert_eq!(master.runs_on("n"), 1);
        assert!(master.queue.down.is_empty() && master.hosts.known["n"].is_reported_old);

        beat(&mut master, 3);
        assert_eq!(listed(&master), ["1.1.1", "2.1.1"]);
    }

    /// The grants of the runs that are offered to the host.
    fn grants(layout: &files::layout::Layout) -> Vec<queue::grant::Grant> {
        let offered = |entry: queue::mailbox::Entry| match entry.state {
            queue::mailbox::State::Offered(offer) => Some(offer.assignment.grant),
            _ => None,
        };
        Mailbox::read(&layout.assign("n")).unwrap().runs.into_values().filter_map(offered).collect()
    }

    #[test]
    fn a_new_master_offers_the_same_gpus_and_task_numbers() {
        let (_dir, layout) = cluster();
        std::fs::create_dir_all(layout.assign("n")).unwrap();
        crate::testing::configure(&layout, "find_gpus = true\nconfine_gpus = true\n");
        let claim = queue::claims::Claim::new(&layout).unwrap();
        let mut spec = crate::testing::spec(claim.id.0);
        spec.array = plan::TaskRange::new(1, 2, 1);
        spec.slurm = Some(Box::default());
        spec.request.hard.insert("gpu".into(), plan::config::resources::Value::Amount(1));
        claim.fill(&Disk::default(), &layout, &crate::testing::signed(&layout, &spec)).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        let mut status = status(1, Some(version::PROGRAM));
        let gpu = |file: &str| plan::hardware::Gpu { files: vec![file.into()], ..Default::default() };
        status.hardware.gpus = vec![gpu("/dev/a"), gpu("/dev/b")];
        send(&mut master, &status);

        let offered = grants(&layout);
        let first = plan::slurm::TASK_NUMBERS.start;
        assert_eq!(
            Vec::from_iter(offered.iter().map(|grant| grant.task_number)),
            [Some(first), Some(first + 1)]
        );
        assert_eq!(
            Vec::from_iter(offered.iter().map(|grant| grant.denied_devices.concat())),
            ["/dev/b", "/dev/a"]
        );
        master.close().unwrap();
        let master = Master::for_test(&layout, Disk::default()).unwrap();
        assert_eq!(grants(&layout), offered);
        assert_eq!(master.queue.next_task_number, first + 2);
    }

    #[test]
    fn a_new_master_gives_no_runs_to_a_host_before_it_has_heard_it() {
        let (_dir, layout) = cluster();
        std::fs::create_dir_all(layout.assign("n")).unwrap();
        beat(&mut Master::for_test(&layout, Disk::default()).unwrap(), 1);
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        master.decide(Record::Submitted(new_job(1, None))).unwrap();
        master.scan().unwrap();
        assert_eq!(disk::names(&layout.assign("n")).unwrap(), [PING]);
        beat(&mut master, 2);
        assert_eq!(master.runs_on("n"), 1);
    }
}
