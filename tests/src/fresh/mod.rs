//! Hosts that have the package and nothing else, and the clusters that `brickyard setup` and `brickyard join` make of them.
//!
//! They are `server1` and so on, and then `node1` and so on, from 10.77.0.1 upwards. Each has its own `/etc`, `/run`,
//! `/dev` and system disk, an empty `/dev/sdb`, and a `sendmail` that appends to [`MAILBOX`]. The test plays systemd while
//! a script runs, unless the hosts have [a real one](Init).

mod debian;
mod killer;
mod systemd;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use crate::cluster::Workshop;
use crate::hardware::Fault;
use crate::machine::Machine;
use crate::managed::{Call, PREPARE};
use crate::netns::{Host, World};
use crate::run::{Done, Run};
use crate::wait;
use debian::Debian;
pub use killer::DESPITE_KILLS;
use systemd::Systemd;

/// The deadline of every wait.
pub const LIMIT: Duration = Duration::from_secs(180);
/// The arguments and the input of each `sendmail` on a host.
pub const MAILBOX: &str = "/root/mail";
/// `RestartSec` of the units.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
const DATA_DISK_MIB: u64 = 512;
const SMALL_SYSTEM_MIB: u64 = 2048;

const OWN_DEVICES: &str = r#"
mount -t tmpfs none /run; mkdir -p /run/systemd/system /run/mount /srv/dev
mount -t tmpfs -o mode=755 none /srv/dev; mkdir -m 1777 /srv/dev/shm
cp -a /dev/{null,zero,full,random,urandom,tty,fuse,fd,stdin,stdout,stderr} /srv/dev; mount --move /srv/dev /dev
rm -f /etc/machine-id; tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
printf '#!/bin/sh\nhostname $2\n' >/usr/local/bin/hostnamectl; chmod +x /usr/local/bin/hostnamectl
rmdir /srv/brickyard/disk1 /mnt/brickyard; : >/etc/fstab; chmod 755 /run /srv /mnt
brickyard install --commands-only --slurm; brickyard install --commands-only
rm -f /usr/sbin/sendmail; printf '#!/bin/sh\n{ echo "$*"; cat; } >>%s\n' $MAILBOX >/usr/sbin/sendmail; chmod 755 /usr/sbin/sendmail
"#;

/// Puts a host's variable directories on the filesystem that `mount $SYSTEM` gives. `$DIR` is the test's directory for
/// the host, which has the sockets of the units and the calls of `systemctl`.
const SYSTEM_DISK: &str = r#"
mkdir /run/system /run/test; mount $SYSTEM /run/system; chmod 700 $DIR; mount --bind $DIR /run/test
for dir in tmp var/tmp var/lib var/log home root srv/brickyard; do mkdir -p /run/system/$dir; mount --bind /run/system/$dir /$dir; done
chmod 1777 /tmp /var/tmp; chmod 700 /root; mkdir -p $DIR /srv/brickyard/systemctl
mount --bind /run/test $DIR; mount --bind $DIR/srv/systemctl /srv/brickyard/systemctl
umount /run/system /run/test; rmdir /run/system /run/test
"#;

/// A script is passed in the environment, so that other users do not see it.
const RUN_SCRIPT: &str = r#"script=$SCRIPT; unset SCRIPT; umask 022; eval "$script""#;
/// Runs the script `$1` as the user `$0`, in that user's home.
const AS_USER: &str = r#"
export USER=$0 LOGNAME=$0 HOME=$(getent passwd $0 | cut -d: -f6)
exec setpriv --reuid $0 --regid $(id -g $0) --init-groups bash -ec "cd; $1"
"#;

/// A loop device.
#[derive(Debug)]
struct Device(String);

impl Device {
    fn new(file: &Path, mib: u64) -> Result<Device> {
        std::fs::File::create_new(file)?.set_len(mib << 20)?;
        Ok(Device(Run::new("losetup").args(["--find", "--show"]).arg(file).ok()?.text()))
    }

    /// Makes it `/dev/LINK` on a machine.
    fn show(&self, machine: &Machine, link: &str) -> Result<()> {
        Run::new("cp").args(["-a", &self.0]).arg(machine.path("/dev")).ok()?;
        Ok(std::os::unix::fs::symlink(&self.0, machine.path(&format!("/dev/{link}")))?)
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        if let Err(error) = Run::new("losetup").args(["--detach", &self.0]).ok() {
            eprintln!("{error:#}");
        }
    }
}

/// What a host keeps when it loses its power or its system disk.
#[derive(Debug)]
struct Hardware {
    card: Host,
    /// By their names in `/dev`.
    disks: BTreeMap<String, Device>,
}

