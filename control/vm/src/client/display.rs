//! `vm display`: VNC on the caller's loopback. Each connection becomes a stream to the VM's runner.
//!
//! Every local user can connect to a loopback port. A connection gets no byte unless the kernel says that its other end
//! belongs to the caller. The test is `only_the_caller_reaches_a_display` in `vms_hardware`.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use files::watch::POLL;
use files::{At, Error, Result, refuse, users};
use procfs::ProcError;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Client, me};
use crate::state::{Goal, Vm};
use crate::stream_kind::Kind;

/// The ports of the VNC displays 0 to 99.
const PORTS: Range<u16> = 5900..6000;
const VIEWERS_MAX: usize = 8;
/// How long a VM may take to start, and a viewer to take its data.
const PATIENCE: Duration = Duration::from_secs(30);

/// A port on which a VM's display is offered.
#[derive(Debug)]
pub struct Display<'a> {
    client: &'a Client,
    vm: String,
    listener: TcpListener,
    /// Where viewers connect.
    pub address: SocketAddr,
}

fn this() -> &'static Path {
    Path::new("the viewer")
}

/// The user whose open socket is the other end of a loopback connection.
fn user_of(peer: SocketAddr, own: SocketAddr) -> Result<Option<u32>> {
    // An IPv6 socket can connect to an IPv4 address.
    let is = |a: SocketAddr, b: SocketAddr| (a.ip().to_canonical(), a.port()) == (b.ip(), b.port());
    // The kernel can skip a line while other sockets come and go.
    for table in [procfs::net::tcp, procfs::net::tcp6].repeat(3) {
        let sockets = match table() {
            Err(ProcError::NotFound(_)) => continue,
            other => {
                other.map_err(|error| Error::Refused(format!("the user of a viewer is unknown: {error}")))?
            }
        };
        // A socket that is closed has no inode, and shows root as its user.
        let found = sockets
            .iter()
            .find(|one| one.inode != 0 && is(one.local_address, peer) && is(one.remote_address, own));
        if let Some(socket) = found {
            return Ok(Some(socket.uid));
        }
    }
    Ok(None)
}

impl Client {
    /// Listens on a port of the loopback, by default on the first free one from 5900.
    ///
    /// # Errors
    /// The VM is another user's, is not running or has no display, or the port is taken.
    pub fn display(&self, vm: &str, port: Option<u16>) -> Result<Display<'_>> {
        self.wait_for_run(vm, PATIENCE)?;
        if !self.machines()?.vms.get(vm).is_some_and(|vm| vm.spec.display) {
            return refuse(format!(
                "the VM {vm} has no display; `brickyard vm set {vm} --display on` adds one at its next start"
            ));
        }
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let listener = bind(port.or_else(|| PORTS.clone().find(|port| bind(*port).is_ok())).unwrap_or(0));
        let what = Path::new("the loopback");
        let listener =
            listener.and_then(|one| one.set_nonblocking(true).map(|()| one)).at("listen on", what)?;
        let address = listener.local_addr().at("listen on", what)?;
        Ok(Display { client: self, vm: vm.to_owned(), listener, address })
    }
}

impl Display<'_> {
    /// Serves viewers until the VM has stopped. `report` gets the reason for each one that is refused or cut off.
    ///
    /// # Errors
    /// The port or the VM's record cannot be used.
    pub fn serve(&self, report: impl Fn(Error) + Sync) -> Result<()> {
        let is_wanted = |vm: &Vm| vm.run.is_some() || vm.goal == Goal::Running || vm.restart;
        let (report, mut checked) = (&report, Instant::now());
        std::thread::scope(|scope| {
            let mut viewers: Vec<std::thread::ScopedJoinHandle<'_, ()>> = Vec::new();
            loop {
                if checked.elapsed() >= POLL {
                    if !self.client.machines()?.vms.get(&self.vm).is_some_and(is_wanted) {
                        return Ok(());
                    }
                    checked = Instant::now();
                }
                let Some((socket, peer)) = self.accept().at("accept", this())? else { continue };
                viewers.retain(|viewer| !viewer.is_finished());
                match self.admit(peer, viewers.len()) {
                    Ok(()) => viewers.push(scope.spawn(move || self.relay(socket).unwrap_or_else(report))),
                    Err(error) => report(error),
                }
            }
        })
    }

    /// `None` if nobody has connected for a second.
    fn accept(&self) -> std::io::Result<Option<(TcpStream, SocketAddr)>> {
        let second = Timespec { tv_sec: 1, tv_nsec: 0 };
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.listener, PollFlags::IN)], Some(&second)))?;
        match self.listener.accept() {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionAborted) => {
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    fn admit(&self, peer: SocketAddr, viewers: usize) -> Result<()> {
        match user_of(peer, self.address)? {
            Some(uid) if uid != me() => refuse(format!(
                "a viewer of {} is refused: only {} may connect",
                users::label(uid),
                users::label(me())
            )),
            None => refuse("a viewer is refused: its user is unknown".into()),
            Some(_) if viewers >= VIEWERS_MAX => {
                refuse(format!("a viewer is refused: {VIEWERS_MAX} are connected"))
            }
            Some(_) => Ok(()),
        }
    }

    fn relay(&self, mut socket: TcpStream) -> Result<()> {
        socket
            .set_nodelay(true)
            .and_then(|()| socket.set_write_timeout(Some(PATIENCE)))
            .at("set up", this())?;
        let mut input = socket.try_clone().at("set up", this())?;
        let (mut session, sender) =
            self.client.open_session(&self.vm, Kind::Display, Vec::new(), PATIENCE)?;
        session.feed(sender, move |to| {
            let mut buffer = [0; 4096];
            // A viewer that resets its connection has left like any other.
            while let Ok(length @ 1..) = input.read(&mut buffer) {
                to.write_all(&buffer[..length]).at("pass on the input of", this())?;
            }
            Ok(())
        })?;
        let mut errors = Vec::new();
        let result = loop {
            match session.next_output(&mut errors) {
                Ok(Some(bytes)) if socket.write_all(&bytes).is_ok() => {}
                other => break other.map(drop),
            }
        };
        // This ends the thread that reads. It fails only if the connection has ended already.
        let _ = socket.shutdown(Shutdown::Both);
        result
    }
}
