//! PMIx. libpmix allows one server in a process, so each step that needs it gets a child process.
//!
//! The tasks connect to the step's port. The first connection starts the child, and each is relayed to libpmix's own port.
//!
//! - `child`: that process
//! - `connections`: keeps successive programs apart
//! - `library`: the C interface of libpmix
//! - `upcalls`: what libpmix asks of the child
//! - `port`: locks libpmix's own port

mod channel;
mod child;
mod connections;
#[allow(unsafe_code)]
mod library;
mod port;
#[allow(unsafe_code)]
mod upcalls;

use std::fs::File;
use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;

use self::channel::{Order, Ready, Report, Setup};
pub use self::child::main;
use self::connections::Connections;
use crate::link::{Link, printable};
use crate::loopback::{self, Key};
use crate::message::Content;
use crate::plan::Protocols;

/// The hidden subcommand that runs [`main`].
pub const NAME: &str = "pmix-server";
/// The library of PMIx 2 and later.
const LIBRARY: &str = "libpmix.so.2";
/// A variable of the tasks that names another library.
const LIBRARY_VARIABLE: &str = "BRICKYARD_PMIX_LIBRARY";
const START_WITHIN: Duration = Duration::from_secs(60);
/// The time in which libpmix removes the files that its clients have registered.
const STOP_WITHIN: Duration = Duration::from_secs(2);
/// The child's standard error, in its directory.
const LOG: &str = "log";

pub struct Pmix {
    link: Arc<Link>,
    tmpdir: PathBuf,
    library: OnceLock<String>,
    /// Orders wait here until the child runs. `None` ends it.
    orders: Sender<Option<Order>>,
    unread_orders: Mutex<Option<Receiver<Option<Order>>>>,
    started: OnceLock<Result<Endpoint, String>>,
    process: Mutex<Option<Process>>,
    connections: Arc<Connections>,
    is_stopping: Arc<AtomicBool>,
}

#[derive(Clone, Copy)]
struct Endpoint {
    ready: Ready,
    key: Key,
}

struct Process {
    child: Child,
    socket: Arc<UnixStream>,
    threads: Vec<JoinHandle<()>>,
    directory: TempDir,
}

impl Pmix {
    pub fn new(link: Arc<Link>, tmpdir: &Path) -> Pmix {
        let (orders, unread_orders) = mpsc::channel();
        Pmix {
            link,
            tmpdir: tmpdir.to_owned(),
            library: OnceLock::new(),
            orders,
            unread_orders: Mutex::new(Some(unread_orders)),
            started: OnceLock::new(),
            process: Mutex::default(),
            connections: Arc::default(),
            is_stopping: Arc::default(),
        }
    }

    /// One with the same settings and a child of its own.
    pub fn another(&self) -> Pmix {
        Pmix { library: self.library.clone(), ..Pmix::new(self.link.clone(), &self.tmpdir) }
    }

    /// Sets the variables that libpmix would set. Only `--mpi=pmix` loads the library now.
    pub fn prepare(&self, rank: u32, address: SocketAddr, command: &mut Command) -> Result<(), String> {
        let plan = &self.link.plan;
        self.library.get_or_init(|| {
            let value =
                command.get_envs().find(|(name, _)| *name == LIBRARY_VARIABLE).and_then(|(_, value)| value);
            value
                .filter(|value| !value.is_empty())
                .map_or(LIBRARY.into(), |value| value.to_string_lossy().into())
        });
        // A client takes the newest version that it knows, so a client of PMIx 3 ignores the others.
        let mut versions = vec!["2", "21", "3"];
        if plan.protocols != Protocols::Pmix || self.endpoint()?.ready.major_version >= 4 {
            versions.extend(["4", "41"]);
        }
        let uri = format!("{}.{};tcp4://{address}", child::server_namespace(plan), plan.own);
        for version in versions {
            command.env(format!("PMIX_SERVER_URI{version}"), &uri);
        }
        command.env("PMIX_NAMESPACE", plan.namespace());
        command.env("PMIX_RANK", rank.to_string());
        command.env("PMIX_HOSTNAME", &plan.own_host().name);
        command.envs(child::SHARED_SETTINGS);
        Ok(())
    }

    pub fn receive(&self, content: Content) {
        let _the_child_has_ended = self.orders.send(Some(Order::FromHub(content)));
    }

    /// Relays a task's connection until libpmix closes it.
    pub fn serve(&self, task: &TcpStream) -> Result<(), String> {
        let Endpoint { ready, key } = self.endpoint()?;
        let copy = |mut from: &TcpStream, mut to: &TcpStream, how: Shutdown| {
            // The hub judges the end of a task, and `follow` that of the child.
            let _one_side_has_disconnected = io::copy(&mut from, &mut to);
            let _is_closed_already = to.shutdown(how);
        };
        let relay = || {
            let library = loopback::connect_with_key(ready.address, &key)?;
            library.set_nodelay(true)?;
            thread::scope(|scope| {
                thread::Builder::new().spawn_scoped(scope, || copy(task, &library, Shutdown::Write))?;
                copy(&library, task, Shutdown::Both);
                io::Result::Ok(())
            })
        };
        self.connections
            .admit(relay)
            .map_err(|error| format!("can't connect a task to the PMIx server: {error}"))
    }

