//! Hosts that have the package and nothing else, for `brickyard setup` and `brickyard join`.
//!
//! They are `server1` and so on, at 10.77.0.1 and so on. Each has its own `/etc`, `/run` and `/dev`, and an empty
//! `/dev/sdb`. The test plays systemd while a script runs.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use rustix::process::Signal;

use crate::cluster::Workshop;
use crate::machine::Machine;
use crate::managed::{Call, PREPARE};
use crate::netns::World;
use crate::run::{Done, Run};
use crate::wait;

/// The deadline of every wait.
pub const LIMIT: Duration = Duration::from_secs(180);

const OWN_DEVICES: &str = r#"
mount -t tmpfs none /run; mkdir -p /run/systemd/system /run/mount /srv/dev
mount -t tmpfs -o mode=755 none /srv/dev; mkdir -m 1777 /srv/dev/shm
cp -a /dev/{null,zero,full,random,urandom,tty,fuse,fd,stdin,stdout,stderr} $DISK /srv/dev
ln -s $DISK /srv/dev/sdb; mount --move /srv/dev /dev
rmdir /srv/brickyard/disk1 /mnt/brickyard; : >/etc/fstab
brickyard install --commands-only
"#;

/// A loop device.
#[derive(Debug)]
struct Device(String);

impl Drop for Device {
    fn drop(&mut self) {
        if let Err(error) = Run::new("losetup").args(["--detach", &self.0]).ok() {
            eprintln!("{error:#}");
        }
    }
}

/// See the module.
#[derive(Debug)]
pub struct Fresh {
    machines: BTreeMap<String, Machine>,
    _devices: Vec<Device>,
    _world: World,
    _workshop: Workshop,
}

impl Fresh {
    /// Makes `count` hosts.
    pub fn new(count: usize) -> Result<Fresh> {
        let workshop = Workshop::new()?;
        let mut world = World::new()?;
        let mut devices = Vec::new();
        let mut machines = BTreeMap::new();
        for name in (1..=count).map(|number| format!("server{number}")) {
            let dir = workshop.dir(&name)?;
            std::fs::File::create(dir.join("sdb"))?.set_len(512 << 20)?;
            let device =
                Device(Run::new("losetup").args(["--find", "--show"]).arg(dir.join("sdb")).ok()?.text());
            let mut machine = Machine::new(&name, &world.host()?, &dir)?;
            machine.shell(&format!("DISK={}{PREPARE}{OWN_DEVICES}", device.0))?;
            devices.push(device);
            machines.insert(name, machine);
        }
        Ok(Fresh { machines, _devices: devices, _world: world, _workshop: workshop })
    }

    /// The host of a name.
    pub fn machine(&self, name: &str) -> Result<&Machine> {
        self.machines.get(name).with_context(|| format!("there is no host {name}"))
    }

    /// Runs a script in `/srv`, and answers the calls of `systemctl` meanwhile.
    pub fn run(&mut self, name: &str, script: &str) -> Result<Done> {
        self.run_at_once(&[name], script)?.pop().context("no result")
    }

    /// The same on several hosts at once.
    pub fn run_at_once(&mut self, names: &[&str], script: &str) -> Result<Vec<Done>> {
        let mut running = Vec::new();
        for name in names {
            let run =
                self.machine(name)?.run("bash").args(["-ec", &format!("cd /srv\n{script}")]).limit(LIMIT);
            running.push(std::thread::spawn(|| run.run()));
        }
        // Each script has its own deadline.
        while !running.iter().all(std::thread::JoinHandle::is_finished) {
            for machine in self.machines.values_mut() {
                for call in Call::waiting(machine)? {
                    let answer = systemctl(machine, &call.line);
                    call.answer(answer)?;
                }
            }
            std::thread::sleep(Duration::from_millis(3));
        }
        running.into_iter().map(|script| script.join().map_err(|_| anyhow!("a panic"))?).collect()
    }

    /// The output of a script that has to succeed.
    pub fn sh(&mut self, name: &str, script: &str) -> Result<String> {
        Ok(self.run(name, script)?.success()?.text())
    }

    /// The message of a script that has to exit with 1.
    pub fn refusal(&mut self, name: &str, script: &str) -> Result<String> {
        Ok(self.run(name, script)?.exited_with(&[1])?.error_text())
    }

    /// Waits until the output of a script contains `text`.
    pub fn until(&mut self, name: &str, script: &str, text: &str) -> Result<()> {
        let mut last = String::new();
        let found = wait::until_true(&format!("`{script}` prints {text:?} on {name}"), LIMIT, || {
            if !last.is_empty() {
                std::thread::sleep(Duration::from_millis(200));
            }
            last = format!("{}\n", self.run(name, script)?.text());
            Ok(last.contains(text))
        });
        found.with_context(|| format!("it printed: {last}"))
    }

    /// Ends a host as a power failure does.
    pub fn crash(&mut self, name: &str) -> Result<()> {
        // Stopped first, so that no process sees another one die.
        self.machine(name)?.signal_all(Signal::STOP, &[]);
        self.machine(name)?.signal_all(Signal::KILL, &[]);
        self.machines.remove(name);
        Ok(())
    }
}

/// A unit counts as enabled while it runs.
fn systemctl(machine: &mut Machine, line: &str) -> Result<String> {
    let words: Vec<&str> = line.split_whitespace().filter(|word| !word.starts_with("--")).collect();
    let (verb, units) = words.split_first().context("no command")?;
    for unit in units.iter().map(|unit| unit.trim_end_matches(".service")) {
        match (*verb, machine.services().contains_key(unit)) {
            ("start", _) if unit.starts_with('/') => machine.shell(&format!("mount {unit}"))?,
            ("stop", _) if unit.starts_with('/') => machine.shell(&format!("umount {unit}"))?,
            ("reset-failed", _) => continue,
            ("is-active" | "is-enabled", false) => bail!("inactive"),
            ("is-active" | "is-enabled" | "enable" | "start", true) | ("disable" | "stop", false) => continue,
            _ => machine.shell(&format!("systemctl {verb} {unit}"))?,
        };
    }
    Ok(String::new())
}
