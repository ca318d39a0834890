//! The machines of the site, and the course of one event.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result};
use brickyard_tests::fresh::{Fresh, Init};
use brickyard_tests::hardware::Fault;
use brickyard_tests::seed::Rng;

use super::events::Event;
use super::operator::Operator;
use super::users::Work;

/// The servers first. These names stay when a host is renamed.
pub const MACHINES: [&str; 5] = ["server1", "server2", "server3", "node1", "node2"];
pub const SERVERS: usize = 3;

#[derive(Debug)]
pub struct Site {
    pub hosts: Fresh,
    pub work: Work,
    pub rng: Rng,
    /// The data disk of each server.
    pub disks: BTreeMap<&'static str, Fault>,
    /// Each name and address that a machine has had, the current ones last.
    names: BTreeMap<&'static str, Vec<String>>,
    addresses: BTreeMap<&'static str, Vec<String>>,
}

impl Site {
    pub fn new(rng: Rng, init: Init) -> Result<Site> {
        let mut hosts = Fresh::small(SERVERS, MACHINES.len() - SERVERS, init)?;
        let disks =
            MACHINES[..SERVERS].iter().map(|server| Ok((*server, hosts.attach_model_disk(server, "sdb")?)));
        let disks = disks.collect::<Result<_>>()?;
        hosts.install()?;
        Ok(Site {
            work: Work::new(&mut hosts)?,
            hosts,
            rng,
            disks,
            names: MACHINES.map(|machine| (machine, vec![machine.to_owned()])).into(),
            addresses: MACHINES
                .into_iter()
                .zip((1..).map(|number| vec![format!("10.77.0.{number}")]))
                .collect(),
        })
    }

    /// One of `machines` that is not in `except`.
    pub fn pick(&mut self, machines: &[&'static str], except: &[&str]) -> Result<&'static str> {
        let others = Vec::from_iter(machines.iter().copied().filter(|machine| !except.contains(machine)));
        self.rng.pick(&others).copied().context("no machine is left")
    }

    pub fn name_of(&self, machine: &str) -> &str {
        self.names[machine].last().map_or("", String::as_str)
    }

    pub fn address_of(&self, machine: &str) -> &str {
        self.addresses[machine].last().map_or("", String::as_str)
    }

    /// The machine that has or had a name or an address.
    pub fn machine_of(&self, word: &str) -> Option<&'static str> {
        let mut all = self.names.iter().chain(&self.addresses);
        all.find(|(_, known)| known.iter().any(|known| known == word)).map(|(machine, _)| *machine)
    }

    pub fn rename(&mut self, machine: &'static str) -> Result<()> {
        let name = format!("{machine}-{}", self.names[machine].len());
        self.names.entry(machine).or_default().push(name);
        self.set_hostname(machine)
    }

    pub fn renumber(&mut self, machine: &'static str) -> Result<()> {
        let address = format!("10.77.0.{}", 20 + self.addresses.values().flatten().count());
        self.hosts.renumber(machine, &format!("{address}/24"))?;
        self.addresses.entry(machine).or_default().push(address);
        Ok(())
    }

    /// Gives a machine that is off an empty system with its current name.
    pub fn install_system(&mut self, machine: &str) -> Result<()> {
        self.hosts.install_system(machine)?;
        self.set_hostname(machine)
    }

    fn set_hostname(&mut self, machine: &str) -> Result<()> {
        self.hosts
            .sh(machine, &format!("echo {} >/etc/hostname; hostname -F /etc/hostname", self.name_of(machine)))
            .map(drop)
    }

    pub fn swap_disk(&mut self, server: &'static str) -> Result<()> {
        self.disks[server].kill();
        self.disks.insert(server, self.hosts.attach_model_disk(server, "sdb")?);
        Ok(())
    }

    pub fn live_through(&mut self, event: Event) -> Result<()> {
        self.work.resume(&mut self.hosts)?;
        let victim = self.pick(event.candidates(), &[])?;
        let desk = self.pick(&MACHINES[..SERVERS], &[victim])?;
        self.work.goes_on(&mut self.hosts, desk)?;
        eprintln!("== {event:?} on {victim}, seen from {desk}");
        let began = Instant::now();
        let trouble = event.happen(self, victim, desk)?;
        let removal = trouble.removal;
        let mut operator = Operator::new(self, desk, victim, trouble);
        operator.notice()?;
        operator.test_what_survives()?;
        operator.mend()?;
        self.hosts.sh(victim, removal)?;
        for machine in MACHINES {
            self.work
                .goes_on(&mut self.hosts, machine)
                .with_context(|| format!("the verdict is healthy, on {machine}"))?;
        }
        [desk, victim].iter().try_for_each(|machine| self.work.verify(&self.hosts, machine))?;
        eprintln!("== over after {} s", began.elapsed().as_secs());
        Ok(())
    }
}