    /// Ends the child. None starts afterwards.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.started.get_or_init(|| Err("the step has ended".into()));
        let _the_child_has_ended = self.orders.send(None);
        let process = self.process.lock().take();
        drop(process);
    }

    fn endpoint(&self) -> Result<Endpoint, String> {
        let start = || self.start().map_err(|error| format!("can't start the PMIx server: {error}"));
        self.started.get_or_init(start).clone()
    }

    fn start(&self) -> io::Result<Endpoint> {
        let mut key = Key::default();
        rustix::rand::getrandom(&mut key, rustix::rand::GetRandomFlags::empty())?;
        let mut slot = self.process.lock();
        let process = slot.insert(Process::spawn(&self.tmpdir)?);
        let directory = process.directory.path().to_owned();
        let log = directory.join(LOG);
        let library = self.library.get().map_or(LIBRARY, String::as_str).to_owned();
        let setup = Setup { plan: self.link.plan.clone(), library, directory, key };
        process.socket.set_read_timeout(Some(START_WITHIN))?;
        let ready = channel::write(&process.socket, &setup).and_then(|()| channel::read(&process.socket));
        let ready: channel::Ready = ready.map_err(|error| io::Error::other(failure(&log, &error)))?;
        process.socket.set_read_timeout(None)?;

        let socket = process.socket.clone();
        let orders = self.unread_orders.lock().take();
        process.threads.push(thread::Builder::new().spawn(move || {
            // The other thread reports the end of the child.
            let _ = orders
                .into_iter()
                .flatten()
                .map_while(|order| order)
                .try_for_each(|order| channel::write(&socket, &order));
            let _ = socket.shutdown(Shutdown::Write);
        })?);
        let socket = process.socket.clone();
        let link = self.link.clone();
        let orders = self.orders.clone();
        let connections = self.connections.clone();
        let is_stopping = self.is_stopping.clone();
        process.threads.push(thread::Builder::new().spawn(move || {
            let error = follow(&socket, &link, &connections, &orders, ready.major_version);
            if !is_stopping.load(Ordering::SeqCst) {
                link.fail(&format!("the PMIx server has ended: {}", failure(&log, &error)));
            }
        })?);
        Ok(Endpoint { ready, key })
    }
}

/// Handles the child's reports until it has ended.
fn follow(
    socket: &UnixStream,
    link: &Link,
    connections: &Connections,
    orders: &Sender<Option<Order>>,
    major_version: u32,
) -> io::Error {
    loop {
        let order = match channel::read(socket) {
            Err(error) => return error,
            Ok(Report::Init { rank }) => {
                match link.program_started(rank) {
                    // Its first fence would never complete.
                    Ok(2..) if major_version < 4 && link.plan.size() > 1 => link.fail(&format!(
                        "libpmix {major_version} serves only one MPI program in a step: call srun for each, \
                         or install libpmix 4 or later"
                    )),
                    Ok(_) => {}
                    Err(reason) => link.fail(&reason),
                }
                None
            }
            Ok(Report::Finalize { rank }) => {
                link.program_finished(rank);
                // Otherwise a task has yet to connect for a program that another one runs.
                if link.are_tasks_in_one_program() {
                    connections.end_program();
                }
                Some(Order::Release { rank })
            }
            Ok(Report::Abort { rank, code, reason }) => {
                (!link.abort(rank, code, &reason)).then_some(Order::Release { rank })
            }
            Ok(Report::ToHub(Content::Fence { fence, data })) => {
                link.arrive(fence.clone(), data).map(|data| Order::FromHub(Content::Fence { fence, data }))
            }
            Ok(Report::ToHub(content)) => {
                link.send(&content);
                None
            }
        };
        if order.is_some() {
            let _the_step_has_ended = orders.send(order);
        }
    }
}

/// What the child has printed, or else what has become of its socket.
fn failure(log: &Path, error: &io::Error) -> String {
    let mut bytes = Vec::new();
    match File::open(log).and_then(|file| file.take(4096).read_to_end(&mut bytes)) {
        Ok(1..) => printable(&String::from_utf8_lossy(&bytes)),
        _ if error.kind() == io::ErrorKind::WouldBlock => format!("it has not answered in {START_WITHIN:?}"),
        _ => "it has crashed or was killed".into(),
    }
}

impl Process {
    fn spawn(tmpdir: &Path) -> io::Result<Process> {
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("pmix.").permissions(private).tempdir_in(tmpdir)?;
        let (socket, childs_socket) = UnixStream::pair()?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("brickyard").arg(NAME).current_dir("/").process_group(0);
        // The environment differs between `srun` and a task server, and all hosts need the same library and settings.
        command.env_clear().envs(child::SHARED_SETTINGS).envs(child::OWN_SETTINGS);
        command.stdin(OwnedFd::from(childs_socket)).stdout(Stdio::null());
        command.stderr(File::create_new(directory.path().join(LOG))?);
        Ok(Process { child: command.spawn()?, socket: Arc::new(socket), threads: Vec::new(), directory })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let deadline = Instant::now() + STOP_WITHIN;
        while matches!(self.child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                let _has_just_ended = self.child.kill();
            }
            thread::sleep(Duration::from_millis(1));
        }
        for thread in self.threads.drain(..) {
            let _a_panic_has_been_printed = thread.join();
        }
    }
}
