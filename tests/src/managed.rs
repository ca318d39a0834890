//! A cluster that is installed as the manual says: units, `/etc/fstab`, and a program that can be replaced.
//!
//! The machines `server1` and so on have a namespace server and a brick. The first two also have a mount and a master.
//! The machines `node1` and so on have a mount and an agent.
//!
//! Each machine has its own `/etc` and `/usr/local`, and a `systemctl` that passes its arguments to the test. The test
//! answers while it is in [`Managed::serve_until`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;

use crate::cluster::{Workshop, binary};
use crate::fleet::{ROOT, WORK};
use crate::machine::Machine;
use crate::netns::World;
use crate::run::{Done, Run};
use crate::wait;

/// The deadline of every wait.
pub const LIMIT: Duration = Duration::from_secs(300);
/// The mount point on every machine.
pub const MOUNT: &str = "/mnt/brickyard";
/// The unit of a namespace server.
pub const NAMESPACE: &str = "brickyard-namespace";
/// The unit of a brick.
pub const BRICK: &str = "brickyard-brick@disk1";
/// The unit of a master.
pub const MASTER: &str = "brickyard-master";
/// The unit of an agent.
pub const AGENT: &str = "brickyard-agent";
/// The unit of a node's daemon.
pub const DAEMON: &str = "brickyard-node";

/// Gives a machine its own `/etc`, and the `systemctl` of [`Call`].
pub(crate) const PREPARE: &str = r#"
umount /usr/sbin
for dir in /etc /usr/sbin /usr/local/lib /usr/local/share; do
  mkdir -p /srv/upper$dir /srv/work$dir
  mount -t overlay none -o lowerdir=$dir,upperdir=/srv/upper$dir,workdir=/srv/work$dir $dir
done
for helper in mount.brickyard mount.fuse.brickyard umount.fuse.brickyard; do ln -sf /usr/local/bin/brickyard /usr/sbin/$helper; done
rm -f /usr/sbin/sendmail
mkdir /srv/brickyard/disk1 /srv/brickyard/systemctl
cat >/usr/local/bin/systemctl <<'END'
#!/bin/sh
at=/srv/brickyard/systemctl/$$
mkfifo $at.answer; echo "$*" >$at; mv $at $at.request
{ read -r code; if [ $code != 1 ]; then cat; else cat >&2; fi; } <$at.answer
rm $at.answer; exit $code
END
chmod +x /usr/local/bin/systemctl
"#;

/// A `systemctl` that waits for the test's answer.
pub(crate) struct Call {
    request: PathBuf,
    /// Its arguments.
    pub line: String,
}

impl Call {
    /// The calls that wait on a machine.
    pub fn waiting(machine: &Machine) -> Result<Vec<Call>> {
        let mut calls = Vec::new();
        for entry in std::fs::read_dir(machine.file("/srv/brickyard/systemctl")?)? {
            let request = entry?.path();
            if request.extension().is_some_and(|ending| ending == "request") {
                calls.push(Call { line: std::fs::read_to_string(&request)?, request });
            }
        }
        Ok(calls)
    }

    /// Lets it print the output, or fail with the error.
    pub fn answer(self, answer: Result<String>) -> Result<()> {
        std::fs::remove_file(&self.request)?;
        let text = match answer {
            Ok(output) => format!("0\n{output}"),
            // The state of a unit that is not active goes to the standard output.
            Err(state) if self.line.starts_with("is-active") => format!("3\n{state}\n"),
            Err(error) => format!("1\n{error:#}\n"),
        };
        Ok(std::fs::write(self.request.with_extension("answer"), text)?)
    }
}

/// See the module.
#[derive(Debug)]
pub struct Managed {
    machines: BTreeMap<String, Machine>,
    /// The changes that `systemctl` was asked for, as `MACHINE VERB UNIT`.
    pub asked: Vec<String>,
    /// The next change of this text fails.
    pub fail_once: Option<String>,
    _world: World,
    workshop: Workshop,
}

