//! Serves the tasks of one step on one host. All protocols share one port on the loopback, and each connection has a thread.

use std::io::{self, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use rustix::net::RecvFlags;

use crate::link::Link;
use crate::loopback;
use crate::message::{Assembler, Content, Fence, Message};
use crate::plan::{Plan, Protocols};
use crate::pmix::Pmix;
use crate::wire::{self, Store};

/// MPICH 5 refuses to choose if it is offered both PMI and PMIx. A user's `MPIR_CVAR_PMI_VERSION` overrides this variable.
const MPICH_PROTOCOL: &str = "MPICH_PMI_VERSION";

/// Whether a variable connects a process to a step or to `mpirun`. A new step or job must not inherit it.
pub fn is_task_variable(name: &str) -> bool {
    const OF_PMI: [&str; 7] = ["FD", "PORT", "ID", "RANK", "SIZE", "JOBID", "SPAWNED"];
    const OF_PMIX: [&str; 8] = [
        "NAMESPACE",
        "RANK",
        "HOSTNAME",
        "VERSION",
        "GDS_MODULE",
        "SECURITY_MODE",
        "BFROP_BUFFER_TYPE",
        "SYSTEM_TMPDIR",
    ];
    match name.split_once('_') {
        Some(("PMI", rest)) => OF_PMI.contains(&rest),
        Some(("PMIX", rest)) => {
            OF_PMIX.contains(&rest) || rest.starts_with("SERVER_") || rest.starts_with("DSTORE_")
        }
        _ => name == MPICH_PROTOCOL,
    }
}

struct Shared {
    link: Arc<Link>,
    store: Store,
    pmix: Pmix,
}

struct Port {
    listener: Arc<TcpListener>,
    address: SocketAddr,
    thread: JoinHandle<()>,
}

/// Serves the tasks of one step on one host. Dropping it ends its threads and its child process, and removes its files.
pub struct Server {
    shared: Arc<Shared>,
    assembler: Mutex<Assembler>,
    /// `None` if the step offers no protocol.
    port: Option<Port>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Server").field("plan", &self.shared.link.plan).finish_non_exhaustive()
    }
}

impl Server {
    /// `tmpdir` is a local directory, which only PMIx uses. `send` carries a message to the hub, and may block.
    ///
    /// # Errors
    /// The plan lacks this host, or no port can be opened.
    pub fn start(
        plan: Plan,
        tmpdir: &Path,
        send: impl Fn(Message) + Send + Sync + 'static,
    ) -> io::Result<Server> {
        if plan.own >= plan.hosts.len() {
            return Err(io::Error::other("the plan for MPI lacks this host"));
        }
        let has_port = plan.protocols != Protocols::None;
        let link = Arc::new(Link::new(plan, send));
        let shared =
            Arc::new(Shared { store: Store::new(link.clone()), pmix: Pmix::new(link.clone(), tmpdir), link });
        let port = has_port.then(|| Port::open(shared.clone())).transpose().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("can't open a port for MPI (--mpi=none needs none): {error}"),
            )
        })?;
        Ok(Server { shared, assembler: Mutex::default(), port })
    }

    /// Gives a task its variables, and removes those of an outer step. Call it when the command has all other variables.
    /// The task must inherit the descriptor that this may return.
    ///
    /// # Errors
    /// The step asks for PMIx, and libpmix cannot be loaded. Or the task's descriptor cannot be opened.
    pub fn prepare(&self, rank: u32, command: &mut Command) -> io::Result<Option<OwnedFd>> {
        let names = command.get_envs().filter_map(|(name, _)| name.to_str());
        let inherited: Vec<String> = names.filter(|name| is_task_variable(name)).map(str::to_owned).collect();
        for name in inherited {
            command.env_remove(name);
        }
        let Some(Port { address, .. }) = self.port else { return Ok(None) };
        let plan = &self.shared.link.plan;
        if plan.protocols == Protocols::Pmi2 {
            return give_descriptor(plan, rank, address, command).map(Some);
        }
        if plan.protocols == Protocols::Any {
            command.env("PMI_PORT", address.to_string());
            command.env("PMI_ID", rank.to_string());
            command.env(MPICH_PROTOCOL, "1");
        }
        self.shared.pmix.prepare(rank, address, command).map(|()| None).map_err(io::Error::other)
    }

    /// Takes a message from the hub. It waits for no task.
    pub fn receive(&self, message: Message) {
        let assembled = self.assembler.lock().add(&message);
        let result = assembled.and_then(|content| match content {
            Some(Content::Fence { fence: Fence::Pmi, data }) => self.shared.store.complete_fence(&data),
            Some(content) => {
                self.shared.pmix.receive(content);
                Ok(())
            }
            None => Ok(()),
        });
        if let Err(reason) = result {
            self.shared.link.fail(&reason);
        }
    }

    /// Call it before the task's end is reported to `srun`.
    pub fn task_ended(&self, rank: u32) {
        self.shared.link.task_ended(rank);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.link.close();
        self.shared.store.close();
        if let Some(port) = self.port.take() {
            // This makes `accept` fail. It fails itself only if the listener is shut down already.
            let _ = rustix::net::shutdown(&*port.listener, rustix::net::Shutdown::Both);
            self.shared.pmix.stop();
            let _a_panic_has_been_printed = port.thread.join();
        }
    }
}

