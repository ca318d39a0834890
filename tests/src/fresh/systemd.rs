//! Plays the systemd of one host: its enabled units, its boot, and the cluster's mount.

use std::collections::BTreeSet;
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow, bail};
use rustix::process::Signal;

use super::LIMIT;
use crate::machine::Machine;
use crate::run::Done;

/// The units that start after the cluster's mount, whether that has succeeded or not.
const AFTER_MOUNT: [&str; 3] = ["brickyard-master", "brickyard-node", "brickyard-agent"];

#[derive(Debug, Default)]
pub struct Systemd {
    enabled: BTreeSet<String>,
    /// The `mount` of the cluster, while it runs.
    mounting: Option<JoinHandle<Result<Done>>>,
    is_booting: bool,
}

fn is_mounted(machine: &Machine, dir: &str) -> Result<bool> {
    Ok(machine.run("grep").args(["-qF", &format!(" {dir} "), "/proc/self/mounts"]).run()?.status.success())
}

impl Systemd {
    /// That of a copy of this host's system disk.
    pub fn with_same_units(&self) -> Systemd {
        Systemd { enabled: self.enabled.clone(), ..Systemd::default() }
    }

    /// Mounts the disks, and starts the enabled units. [`Systemd::tick`] completes the boot.
    pub fn boot(&mut self, machine: &mut Machine) -> Result<()> {
        machine.shell("mount -a -t nobrickyard")?;
        let mut early = self.enabled.iter().filter(|unit| !AFTER_MOUNT.contains(&unit.as_str()));
        early.try_for_each(|unit| machine.begin_service(unit))?;
        self.begin_mount(machine, &["-a", "-t", "brickyard"]);
        self.is_booting = true;
        Ok(())
    }

    fn begin_mount(&mut self, machine: &Machine, args: &[&str]) {
        let mount = machine.run("mount").args(args).limit(LIMIT);
        self.mounting = Some(std::thread::spawn(|| mount.run()));
    }

    /// Starts the units that have waited for the mount.
    pub fn tick(&mut self, machine: &mut Machine) -> Result<()> {
        if self.is_booting && self.mounting.as_ref().is_none_or(JoinHandle::is_finished) {
            self.is_booting = false;
            self.mounting = None;
            for unit in AFTER_MOUNT.into_iter().filter(|unit| self.enabled.contains(*unit)) {
                if !machine.services().contains_key(unit) {
                    machine.begin_service(unit)?;
                }
            }
        }
        Ok(())
    }

    /// Does a call of `systemctl`, and returns whether it has ended. It is repeated until then.
    pub fn call(&mut self, machine: &mut Machine, line: &str) -> Result<bool> {
        let (options, words): (Vec<&str>, Vec<&str>) =
            line.split_whitespace().partition(|word| word.starts_with("--"));
        let (verb, units) = words.split_first().context("no command")?;
        let signal = if options.contains(&"--signal=STOP") { Signal::STOP } else { Signal::KILL };
        for unit in units.iter().map(|unit| unit.trim_end_matches(".service")) {
            let has_ended = match unit.starts_with('/') {
                true if *verb == "kill" => {
                    machine.signal_mounts(signal);
                    true
                }
                false if *verb == "kill" => {
                    machine.signal_units(unit.trim_end_matches('*'), signal).map(|()| true)?
                }
                true => self.on_mount(machine, verb, unit)?,
                false => self.on_service(machine, verb, unit)?,
            };
            if !has_ended {
                return Ok(options.contains(&"--no-block"));
            }
        }
        Ok(true)
    }

    fn on_service(&mut self, machine: &mut Machine, verb: &str, unit: &str) -> Result<bool> {
        match verb {
            "enable" => self.enabled.insert(unit.to_owned()),
            "disable" => self.enabled.remove(unit),
            _ => false,
        };
        match (verb, machine.services().contains_key(unit)) {
            ("is-enabled", _) if !self.enabled.contains(unit) => bail!("disabled"),
            ("is-active", false) => bail!("inactive"),
            // One that has failed waits for its restart.
            ("is-active", true) if !machine.is_ready(unit).unwrap_or(false) => bail!("activating"),
            ("enable" | "start", false) => return machine.begin_service(unit).map(|()| false),
            ("enable" | "start", true) => return machine.is_ready(unit),
            ("is-enabled" | "is-active" | "reset-failed", _)
            | ("disable" | "stop" | "try-restart", false) => {}
            ("restart", false) => drop(machine.shell(&format!("systemctl start {unit}"))?),
            ("try-restart", true) => drop(machine.shell(&format!("systemctl restart {unit}"))?),
            _ => drop(machine.shell(&format!("systemctl {verb} {unit}"))?),
        }
        Ok(true)
    }

    fn on_mount(&mut self, machine: &mut Machine, verb: &str, dir: &str) -> Result<bool> {
        if verb == "stop" {
            if is_mounted(machine, dir)? {
                machine.shell(&format!("umount {dir}"))?;
            } else if self.mounting.take().is_some() {
                machine.signal_mounts(Signal::KILL);
            }
            return Ok(true);
        }
        match self.mounting.take_if(|mount| mount.is_finished()) {
            Some(mount) => mount.join().map_err(|_| anyhow!("a panic"))??.success().map(|_| true),
            None if self.mounting.is_some() => Ok(false),
            None if is_mounted(machine, dir)? => Ok(true),
            None => {
                self.begin_mount(machine, &[dir]);
                Ok(false)
            }
        }
    }
}