impl Managed {
    /// Creates and starts a cluster with `program`.
    pub fn start(program: &Path, servers: usize, nodes: usize) -> Result<Managed> {
        let (workshop, mut world, mut machines) = (Workshop::new()?, World::new()?, BTreeMap::new());
        let servers: Vec<_> = (1..=servers).map(|number| format!("server{number}")).collect();
        let nodes: Vec<_> = (1..=nodes).map(|number| format!("node{number}")).collect();
        for name in servers.iter().chain(&nodes) {
            let mut machine = Machine::new(name, &world.host()?, &workshop.dir(name)?)?;
            machine.shell(PREPARE)?;
            machines.insert(name.clone(), machine);
        }
        let mut cluster = Managed { machines, asked: Vec::new(), fail_once: None, _world: world, workshop };
        if program != binary()? {
            cluster.install_everywhere(program)?;
        }
        cluster.start_storage(&servers)?;
        let masters = || servers.iter().take(2);
        masters().chain(&nodes).try_for_each(|name| cluster.mount(name))?;
        cluster.sh("server1", &format!("mkdir -m 1777 {WORK}"))?;
        for name in masters() {
            cluster.systemctl(name, "start", MASTER)?;
            cluster.until(name, "brickyard master status --json", "\"term\"")?;
        }
        for name in &nodes {
            cluster.systemctl(name, "start", AGENT)?;
            cluster.until(name, &format!("ls {ROOT}/status"), name)?;
        }
        Ok(cluster)
    }

    fn start_storage(&mut self, servers: &[String]) -> Result<()> {
        let (first, count) = (self.address("server1")?, servers.len());
        let dir = "--dir /srv/brickyard/namespace";
        let replicas = count.min(2);
        self.sh(
            "server1",
            &format!("brickyard init {dir} --listen {first}:7000 --replicas {replicas} --bricks {count}"),
        )?;
        for name in servers {
            if name != "server1" {
                let (own, token) = (self.address(name)?, self.sh("server1", "brickyard token namespace")?);
                self.sh(
                    name,
                    &format!(
                        "brickyard namespace add {dir} --listen {own}:7000 --join {first} --token {token}"
                    ),
                )?;
            }
            self.systemctl(name, "start", NAMESPACE)?;
        }
        for name in servers {
            let (own, token) = (self.address(name)?, self.sh("server1", "brickyard token brick")?);
            let options = format!("--listen {own}:7100 --join {} --token {token}", self.namespaces());
            self.sh(name, &format!("brickyard brick add --dir /srv/brickyard/disk1 {options}"))?;
            self.systemctl(name, "start", BRICK)?;
        }
        self.await_health()
    }

    fn mount(&self, name: &str) -> Result<()> {
        let token = self.sh("server1", "brickyard token client")?;
        let line = format!("{}:/ {MOUNT} brickyard _netdev,tokenfile=/srv/token 0 0", self.namespaces());
        self.sh(name, &format!("echo {token} >/srv/token; echo {line} >/etc/fstab; mount {MOUNT}")).map(drop)
    }

    /// Adds a machine to the list of nodes, and starts its daemon.
    pub fn manage(&mut self, name: &str) -> Result<()> {
        let address = self.address(name)?;
        let byte: u8 = address.rsplit('.').next().context("no address")?.parse()?;
        let group = if name.starts_with("node") { "batch" } else { "servers --role master" };
        self.sh(
            "server1",
            &format!(
                "brickyard node add {name} --mac 2:0:0:0:0:{byte:x} --address {address} --group {group}"
            ),
        )?;
        self.systemctl(name, "start", DAEMON)
    }

    /// The machine of a name.
    pub fn machine(&self, name: &str) -> Result<&Machine> {
        self.machines.get(name).with_context(|| format!("there is no machine {name}"))
    }

    /// The address of a machine.
    pub fn address(&self, name: &str) -> Result<String> {
        Ok(self.machine(name)?.host().address().to_string())
    }