impl Port {
    fn open(shared: Arc<Shared>) -> io::Result<Port> {
        let listener = Arc::new(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
        // All tasks of the host may connect at once, and the standard library leaves room for 128.
        rustix::net::listen(&*listener, i32::MAX)?;
        // Each connection inherits this.
        rustix::net::sockopt::set_tcp_nodelay(&*listener, true)?;
        let address = listener.local_addr()?;
        let copy = listener.clone();
        let thread = thread::Builder::new().name("pmi".into()).spawn(move || shared.accept_all(&copy))?;
        Ok(Port { listener, address, thread })
    }
}

impl Shared {
    fn accept_all(&self, listener: &TcpListener) {
        let uid = rustix::process::geteuid().as_raw();
        let mut streams: Vec<Weak<TcpStream>> = Vec::new();
        thread::scope(|scope| {
            let mut accept = || {
                let (stream, _) = listener.accept()?;
                if loopback::peer_uid(&stream)? == Some(uid) {
                    let stream = Arc::new(stream);
                    streams.retain(|stream| stream.strong_count() > 0);
                    streams.push(Arc::downgrade(&stream));
                    thread::Builder::new().spawn_scoped(scope, move || self.serve(&stream))?;
                }
                io::Result::Ok(())
            };
            let error = loop {
                match accept() {
                    Err(error) if error.kind() != io::ErrorKind::ConnectionAborted => break error,
                    _ => {}
                }
            };
            // After `drop`, the link sends nothing.
            self.link.fail(&format!("can't accept the connection of an MPI program: {error}"));
            for stream in streams.iter().filter_map(Weak::upgrade) {
                let _the_task_has_disconnected = stream.shutdown(Shutdown::Both);
            }
        });
    }

    /// A single task, such as a shell, may run programs at once, and goes on after one has crashed. libpmix can do neither.
    /// So there each connection has its own state.
    fn serve(&self, stream: &TcpStream) {
        if self.link.plan.size() > 1 {
            return self.serve_protocol(stream);
        }
        let link = self.link.clone();
        let own = Shared { store: Store::new(link.clone()), pmix: self.pmix.another(), link };
        own.serve_protocol(stream);
        own.pmix.stop();
    }

    fn serve_protocol(&self, stream: &TcpStream) {
        let mut first = [0];
        let result =
            match rustix::io::retry_on_intr(|| rustix::net::recv(stream, &mut first, RecvFlags::PEEK)) {
                // The task has disconnected.
                Ok((0, _)) | Err(_) => Ok(()),
                // PMI begins with `cmd=`, and PMIx with the number -1.
                Ok(_) if first == *b"c" => wire::serve(stream, &self.link, &self.store),
                Ok(_) => self.pmix.serve(stream),
            };
        if let Err(reason) = result {
            self.link.fail(&reason);
        }
    }
}

/// Connects the task in advance, as Slurm does. Some libraries use PMI-2 only if they find `PMI_FD`.
fn give_descriptor(
    plan: &Plan,
    rank: u32,
    address: SocketAddr,
    command: &mut Command,
) -> io::Result<OwnedFd> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.write_all(wire::introduction(rank).as_bytes())?;
    command.env("PMI_FD", stream.as_raw_fd().to_string());
    command.env("PMI_RANK", rank.to_string());
    command.env("PMI_SIZE", plan.size().to_string());
    command.env("PMI_JOBID", format!("{}.{}", plan.job, plan.step));
    Ok(stream.into())
}
