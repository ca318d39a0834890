//! A host with files of its own: what an administrator's commands change stays with it.
//!
//! A mount namespace on top of the network namespace: the program under test is
//! `/usr/local/bin/brickyard` and `/sbin/mount.brickyard` there, `/srv`, `/mnt`, `/var/lib` and `/var/log` are empty,
//! with `/srv/brickyard` on the local disk. And somebody who plays systemd: [`Machine::systemctl`].
//!
//! 1. Whatever runs on the machine ends with it (`slow::setup::manual::the_admin_page_is_true`, which would leave
//!    its mounts behind).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};

use crate::cluster::link_binary;
use crate::hosts::Process;
use crate::netns::Host;
use crate::run::Run;
use crate::wait;

const LIMIT: Duration = Duration::from_secs(60);
const PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// See the module.
#[derive(Debug)]
pub struct Machine {
    name: String,
    host: Host,
    holder: Child,
    /// The PID of its real systemd, if it has one.
    init: Option<u32>,
    dir: PathBuf,
    units: PathBuf,
    services: BTreeMap<String, Process>,
    /// The sockets of the units that have not said yet that they are ready.
    starting: BTreeMap<String, UnixDatagram>,
}

fn socket_path(dir: &Path, unit: &str) -> PathBuf {
    dir.join(format!("{unit}.notify"))
}