    /// The addresses of the namespace servers, with commas between them.
    pub fn namespaces(&self) -> String {
        let servers = self.machines.values().filter(|machine| machine.name().starts_with("server"));
        servers.map(|machine| machine.host().address().to_string()).collect::<Vec<_>>().join(",")
    }

    /// The machines on which a unit runs.
    pub fn running(&self, unit: &str) -> Vec<String> {
        let machines = self.machines.values().filter(|machine| machine.services().contains_key(unit));
        machines.map(|machine| machine.name().to_owned()).collect()
    }

    /// A path on the local disk that is the same on all machines.
    pub fn local(&self, name: &str) -> PathBuf {
        self.workshop.path().join(name)
    }

    /// Replaces a machine's program as a package does. Running processes keep the old one.
    pub fn install(&self, name: &str, program: &Path) -> Result<()> {
        self.sh(name, &format!("cd /usr/local/bin; cp '{}' new; mv new brickyard", program.display()))
            .map(drop)
    }

    /// The same on all machines.
    pub fn install_everywhere(&self, program: &Path) -> Result<()> {
        self.machines.keys().try_for_each(|name| self.install(name, program))
    }

    /// A shell script that starts in `/`.
    pub fn script(&self, name: &str, script: &str) -> Result<Run> {
        Ok(self.machine(name)?.run("bash").args(["-ec", script]).limit(LIMIT))
    }

    /// The output of a script that has to succeed.
    pub fn sh(&self, name: &str, script: &str) -> Result<String> {
        Ok(self.script(name, script)?.ok()?.text())
    }

    /// Waits until the output of a script contains `text`.
    pub fn until(&self, name: &str, script: &str, text: &str) -> Result<()> {
        wait::until_true(&format!("`{script}` prints {text:?} on {name}"), LIMIT, || {
            let is_found = self.script(name, script)?.run()?.text().contains(text);
            if !is_found {
                std::thread::sleep(Duration::from_millis(200));
            }
            Ok(is_found)
        })
    }

    /// An administrator's command on `server1`, by the program under test.
    pub fn admin(&self, words: &str) -> Result<Run> {
        self.script("server1", &format!("'{}' {words} --join {}", binary()?.display(), self.namespaces()))
    }