impl Hardware {
    fn with_own_system(&self, name: &str, dir: &Path) -> Result<Machine> {
        std::fs::create_dir(dir.join("system"))?;
        let mut machine = Machine::new(name, &self.card, dir)?;
        machine.shell(&format!("MAILBOX={MAILBOX}{PREPARE}{OWN_DEVICES}"))?;
        self.disks.iter().try_for_each(|(link, disk)| disk.show(&machine, link))?;
        machine.shell(&format!("DIR={0} SYSTEM='--bind {0}/system'{SYSTEM_DISK}", dir.display()))?;
        Ok(machine)
    }
}

/// What runs the units of hosts that have small system disks.
#[derive(Debug, Clone, Copy)]
pub enum Init {
    /// The test does.
    Played,
    /// Debian's systemd does, in a container for each host. Only the soak tier has that system.
    Systemd,
}

/// The system that a host gets.
#[derive(Debug)]
enum System {
    /// This machine's, with directories on the test's disk.
    Own,
    /// The same with a small system disk.
    Small,
    Debian(Debian),
}

/// See the module.
#[derive(Debug)]
pub struct Fresh {
    system: System,
    /// The hosts that are switched on.
    machines: BTreeMap<String, Machine>,
    systemd: BTreeMap<String, Systemd>,
    hardware: BTreeMap<String, Hardware>,
    system_disks: Vec<Device>,
    /// The number of systems and disks that were made later. Each has a directory or a file.
    systems: usize,
    last_restart: Instant,
    _world: World,
    workshop: Workshop,
}

impl Fresh {
    /// A healthy cluster of servers and of hosts for jobs, with no setting changed.
    pub fn installed(servers: usize, nodes: usize) -> Result<Fresh> {
        let mut hosts = Fresh::bare(servers, nodes)?;
        hosts.install()?;
        Ok(hosts)
    }

    /// Makes `count` servers that are in no cluster.
    pub fn new(count: usize) -> Result<Fresh> {
        Fresh::bare(count, 0)
    }

    /// Makes servers and hosts for jobs that are in no cluster.
    pub fn bare(servers: usize, nodes: usize) -> Result<Fresh> {
        Fresh::with(servers, nodes, System::Own, Workshop::new()?)
    }

    /// The same with system disks that a job can fill.
    pub fn small(servers: usize, nodes: usize, init: Init) -> Result<Fresh> {
        let workshop = Workshop::new()?;
        let system = match init {
            Init::Played => System::Small,
            Init::Systemd => System::Debian(Debian::new(&workshop.dir("package")?)?),
        };
        Fresh::with(servers, nodes, system, workshop)
    }

    fn with(servers: usize, nodes: usize, system: System, workshop: Workshop) -> Result<Fresh> {
        let mut world = World::new()?;
        let servers = (1..=servers).map(|number| format!("server{number}"));
        let names = Vec::from_iter(servers.chain((1..=nodes).map(|number| format!("node{number}"))));
        let mut hardware = BTreeMap::new();
        for name in &names {
            let data_disk = Device::new(&workshop.path().join(format!("{name}.sdb")), DATA_DISK_MIB)?;
            hardware.insert(
                name.clone(),
                Hardware { card: world.host()?, disks: [("sdb".to_owned(), data_disk)].into() },
            );
        }
        let mut hosts = Fresh {
            system,
            machines: BTreeMap::new(),
            systemd: BTreeMap::new(),
            hardware,
            system_disks: Vec::new(),
            systems: 0,
            last_restart: Instant::now(),
            _world: world,
            workshop,
        };
        names.iter().try_for_each(|name| hosts.install_system(name))?;
        Ok(hosts)
    }

    /// Switches a host on with an empty system disk. Its other disks stay as they are.
    pub fn install_system(&mut self, name: &str) -> Result<()> {
        self.systems += 1;
        let dir = self.workshop.dir(&format!("{name}.{}", self.systems))?;
        let hardware = self.hardware.get(name).context("no such host")?;
        let machine = match &self.system {
            System::Debian(debian) => debian.boot(name, hardware, &dir)?,
            System::Own | System::Small => hardware.with_own_system(name, &dir)?,
        };
        self.machines.insert(name.to_owned(), machine);
        self.systemd.insert(name.to_owned(), Systemd::default());
        if matches!(self.system, System::Small) {
            self.use_small_system_disk(name, SMALL_SYSTEM_MIB)?;
        }
        self.plug(name)
    }

    /// Gives a host that is in no cluster yet a system disk of this size. It has `/tmp`, `/var` and the namespace.
    pub fn use_small_system_disk(&mut self, name: &str, mib: u64) -> Result<()> {
        let machine = self.machines.get_mut(name).context("no such host")?;
        let device = Device::new(&machine.dir().join("sda"), mib)?;
        Run::new("mkfs.ext4").args(["-q", "-m", "0", &device.0]).ok()?;
        Run::new("cp").args(["-a", &device.0]).arg(machine.path("/dev")).ok()?;
        machine.shell(&format!("DIR={} SYSTEM={}{SYSTEM_DISK}", machine.dir().display(), device.0))?;
        self.system_disks.push(device);
        Ok(())
    }

