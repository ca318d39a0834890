//! Plays `srun`: runs a script as the tasks of a step, with a server for each host and a hub.
//!
//! A host is a UTS namespace. All hosts share the loopback of the test's own network namespace.

use std::fs::File;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use brickyard_pmi::{Action, HostRanks, Hub, Message, Plan, Protocols, Server};
use rustix::process::{Pid, Signal, kill_process_group};

const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Both libraries avoid the loopback unless they are given it. Open MPI takes a task for one of `srun` by Slurm's variables.
/// Debian 12's MPICH often hangs in `MPI_Finalize` if it has only TCP, also under its own launcher.
const VARIABLES: [(&str, &str); 9] = [
    ("UCX_TLS", "posix,tcp,self"),
    ("UCX_NET_DEVICES", "lo"),
    ("OMPI_MCA_pml", "ob1"),
    ("OMPI_MCA_btl", "tcp,vader,self"),
    ("OMPI_MCA_btl_tcp_if_include", "lo"),
    ("OMPI_MCA_mpi_yield_when_idle", "1"),
    ("SLURM_JOBID", "7"),
    ("SLURM_NODELIST", "n[0-1]"),
    ("SLURM_STEP_ID", "0"),
];

pub struct Step<'a> {
    /// The ranks of each host.
    pub hosts: &'a [&'a [u32]],
    pub protocols: Protocols,
    pub variables: &'a [(&'a str, &'a str)],
}

impl Default for Step<'_> {
    fn default() -> Self {
        Step { hosts: &[&[0, 1], &[2, 3]], protocols: Protocols::Any, variables: &[] }
    }
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// In the order of the ranks.
    pub output: String,
    /// The hub's, or else the highest of the tasks.
    pub code: i32,
    /// What `srun` would print.
    pub error: String,
    /// From the hub to the first host.
    pub rounds: usize,
    /// To the hub.
    pub messages: usize,
}

enum Event {
    Message { from: usize, message: Message },
    End { rank: u32, code: i32 },
}

impl Step<'_> {
    /// The script runs in `dir`, and `RANK` is its rank.
    pub fn run(&self, dir: &Path, script: &str) -> Outcome {
        let tmpdir = tempfile::tempdir().unwrap();
        let host =
            |(place, ranks): (usize, &&[u32])| HostRanks { name: format!("n{place}"), ranks: ranks.to_vec() };
        let hosts = self.hosts.iter().enumerate().map(host).collect();
        let plan = Plan {
            name: tmpdir.path().display().to_string(),
            job: 7,
            step: 0,
            hosts,
            own: 0,
            protocols: self.protocols,
        };
        let (sender, events) = mpsc::channel();
        let start = |own| {
            let sender = sender.clone();
            let send = move |message| sender.send(Event::Message { from: own, message }).unwrap();
            Server::start(Plan { own, ..plan.clone() }, tmpdir.path(), send).unwrap()
        };
        let servers: Vec<Server> = (0..plan.hosts.len()).map(start).collect();
        let mut outcome = Outcome::default();
        let mut groups = Vec::new();
        std::thread::scope(|scope| {
            for (host, server) in plan.hosts.iter().zip(&servers) {
                for &rank in &host.ranks {
                    let mut command = self.command(dir, &host.name, rank, script);
                    match server.prepare(rank, &mut command) {
                        Ok(descriptor) => pass_on(descriptor, &mut command),
                        Err(error) => {
                            outcome.error = error.to_string();
                            outcome.code = 1;
                            continue;
                        }
                    }
                    let mut child = command.spawn().unwrap();
                    groups.push(Pid::from_child(&child));
                    let sender = &sender;
                    scope.spawn(move || {
                        let status = child.wait().unwrap();
                        server.task_ended(rank);
                        let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap());
                        sender.send(Event::End { rank, code }).unwrap();
                    });
                }
            }
            follow(Hub::new(&plan), &servers, &groups, &events, &mut outcome);
        });
        drop(servers);
        assert_eq!(tmpdir.path().read_dir().unwrap().count(), 0, "the servers have left files");
        let output = |rank| std::fs::read_to_string(dir.join(format!("out.{rank}"))).unwrap();
        outcome.output = (0..groups.len()).map(output).collect();
        outcome
    }

    fn command(&self, dir: &Path, host: &str, rank: u32, script: &str) -> Command {
        let mut command = Command::new("unshare");
        command
            .args(["--uts", "bash", "-c", &format!("hostname {host}; {script}")])
            .current_dir(dir)
            .process_group(0);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", dir).env("RANK", rank.to_string());
        // This lets the tests run with another version of libpmix.
        command.envs(std::env::vars().filter(|(name, _)| name == "BRICKYARD_PMIX_LIBRARY"));
        command.envs(VARIABLES).envs(self.variables.iter().copied());
        command.stdin(Stdio::null()).stdout(File::create(dir.join(format!("out.{rank}"))).unwrap());
        command
    }
}

/// Carries the messages until all tasks have ended.
fn follow(
    mut hub: Hub,
    servers: &[Server],
    groups: &[Pid],
    events: &mpsc::Receiver<Event>,
    outcome: &mut Outcome,
) {
    let mut running = groups.len();
    while running > 0 {
        let actions = match events.recv_timeout(SILENCE_MAX) {
            Ok(Event::Message { from, message }) => {
                outcome.messages += 1;
                hub.receive(from, message)
            }
            Ok(Event::End { rank, code }) => {
                running -= 1;
                if outcome.error.is_empty() {
                    outcome.code = outcome.code.max(code);
                }
                hub.task_ended(rank, code)
            }
            Err(_) => vec![Action::Abort { code: -1, text: "the step hangs".into() }],
        };
        for action in actions {
            match action {
                Action::Send { to, message } => {
                    outcome.rounds += usize::from(to == 0);
                    servers[to].receive(message);
                }
                Action::Abort { .. } if !outcome.error.is_empty() => {}
                Action::Abort { code, text } => {
                    outcome.code = code;
                    outcome.error = text;
                    for group in groups {
                        let _has_ended = kill_process_group(*group, Signal::KILL);
                    }
                }
            }
        }
    }
}

#[allow(unsafe_code)]
fn pass_on(descriptor: Option<std::os::fd::OwnedFd>, command: &mut Command) {
    let Some(descriptor) = descriptor else { return };
    // SAFETY: the closure makes one system call and allocates nothing, so it may run between fork and exec.
    unsafe {
        command.pre_exec(move || Ok(rustix::io::fcntl_setfd(&descriptor, rustix::io::FdFlags::empty())?))
    };
}