/// The socket on which a unit reports its state.
fn listen(dir: &Path, unit: &str) -> Result<UnixDatagram> {
    // It may be there from the last start.
    let _ = std::fs::remove_file(socket_path(dir, unit));
    let socket = UnixDatagram::bind(socket_path(dir, unit))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn has_said_ready(socket: &UnixDatagram) -> bool {
    let mut state = [0; 512];
    socket.recv(&mut state).is_ok_and(|length| state[..length].starts_with(b"READY=1"))
}

/// Follows the oldest children from a process to one of this name.
fn descendant(mut pid: u32, name: &str) -> Result<Option<u32>> {
    loop {
        let listed =
            Run::new("pgrep").args(["--oldest", "--list-name", "--parent", &pid.to_string()]).run()?.text();
        let Some((child, program)) = listed.split_once(' ') else { return Ok(None) };
        pid = child.parse()?;
        if program == name {
            return Ok(Some(pid));
        }
    }
}

impl Machine {
    /// A machine on a host; what is in its `/srv/brickyard` lies in `dir`.
    pub fn new(name: &str, host: &Host, dir: &Path) -> Result<Machine> {
        std::fs::create_dir_all(dir.join("srv"))?;
        let (bin, sbin) = (dir.join("local-bin"), dir.join("sbin"));
        std::fs::create_dir_all(&bin)?;
        std::fs::create_dir_all(&sbin)?;
        // The overlay copies the program only if a test changes it.
        link_binary(&bin.join("brickyard"))?;
        for helper in ["mount.brickyard", "mount.fuse.brickyard", "umount.fuse.brickyard"] {
            std::os::unix::fs::symlink("/usr/local/bin/brickyard", sbin.join(helper))?;
        }
        // Alerts go to root by default, and must not reach the real mailer.
        std::fs::copy("/bin/true", sbin.join("sendmail"))?;
        let script = format!(
            "set -e
             hostname {name}
             mount -t tmpfs none /usr/local/bin
             mkdir -m 755 /usr/local/bin/upper /usr/local/bin/work
             mount -t overlay none -o lowerdir={bin},upperdir=/usr/local/bin/upper,workdir=/usr/local/bin/work /usr/local/bin
             mount -t overlay none -o lowerdir={sbin}:/usr/sbin /usr/sbin
             mkdir -p /run/mount
             for d in /srv /mnt /var/lib /var/log /run/mount; do mount -t tmpfs none $d; done
             mkdir /srv/brickyard /mnt/brickyard
             mount --bind {srv} /srv/brickyard
             echo made
             exec sleep infinity",
            bin = bin.display(),
            sbin = sbin.display(),
            srv = dir.join("srv").display(),
        );
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).args(host.enter());
        command.args(["unshare", "--uts", "--mount", "--propagation", "private", "sh", "-c", &script]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut holder = command.spawn().context("cannot start `unshare --mount`")?;
        let stdout = holder.stdout.take().context("no standard output")?;
        let machine = Machine {
            name: name.to_owned(),
            host: host.clone(),
            holder,
            init: None,
            dir: dir.to_owned(),
            units: Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist/systemd"),
            services: BTreeMap::new(),
            starting: BTreeMap::new(),
        };
        let mut line = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut line)?;
        ensure!(line == "made\n", "machine {name} could not be made; its errors are above");
        Ok(machine)
    }

    /// A machine with a real systemd, as `tests/package/boot` describes it. The boot goes on after the return.
    pub fn boot(name: &str, host: &Host, layers: &str, dir: &Path) -> Result<Machine> {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let console = std::fs::File::create(dir.join("console"))?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).args(host.enter()).args(["unshare", "--mount"]);
        command.arg(tests.join("package/boot")).arg(layers).arg(dir);
        let holder = command.stdin(Stdio::null()).stdout(console).spawn().context("cannot start `boot`")?;
        let init =
            wait::until(&format!("systemd runs on {name}"), LIMIT, || descendant(holder.id(), "systemd"));
        Ok(Machine {
            name: name.to_owned(),
            host: host.clone(),
            holder,
            init: Some(init?),
            dir: dir.to_owned(),
            units: tests.join("../dist/systemd"),
            services: BTreeMap::new(),
            starting: BTreeMap::new(),
        })
    }

    /// A process that is in its namespaces.
    fn pid(&self) -> u32 {
        self.init.unwrap_or(self.holder.id())
    }

    /// What to put before a command so that it runs on this machine.
    pub fn enter(&self) -> Vec<OsString> {
        let kinds = ["--net", "--mount", "--uts"].into_iter().chain(self.init.map(|_| "--pid"));
        ["nsenter", &format!("--target={}", self.pid())]
            .into_iter()
            .chain(kinds)
            .chain(["--"])
            .map(OsString::from)
            .collect()
    }

    /// Its host name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The test's directory for it.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its place in the network.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The path by which the test reaches an absolute path on it.
    pub fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.pid()).into()
    }

    /// Signals all its processes except those named.
    pub fn signal_all(&self, signal: Signal, except: &[u32]) {
        for pid in self.processes().into_iter().filter(|pid| !except.contains(&(pid.as_raw_pid() as u32))) {
            // It may have ended since it was listed.
            let _ = rustix::process::kill_process(pid, signal);
        }
    }

    /// Gives it nginx, with the directories that Debian's package has.
    pub fn install_nginx(&mut self) -> Result<()> {
        let tools =
            std::env::var("BRICKYARD_TOOLS").context("BRICKYARD_TOOLS is not set: run `./dev test`")?;
        self.shell(&format!("cp '{tools}/nginx' /usr/local/bin && mkdir /var/lib/nginx /var/log/nginx"))
            .map(drop)
    }

    /// A command on it.
    pub fn run(&self, program: &str) -> Run {
        let enter = self.enter();
        Run::new(&enter[0]).args(&enter[1..]).arg(program).env("PATH", PATH)
    }

    /// A `brickyard` process on it that is not started yet. Blanks separate the arguments.
    pub fn process(&self, args: &str) -> Process {
        self.program("/usr/local/bin/brickyard", args)
    }

    /// The same for any program.
    pub fn program(&self, program: &str, args: &str) -> Process {
        let name = format!("{}: {args}", self.name);
        let args = args.split_whitespace().map(OsString::from).collect();
        Process::entering(&name, &self.host, self.enter(), Path::new(program), args)
    }

    /// Runs a line of a shell as an administrator would type it; it must succeed.
    pub fn shell(&mut self, line: &str) -> Result<String> {
        if let Some(rest) = line.strip_prefix("systemctl ") {
            self.systemctl(rest).with_context(|| format!("{}: {line}", self.name))?;
            return Ok(String::new());
        }
        let done = self.run("bash").args(["-ec", line]).limit(LIMIT).ok();
        Ok(done.with_context(|| format!("{}: {line}", self.name))?.text())
    }

    /// Where a file of its `/srv/brickyard` is for the test.
    pub fn file(&self, path: &str) -> Result<PathBuf> {
        let rest = path
            .strip_prefix("/srv/brickyard/")
            .with_context(|| format!("{path} is not below /srv/brickyard"))?;
        Ok(self.dir.join("srv").join(rest))
    }

    /// Does what systemd does with our units: runs what `ExecStart` says, and waits until that says that it
    /// is ready.
    fn systemctl(&mut self, rest: &str) -> Result<()> {
        let words: Vec<&str> = rest.split_whitespace().filter(|word| *word != "--now").collect();
        let [verb, unit] = words.as_slice() else { bail!("not understood") };
        match *verb {
            "enable" | "start" => self.start_service(unit),
            "stop" | "disable" => self.stop_service(unit),
            "restart" => {
                self.stop_service(unit)?;
                self.start_service(unit)
            }
            _ => bail!("not understood"),
        }
    }

    /// The units that run, without `.service`.
    pub fn services(&self) -> &BTreeMap<String, Process> {
        &self.services
    }

    /// Starts the units again that have failed, as `Restart=on-failure` does. It does not wait until they are ready.
    pub fn restart_failed(&mut self) -> Result<()> {
        let mut ended = Vec::new();
        for (unit, service) in &mut self.services {
            match service.try_end()?.map(|status| status.code()) {
                None if service.runs() => {}
                Some(Some(0 | 78)) => ended.push(unit.clone()),
                _ => {
                    eprintln!("{} has failed: {}", service.name(), service.log().tail(1));
                    self.starting.insert(unit.clone(), listen(&self.dir, unit)?);
                    service.spawn()?;
                }
            }
        }
        self.services.retain(|unit, _| !ended.contains(unit));
        Ok(())
    }

    fn stop_service(&mut self, unit: &str) -> Result<()> {
        let mut service = self.services.remove(unit).context("it does not run")?;
        // One that has failed, or is not ready, may end in any way.
        if self.starting.remove(unit).is_some_and(|socket| !has_said_ready(&socket))
            || service.try_end()?.is_some()
            || !service.runs()
        {
            return Ok(());
        }
        service.signal(Signal::TERM)?;
        // As systemd does, so that a stopped process gets the signal.
        service.signal(Signal::CONT)?;
        // The signal can meet a daemon that is ending by itself: with 1 if it has lost its lock or cannot get it, and with 78
        // if it was removed from the cluster. systemd's stop succeeds then too.
        let code = service.ended_with()?;
        let outcome =
            format!("{unit} ended with exit code {code} after SIGTERM:\n{}", service.log().tail(10));
        ensure!([0, 1, 78].contains(&code), "{outcome}");
        if code != 0 {
            eprintln!("{outcome}");
        }
        Ok(())
    }

    fn start_service(&mut self, unit: &str) -> Result<()> {
        self.begin_service(unit)?;
        let ready = wait::until_true(&format!("{unit} says that it is ready"), LIMIT, || self.is_ready(unit));
        ready.inspect_err(|_| {
            if let Some(service) = self.services.remove(unit) {
                eprintln!("-- log of {}, last lines:\n{}", service.name(), service.log().tail(20));
            }
        })
    }

    /// Whether a unit that runs has said that it is ready. It is an error if it has ended before that.
    pub fn is_ready(&mut self, unit: &str) -> Result<bool> {
        let service = self.services.get_mut(unit).context("it does not run")?;
        if self.starting.get(unit).is_none_or(has_said_ready) {
            self.starting.remove(unit);
            return Ok(true);
        }
        ensure!(
            service.try_end()?.is_none() && service.runs(),
            "Job for {unit} failed:\n{}",
            service.log().tail(20)
        );
        Ok(false)
    }

    /// Starts a unit, and does not wait for it.
    pub fn begin_service(&mut self, unit: &str) -> Result<()> {
        ensure!(!self.services.contains_key(unit), "it runs already");
        let (template, instance) = match unit.split_once('@') {
            Some((template, instance)) => (format!("{template}@"), instance),
            None => (unit.to_owned(), ""),
        };
        let path = self.units.join(format!("{template}.service"));
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(text.lines().any(|line| line == "Type=notify"), "{} is not Type=notify", path.display());
        let drop_in = self.path(&format!("/etc/systemd/system/{unit}.service.d/setup.conf"));
        let text = if drop_in.exists() { std::fs::read_to_string(drop_in)? } else { text };
        let line =
            text.lines().rev().find_map(|line| line.strip_prefix("ExecStart=")).context("no ExecStart")?;
        let line = line.replace("%i", instance);
        let mut words = line.split_whitespace();
        let program = PathBuf::from(words.next().context("an empty ExecStart")?);
        self.starting.insert(unit.to_owned(), listen(&self.dir, unit)?);
        let name = format!("{} {unit}", self.name);
        let mut service =
            Process::entering(&name, &self.host, self.enter(), &program, words.map(OsString::from).collect());
        service.set_env("NOTIFY_SOCKET", &socket_path(&self.dir, unit).to_string_lossy());
        service.set_env("PATH", PATH);
        service.spawn()?;
        self.services.insert(unit.to_owned(), service);
        Ok(())
    }

    /// Kills all its processes, as a power failure does, and waits for their end.
    pub fn kill_all(&mut self) -> Result<()> {
        // Stopped first, so that no process sees another one die.
        self.signal_all(Signal::STOP, &[]);
        wait::until_true(&format!("nothing runs on {} any more", self.name), LIMIT, || {
            self.signal_all(Signal::KILL, &[]);
            Ok(self.processes().is_empty())
        })?;
        self.services.clear();
        self.starting.clear();
        Ok(())
    }

    /// Signals the processes of the units whose names begin with `prefix`.
    pub fn signal_units(&self, prefix: &str, signal: Signal) -> Result<()> {
        let mut units = self.services.iter().filter(|(unit, _)| unit.starts_with(prefix));
        units.try_for_each(|(_, service)| service.signal(signal))
    }

    /// Signals the processes of `mount` and of its helper.
    pub fn signal_mounts(&self, signal: Signal) {
        let is_mount = |pid: &Pid| {
            let line = std::fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default();
            line.split(|byte| *byte == 0)
                .take(2)
                .any(|word| word == b"mount" || word.ends_with(b"mount.brickyard"))
        };
        for pid in self.processes().into_iter().filter(is_mount) {
            // It may have ended since it was listed.
            let _ = rustix::process::kill_process(pid, signal);
        }
    }

    /// Processes that run on it, but the one that holds its namespaces.
    fn processes(&self) -> Vec<Pid> {
        // The units of a real systemd can have their own mounts.
        let kind = if self.init.is_some() { "pid" } else { "mnt" };
        let own = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
        let Some(ours) = own(self.pid()) else { return Vec::new() };
        let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
        entries
            .flatten()
            .filter_map(|entry| entry.file_name().to_string_lossy().parse::<u32>().ok())
            .filter(|pid| *pid != self.holder.id() && own(*pid).as_ref() == Some(&ours))
            .filter_map(|pid| Pid::from_raw(pid as i32))
            .collect()
    }

    /// Stops its services, last started last; nothing may be left on it then.
    pub fn stop(&mut self) -> Result<()> {
        for (_, mut service) in std::mem::take(&mut self.services) {
            service.stop()?;
        }
        wait::until_true(&format!("nothing runs on {} any more", self.name), LIMIT, || {
            Ok(self.processes().is_empty())
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for service in self.services.values() {
            eprintln!("-- log of {}, last lines:\n{}", service.name(), service.log().tail(25));
        }
        self.services.clear();
        self.signal_all(Signal::KILL, &[]);
        // `boot` cleans up when its systemd has ended.
        if self.init.is_none() {
            let _ = self.holder.kill();
        }
        let _ = self.holder.wait();
    }
}