    /// The same for a command that prints JSON.
    pub fn ask(&self, words: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.admin(&format!("{words} --json"))?.ok()?.stdout)?)
    }

    /// Waits until the cluster is healthy.
    pub fn await_health(&self) -> Result<()> {
        wait::until_true("the cluster is healthy", LIMIT, || {
            std::thread::sleep(Duration::from_millis(200));
            Ok(self.ask("status")?["health"] == "healthy")
        })
    }

    /// The machine of the leader.
    pub fn leader(&self) -> Result<String> {
        wait::until("a server leads", LIMIT, || {
            let list = self.ask("namespace list")?;
            let leader = list["members"]
                .as_array()
                .context("no members")?
                .iter()
                .find(|server| server["leads"] == true);
            let endpoint = leader.and_then(|leader| leader["endpoint"].as_str()).unwrap_or_default();
            let machine = self
                .machines
                .values()
                .find(|machine| endpoint.contains(&format!("//{}:", machine.host().address())));
            Ok(machine.map(|machine| machine.name().to_owned()))
        })
    }

    /// Starts, stops or restarts a unit, or restarts the mount.
    pub fn systemctl(&mut self, name: &str, verb: &str, unit: &str) -> Result<()> {
        let machine = self.machines.get_mut(name).context("no such machine")?;
        match (verb, unit) {
            ("restart", MOUNT) => machine.shell(&format!("umount {MOUNT}; mount {MOUNT}")).map(drop),
            _ => machine.shell(&format!("systemctl {verb} {unit}")).map(drop),
        }
    }

    /// What `systemctl` prints. The inner error is the command's, and the outer one fails the test.
    fn answer(&mut self, name: &str, line: &str) -> Result<Result<String>> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, units) = match words[..] {
            ["show", "--property=Id,MainPID", "brickyard-*.service"] => {
                let services = self.machine(name)?.services().iter();
                let blocks = services
                    .map(|(unit, process)| Ok(format!("MainPID={}\nId={unit}.service\n", process.pid()?)));
                return Ok(Ok(blocks.collect::<Result<Vec<_>>>()?.join("\n")));
            }
            ["show", "--property=FragmentPath", "--value", MOUNT] => {
                return Ok(Ok("/run/systemd/generator/mnt-brickyard.mount\n".into()));
            }
            ["daemon-reload"] => return Ok(Ok(String::new())),
            [verb @ ("start" | "stop" | "restart"), ref units @ ..] => (verb, units),
            _ => bail!("{name} is asked for `systemctl {line}`"),
        };
        for unit in units.iter().map(|unit| unit.trim_end_matches(".service")) {
            let change = format!("{name} {verb} {unit}");
            if [NAMESPACE, BRICK].contains(&unit) {
                ensure!(
                    self.ask("status")?["health"] == "healthy",
                    "{change}, while the cluster is not healthy"
                );
                let may_lead = unit == BRICK || self.running(NAMESPACE).len() == 1;
                ensure!(may_lead || self.leader()? != name, "{change}, while it leads");
            }
            self.asked.push(change.clone());
            if self.fail_once.take_if(|failing| *failing == change).is_some() {
                return Ok(Err(anyhow!("Job for {unit}.service failed.")));
            }
            if let Err(error) = self.systemctl(name, verb, unit) {
                return Ok(Err(error));
            }
        }
        Ok(Ok(String::new()))
    }

    /// Answers the calls of `systemctl` until a condition holds.
    pub fn serve_until(&mut self, what: &str, mut is_done: impl FnMut() -> bool) -> Result<()> {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        wait::until_true(what, 2 * LIMIT, || {
            for name in &names {
                for call in Call::waiting(self.machine(name)?)? {
                    let answer = self.answer(name, &call.line)?;
                    call.answer(answer)?;
                }
            }
            Ok(is_done())
        })
    }

    /// Starts `brickyard upgrade run` on `server1`. It appends its output to [`Managed::local`]`("told")`.
    pub fn begin_upgrade(&self, options: &str) -> Result<JoinHandle<Result<Done>>> {
        let (program, told) = (binary()?, self.local("told"));
        let script = format!(
            "set -o pipefail; '{}' upgrade run {options} | tee -a '{}'",
            program.display(),
            told.display()
        );
        let run = self.script("server1", &script)?.limit(2 * LIMIT);
        Ok(std::thread::spawn(|| run.run()))
    }

    /// Answers the calls of `systemctl` until that command has ended.
    pub fn end_upgrade(&mut self, upgrade: JoinHandle<Result<Done>>) -> Result<Done> {
        let served = self.serve_until("the upgrade ends", || upgrade.is_finished());
        served.with_context(|| std::fs::read_to_string(self.local("told")).unwrap_or_default())?;
        upgrade.join().ok().context("a panic")?
    }

    /// Runs `brickyard upgrade run`, and returns the changes that it has asked `systemctl` for.
    pub fn upgrade(&mut self, options: &str) -> Result<(Done, Vec<String>)> {
        let upgrade = self.begin_upgrade(options)?;
        Ok((self.end_upgrade(upgrade)?, std::mem::take(&mut self.asked)))
    }

    /// Stops everything in order.
    pub fn finish(mut self) -> Result<()> {
        let mounts = [self.running(MASTER), self.running(AGENT)].concat();
        for unit in [AGENT, MASTER, DAEMON] {
            self.running(unit).iter().try_for_each(|name| self.systemctl(name, "stop", unit))?;
        }
        mounts.iter().try_for_each(|name| self.sh(name, &format!("umount {MOUNT}")).map(drop))?;
        self.running(BRICK).iter().try_for_each(|name| self.systemctl(name, "stop", BRICK))?;
        self.machines.values_mut().try_for_each(Machine::stop)
    }
}
