//! The guest, the cluster that it joins, and the checks that have failed.

use std::any::type_name_of_val;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::{Fleet, Node, ROOT};
use brickyard_tests::wait;

use super::stock::{LIMIT, NAME, Stock};

/// An emulated host is slow, and must not count as lost for that. Neither must it during a reboot.
const TIMEOUTS: &str = "lock_timeout = '60s'\nhost_timeout = '30min'\nlost_after = '60min'\n";
/// Jobs run in `special.q` only if they ask for it.
const QUEUES: &str = "
[[queue]]
name = 'all.q'

[[queue]]
name = 'special.q'
seq_no = 1
limits = { h_descriptors = 600000 }
epilog = 'echo the epilog has run'
";
const POLICY: &str = "bind_cores = true\nconfine_gpus = true\nssh_needs_job = true\n";
/// Their files are on the guest's disk, so that they outlast a boot.
const GPUS: &str = "[{ files = ['/srv/gpu0'] }, { files = ['/srv/gpu1'] }]";
/// The deadline of what the guest's daemons and jobs do.
const PATIENCE: Duration = Duration::from_secs(300);
const LOGS: &str =
    "journalctl --boot --no-pager --lines 30 --unit '*brickyard*' --unit own; tail /var/log/brickyard/*";

/// A file of `tests/stock`. The guest has copies in `/root`.
pub fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("stock").join(name)
}

/// The servers, the master and one mount run on this machine's kernel. The guest has the only agent.
pub struct Site {
    pub stock: Stock,
    fleet: Fleet,
    /// The release of the guest's kernel.
    pub linux: String,
    failures: Vec<String>,
    began: Instant,
}

impl Site {
    pub fn new() -> Result<Site> {
        let began = Instant::now();
        let mut fleet = Fleet::start(&["standard"])?;
        fleet.start_masters(&[0], TIMEOUTS)?;
        let hosts = format!("[[host]]\nname = '{NAME}'\nslots = 8\ngpus = {GPUS}\n");
        fleet.nodes[0].write(&format!("{ROOT}/config/scheduler.toml"), POLICY)?;
        fleet.nodes[0].write(&format!("{ROOT}/config/hosts.toml"), &hosts)?;
        fleet.nodes[0].write(&format!("{ROOT}/config/queues.toml"), QUEUES)?;
        let stock = Stock::new(fleet.storage.new_host()?, fleet.storage.workshop().dir(NAME)?)?;
        Ok(Site { stock, fleet, linux: String::new(), failures: Vec::new(), began })
    }

    /// The machine with the master and the other mount.
    pub fn admin(&self) -> &Node {
        &self.fleet.nodes[0]
    }

    fn say(&self, text: &str) {
        eprintln!("{:5} s  Linux {}: {text}", self.began.elapsed().as_secs(), self.linux);
    }

    pub fn boot(&mut self, linux: &str) -> Result<()> {
        self.linux = self.stock.boot(linux)?;
        let shell = self.stock.enter().join(OsStr::new(" "));
        self.say(&format!("booted; for a shell, run: {}", shell.display()));
        Ok(())
    }

    /// Makes the guest a client and a compute host, as the manual says. Later boots need no command.
    /// A second mount, `/data`, has the jobs' directory. No unit names it, and `nofail` drops its usual place in the order.
    pub fn install(&self) -> Result<()> {
        for name in ["calls.py", "writer.py"] {
            self.stock.script(&format!("cat >{name}")).stdin(std::fs::read(script_path(name))?).ok()?;
        }
        let (source, token) = (self.fleet.storage.namespaces(), self.fleet.storage.token("client", &[])?);
        let options = "_netdev,noatime,tokenfile=/root/token,wait=600,x-systemd.mount-timeout=11min";
        self.stock.sh(&format!(
            "echo '{token}' >token
             echo '{source}:/ /mnt/brickyard brickyard {options} 0 0' >>/etc/fstab
             echo '{source}:/work /data brickyard {options},nofail 0 0' >>/etc/fstab"
        ))?;
        // This major number is reserved for local use.
        self.stock.sh("mknod -m 666 /srv/gpu0 c 60 0; mknod -m 666 /srv/gpu1 c 60 1")?;
        self.stock.install()?;
        let start = "systemctl start mnt-brickyard.mount; systemctl start data.mount; systemctl enable --now brickyard-agent";
        self.stock.sh(start).with_context(|| self.logs())?;
        self.say("installed");
        Ok(())
    }

    fn logs(&self) -> String {
        let logs = self.stock.script(LOGS).limit(Duration::from_secs(60)).run();
        logs.map_or_else(|error| format!("{error:#}"), |done| done.text())
    }

    /// Runs a check, and notes its failure under the function's name.
    pub fn check<T>(&mut self, check: impl FnOnce(&Site) -> Result<T>) -> Option<T> {
        let (name, result) = (type_name_of_val(&check), check(self));
        self.note(name, result)
    }

    /// The same for a check that needs what an earlier one has returned. If that one has failed, it does not run.
    pub fn check_with<T>(&mut self, check: impl FnOnce(&Site, T) -> Result<()>, earlier: Option<T>) {
        if let Some(earlier) = earlier {
            let (name, result) = (type_name_of_val(&check), check(self, earlier));
            self.note(name, result);
        }
    }

    fn note<T>(&mut self, function: &str, result: Result<T>) -> Option<T> {
        let name = function.trim_start_matches("it::kernels::");
        match &result {
            Ok(_) => self.say(&format!("ok {name}")),
            Err(error) => {
                self.say(&format!("FAILED {name}: {error:#}\n-- the guest's logs:\n{}", self.logs()));
                self.failures.push(format!("Linux {}: {name}: {error:#}", self.linux));
            }
        }
        result.ok()
    }

    /// Waits until a script on the other mount prints `text`, and returns its output. Each poll makes work for the guest.
    pub fn until(&self, script: &str, text: &str) -> Result<String> {
        let mut last = String::new();
        let found = wait::until_true(&format!("`{script}` prints {text:?}"), PATIENCE, || {
            std::thread::sleep(Duration::from_millis(500));
            last = self.admin().script(script).limit(LIMIT).run()?.text();
            Ok(last.contains(text))
        });
        found.with_context(|| format!("it printed: {last}")).map(|()| last)
    }

    /// Fails with all failures.
    pub fn finish(self) -> Result<()> {
        ensure!(self.failures.is_empty(), "failed checks:\n\n{}", self.failures.join("\n\n"));
        drop(self.stock);
        self.fleet.finish()
    }
}