    /// Runs `setup` on the first server and `join` on all other hosts, and waits until the cluster is healthy.
    pub fn install(&mut self) -> Result<()> {
        self.set_up()?;
        let others = self.machines.keys().filter(|name| *name != "server1").cloned();
        Vec::from_iter(others).iter().rev().try_for_each(|name| self.join(name))?;
        self.until_healthy("server1")
    }

    /// Runs `setup` on the first server.
    pub fn set_up(&mut self) -> Result<()> {
        self.sh("server1", "brickyard setup --disk /dev/sdb --format").map(drop)
    }

    /// Runs `join` on a host, with the options that the manual has for a server or for a host for jobs.
    pub fn join(&mut self, name: &str) -> Result<()> {
        let is_server = name.starts_with("server");
        let restriction = if is_server { "" } else { "--no-admin" };
        let token = self.sh("server1", &format!("brickyard token host {restriction}"))?;
        let disk = if is_server { "--disk /dev/sdb --format" } else { "" };
        self.sh(name, &format!("echo {token} | brickyard join - {disk}")).map(drop)
    }

    /// Waits until a server calls the cluster healthy.
    pub fn until_healthy(&mut self, server: &str) -> Result<()> {
        self.until(server, "brickyard status --json | grep '\"health\"'", "\"healthy\"")
    }

    /// Runs `user add`, and waits until each host of the cluster has the account.
    pub fn add_user(&mut self, user: &str) -> Result<()> {
        self.sh("server1", &format!("brickyard user add {user}"))?;
        let members = self.machines.values().filter(|machine| !machine.services().is_empty());
        let names = Vec::from_iter(members.map(|machine| machine.name().to_owned()));
        names.iter().try_for_each(|name| self.until(name, &format!("id -un {user}"), user))
    }

    /// The host of a name.
    pub fn machine(&self, name: &str) -> Result<&Machine> {
        self.machines.get(name).with_context(|| format!("there is no host {name}"))
    }

    /// Runs a script as root in `/srv`, and answers the calls of `systemctl` meanwhile.
    pub fn run(&mut self, name: &str, script: &str) -> Result<Done> {
        self.run_at_once(&[name], script)?.pop().context("no result")
    }

    /// The same on several hosts at once.
    pub fn run_at_once(&mut self, names: &[&str], script: &str) -> Result<Vec<Done>> {
        let mut scripts = Vec::new();
        for name in names {
            let shell = self.machine(name)?.run("bash").args(["-ec", &format!("cd /srv; {RUN_SCRIPT}")]);
            scripts.push(shell.env("SCRIPT", script).env("HOME", "/root"));
        }
        self.serve(scripts)
    }

    /// Runs a script as a user, in that user's home.
    pub fn run_as(&mut self, name: &str, user: &str, script: &str) -> Result<Done> {
        let shell = self.machine(name)?.run("bash").args(["-ec", AS_USER, user, RUN_SCRIPT]);
        self.serve(vec![shell.env("SCRIPT", script)])?.pop().context("no result")
    }

    /// Plays systemd until the scripts have ended. Each has its own deadline.
    fn serve(&mut self, scripts: Vec<Run>) -> Result<Vec<Done>> {
        let running =
            Vec::from_iter(scripts.into_iter().map(|run| std::thread::spawn(|| run.limit(LIMIT).run())));
        while !running.iter().all(std::thread::JoinHandle::is_finished) {
            if self.last_restart.elapsed() > RESTART_PAUSE {
                self.machines.values_mut().try_for_each(Machine::restart_failed)?;
                self.last_restart = Instant::now();
            }
            for (name, machine) in &mut self.machines {
                let systemd = self.systemd.get_mut(name).context("no such host")?;
                systemd.tick(machine)?;
                for call in Call::waiting(machine)? {
                    match systemd.call(machine, &call.line) {
                        Ok(false) => {}
                        ended => call.answer(ended.map(|_| String::new()))?,
                    }
                }
            }
            std::thread::sleep(Duration::from_millis(3));
        }
        running.into_iter().map(|script| script.join().map_err(|_| anyhow!("a panic"))?).collect()
    }

