//! Virtual machines on the test's machines. The guests have no route out of the test's own network.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::Workshop;
use crate::fleet::{Fleet, Node, ROOT, WORK};
use crate::machine::Machine;
use crate::netns::World;

/// The image of the small guest.
pub const SMALL: &str = "busybox-ext4";
/// The same with the program under test.
pub const NODE: &str = "node-ext4";
/// An image whose disk is empty. Its firmware idles, so its VMs cost almost no processor time.
pub const BLANK: &str = "blank";
/// The deadline of a script that waits for guests to boot.
const BOOT_LIMIT: Duration = Duration::from_secs(600);

/// A path in the directory where `./dev` has built the guests.
pub fn built(name: &str) -> Result<PathBuf> {
    let tools =
        std::env::var_os("BRICKYARD_TOOLS").context("BRICKYARD_TOOLS is not set: run `./dev test`")?;
    Ok(PathBuf::from(tools).with_file_name("guests").join(name))
}

impl Node {
    /// The output of a script that has to succeed, and may wait for guests.
    pub fn patiently(&self, script: &str) -> Result<String> {
        let done = self.script(script).limit(BOOT_LIMIT).ok();
        let logs = "brickyard vm list; tail -n 15 /mnt/brickyard/.cluster/vms/*/console.log /srv/brickyard/*/vms/*/log";
        done.map(|done| done.text())
            .with_context(|| self.script(logs).run().map(|done| done.text()).unwrap_or_default())
    }

    /// Writes `machines.toml`. Guests are always emulated, because a host's KVM may not work.
    pub fn configure_vms(&self, settings: &str) -> Result<()> {
        let mark = format!("# {:?}", std::time::SystemTime::now());
        self.write(&format!("{ROOT}/config/new"), &format!("{mark}\naccelerator = 'tcg'\n{settings}"))?;
        self.sh(&format!("mv {ROOT}/config/new {ROOT}/config/machines.toml"))?;
        self.until(&format!("cat {ROOT}/master/settings.accepted"), &mark).map(drop)
    }

    /// Imports [`SMALL`], [`NODE`] or [`BLANK`].
    pub fn import(&self, image: &str) -> Result<()> {
        if image == BLANK {
            return self
                .sh(&format!(
                    "truncate -s 1M blank; brickyard image import blank --name {BLANK} --public; rm blank"
                ))
                .map(drop);
        }
        let dir = built(image)?.display().to_string();
        let kernel = format!(
            "--kernel '{dir}/vmlinuz' --initrd '{dir}/initrd.img' --append \"$(cat '{dir}/append')\""
        );
        self.patiently(&format!("brickyard image import '{dir}/root.raw' --name {image}-1 --public {kernel}"))
            .map(drop)
    }

    /// `vm show --json`.
    pub fn vm(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.sh(&format!("brickyard vm show {name} --json"))?)?)
    }

    /// Waits until a VM runs on a host.
    pub fn until_running(&self, name: &str, host: &str) -> Result<()> {
        self.until(
            &format!("brickyard vm show {name} --json"),
            &format!("\"state\":\"running\",\"host\":\"{host}\""),
        )
        .map(drop)
    }

    /// The process numbers of this machine's QEMUs.
    pub fn qemus(&self) -> Result<Vec<String>> {
        let found = self.script("pgrep --ns $$ --nslist uts qemu-system").run()?.exited_with(&[0, 1])?;
        Ok(found.text().lines().map(str::to_owned).collect())
    }

    /// Waits until no VM has left a file, a process, a device or a packet filter.
    pub fn until_nothing_is_left(&self) -> Result<()> {
        let left = format!(
            "cd {ROOT}; echo left: $(find vms clusters machines/*/ hosts/*/vms -mindepth 1; ls -A images | grep tmp; \
             pgrep --ns $$ --nslist uts -a qemu-system; ip -brief link | grep ^by-; nft list tables | grep brickyard) nothing else"
        );
        self.until(&left, "left: nothing else").map(drop)
    }
}

impl Fleet {
    /// So many machines with an agent each, a master on the first one, and one image.
    pub fn for_vms(machines: usize, failover: &str, image: &str) -> Result<Fleet> {
        let mut fleet = Fleet::start(&vec!["ha"; machines])?;
        fleet.start_masters(&[0], failover)?;
        fleet.nodes[0].configure_vms("")?;
        fleet.start_agents(&Vec::from_iter(0..machines))?;
        fleet.nodes[0].import(image)?;
        Ok(fleet)
    }
}

/// One machine on which `brickyard up` runs.
#[derive(Debug)]
pub struct Single {
    /// Its process `mount` is `brickyard up`.
    pub node: Node,
    _world: World,
    _workshop: Workshop,
}

impl Single {
    /// Starts it with four slots.
    pub fn start() -> Result<Single> {
        let (workshop, mut world) = (Workshop::new()?, World::new()?);
        let machine = Machine::new("single", &world.host()?, &workshop.dir("single")?)?;
        let mut mount =
            machine.process("up --data /srv/brickyard --mount /mnt/brickyard --bricks 2 --slots 4");
        mount.start()?;
        let mut node =
            Node { master: machine.process("master"), agent: machine.process("agent"), machine, mount };
        node.machine.shell(&format!("mkdir -m 1777 {WORK}"))?;
        node.configure_vms("")?;
        Ok(Single { node, _world: world, _workshop: workshop })
    }

    /// Stops it. No process may be left, and no warning may have been logged.
    pub fn finish(mut self) -> Result<()> {
        self.node.mount.stop()?;
        let faults = self.node.mount.log().faults(&Default::default());
        ensure!(faults.is_empty(), "{faults:?}");
        self.node.machine.stop()
    }
}

/// A script that prints the machine, the processor and the devices of the VM's QEMU, in their order.
pub fn hardware_of(vm: &str) -> String {
    format!(
        r"tr '\0' '\n' </proc/$(pgrep --ns $$ --nslist uts -f '^qemu-system.* -name {vm} ')/cmdline |
          sed -En '/^-(machine|cpu|device)$/ {{ n; s/^pc-(q35)-.*/\1/; s/(tap|socket)[0-9]+/\1/; p }}'"
    )
}

/// A script that gives a VM a lifetime of seconds. The master refuses one that has ended while the request waited.
pub fn end_lifetime(vm: &str) -> String {
    format!(
        "for hours in 0.0005 0.002 0.006 0.018; do brickyard vm set {vm} --hours $hours && exit; done; false"
    )
}

/// A script that runs under an unprivileged account, with its own directory on the mount as home.
pub fn as_user(user: &str, script: &str) -> String {
    let script = script.replace('\'', r"'\''");
    format!(
        "install -d -o {user} {WORK}/{user}; cd {WORK}/{user}; \
         HOME=$PWD setpriv --reuid={user} --regid=$(id -g {user}) --clear-groups bash -ec '{script}'"
    )
}