    /// The output of a user's script that has to succeed.
    pub fn sh_as(&mut self, name: &str, user: &str, script: &str) -> Result<String> {
        Ok(self.run_as(name, user, script)?.success()?.text())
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

    fn card(&self, name: &str) -> Result<&Host> {
        Ok(&self.hardware.get(name).with_context(|| format!("there is no host {name}"))?.card)
    }

    /// Pulls a host's cable at the switch.
    pub fn unplug(&self, name: &str) -> Result<()> {
        self.card(name)?.cut()
    }

    /// Puts the cable back.
    pub fn plug(&self, name: &str) -> Result<()> {
        self.card(name)?.heal()
    }

    /// Limits a host's link in each direction.
    pub fn slow_link(&self, name: &str, mbit: u32) -> Result<()> {
        self.card(name)?.limit(mbit)
    }

    /// Ends a host as a power failure does. Nothing that it has queued is sent any more.
    pub fn power_off(&mut self, name: &str) -> Result<()> {
        self.unplug(name)?;
        self.machines.remove(name).context("no such host")?.kill_all()
    }

    /// Ends a host's processes and mounts as a power failure does. It keeps its system disk, for [`Fresh::boot`].
    pub fn crash(&mut self, name: &str) -> Result<()> {
        self.unplug(name)?;
        let machine = self.machines.get_mut(name).context("no such host")?;
        machine.kill_all()?;
        // A container's mounts have ended with it.
        if !matches!(self.system, System::Debian(_)) {
            machine.shell("rm -f /srv/brickyard/systemctl/*; for dir in $(cut -d' ' -f2 /etc/fstab); do umount -clq $dir || true; done")?;
        }
        self.plug(name)
    }

    /// Starts a host that has crashed. The boot goes on while scripts run.
    pub fn boot(&mut self, name: &str) -> Result<()> {
        let System::Debian(debian) = &self.system else {
            let machine = self.machines.get_mut(name).context("no such host")?;
            return self.systemd.get_mut(name).context("no such host")?.boot(machine);
        };
        let dir = self.machines.remove(name).context("no such host")?.dir().to_owned();
        let machine = debian.boot(name, self.hardware.get(name).context("no such host")?, &dir)?;
        self.machines.insert(name.to_owned(), machine);
        Ok(())
    }

    /// Gives a host another address, with its prefix length.
    pub fn renumber(&self, name: &str, address: &str) -> Result<()> {
        let is_usable_at_once = if address.contains(':') { "nodad" } else { "" };
        let script = format!(
            "ip address flush dev eth0 scope global; ip address add {address} dev eth0 {is_usable_at_once}"
        );
        self.card(name)?.run("sh").args(["-ec", &script]).ok().map(drop)
    }

    fn detach_disk(&mut self, name: &str, link: &str) -> Result<Option<Device>> {
        let disk = self.hardware.get_mut(name).context("no such host")?.disks.remove(link);
        if let Some(Device(path)) = &disk {
            self.machine(name)?.run("rm").args([path, &format!("/dev/{link}")]).ok()?;
        }
        Ok(disk)
    }

    fn attach_disk(&mut self, name: &str, link: &str, disk: Device) -> Result<()> {
        self.detach_disk(name, link)?;
        disk.show(self.machine(name)?, link)?;
        self.hardware.get_mut(name).context("no such host")?.disks.insert(link.to_owned(), disk);
        Ok(())
    }

    /// Gives a host an empty `/dev/LINK`, in the place of the disk that it has there.
    pub fn attach_new_disk(&mut self, name: &str, link: &str) -> Result<()> {
        self.systems += 1;
        let disk = Device::new(&self.workshop.path().join(format!("disk.{}", self.systems)), DATA_DISK_MIB)?;
        self.attach_disk(name, link, disk)
    }

    /// The same with a model disk, which can become slow or die.
    pub fn attach_model_disk(&mut self, name: &str, link: &str) -> Result<Fault> {
        self.systems += 1;
        let (device, fault) =
            Fault::attach(&self.workshop.path().join(format!("disk.{}", self.systems)), DATA_DISK_MIB)?;
        self.attach_disk(name, link, Device(device))?;
        Ok(fault)
    }

    /// Makes the `/dev/sdb` of one host the `/dev/LINK` of another.
    pub fn move_disk(&mut self, from: &str, to: &str, link: &str) -> Result<()> {
        let disk = self.detach_disk(from, "sdb")?.context("no such disk")?;
        self.attach_disk(to, link, disk)
    }

    /// Gives a host that is in no cluster the configuration, the accounts and the units of another, and boots it.
    pub fn clone_system(&mut self, original: &str, name: &str) -> Result<()> {
        let files = ["brickyard", "fstab", "machine-id", "passwd", "shadow", "group"];
        let files = files.map(|file| Ok(self.machine(original)?.path(&format!("/etc/{file}"))));
        let files = files.into_iter().collect::<Result<Vec<_>>>()?;
        Run::new("cp").arg("-a").args(files).arg(self.machine(name)?.path("/etc")).ok()?;
        self.sh(name, "mkdir /mnt/brickyard")?;
        let units = self.systemd.get(original).context("no such host")?.with_same_units();
        self.systemd.insert(name.to_owned(), units);
        self.boot(name)
    }
}
