//! Forwards X connections from the tasks of a step to the display of its client.
//!
//! 1. The tasks' [`Display`] has a cookie of its own, in a file that only the user can read. A connection without that cookie
//!    is closed on the tasks' host (`only_the_steps_cookie_reaches_the_screen`).
//! 2. The cookie of the user's [`Screen`] never leaves the client.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use parking_lot::Mutex;

use ha::stream::Frame;

/// The port of display 0.
const FIRST_PORT: u16 = 6000;
/// The displays that a step may take. The lower ones are for the host's own X servers.
const DISPLAYS: std::ops::Range<u16> = 10..1000;
const COOKIE_NAME: &[u8] = b"MIT-MAGIC-COOKIE-1";
/// An entry of an authority file with this family is for every address.
const ANY_FAMILY: u16 = 0xffff;
/// The most connections of a display that have not shown their cookie, and the time that each has for it.
const UNCHECKED_MAX: usize = 64;
const CHECK_WITHIN: Duration = Duration::from_secs(5);
/// A connection is closed when its reader is this many pieces behind.
const BEHIND_MAX: usize = 256;
const PIECE_BYTES: usize = 64 << 10;

/// Any stream socket. Reading, writing and shutting down are the same calls for all kinds.
fn socket(fd: impl Into<OwnedFd>) -> UnixStream {
    UnixStream::from(fd.into())
}

/// The open connections at one end of a stream.
#[derive(Debug, Default)]
pub struct Connections(Mutex<BTreeMap<u32, SyncSender<Vec<u8>>>>);

impl Connections {
    fn all(&self) -> parking_lot::MutexGuard<'_, BTreeMap<u32, SyncSender<Vec<u8>>>> {
        self.0.lock()
    }

    /// Starts to write what arrives for this number to a socket.
    fn add(&self, number: u32, socket: &UnixStream) -> io::Result<()> {
        let (sender, pieces) = mpsc::sync_channel::<Vec<u8>>(BEHIND_MAX);
        let mut socket = socket.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            let _peer_has_closed = pieces.iter().try_for_each(|piece| socket.write_all(&piece));
            let _is_closed = socket.shutdown(Shutdown::Both);
        })?;
        self.all().insert(number, sender);
        Ok(())
    }

    /// Takes a [`Frame::X11`]. It never waits.
    pub fn receive(&self, number: u32, data: Vec<u8>) {
        let mut all = self.all();
        if data.is_empty() || all.get(&number).is_some_and(|writer| writer.try_send(data).is_err()) {
            all.remove(&number);
        }
    }
}

/// Sends what a socket has, and then its end.
fn pass_on(number: u32, mut socket: UnixStream, send: impl Fn(Frame) -> bool) {
    let mut buffer = vec![0; PIECE_BYTES];
    while let Ok(length @ 1..) = socket.read(&mut buffer) {
        if !send(Frame::X11(number, buffer[..length].to_vec())) {
            return;
        }
    }
    send(Frame::X11(number, Vec::new()));
}

/// The first message of a connection. `head` has the byte order and the protocol version.
fn greeting(head: [u8; 6], cookie: Option<&[u8]>) -> Vec<u8> {
    let texts = cookie.map_or([&[][..]; 2], |cookie| [COOKIE_NAME, cookie]);
    let mut bytes = head.to_vec();
    for length in [texts[0].len() as u16, texts[1].len() as u16, 0] {
        bytes.extend(if head[0] == b'B' { length.to_be_bytes() } else { length.to_le_bytes() });
    }
    for text in texts {
        bytes.extend(text);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

/// Reads the first message, and returns its head if it has the cookie.
fn check(client: &mut TcpStream, cookie: &[u8]) -> io::Result<[u8; 6]> {
    let mut head = [0; 6];
    client.set_read_timeout(Some(CHECK_WITHIN))?;
    client.read_exact(&mut head)?;
    let expected = greeting(head, Some(cookie));
    let mut rest = vec![0; expected.len() - head.len()];
    client.read_exact(&mut rest[..6])?;
    if rest[..4] != expected[6..10] {
        return Err(ErrorKind::PermissionDenied.into());
    }
    client.read_exact(&mut rest[6..])?;
    // The time that this takes shows nothing of the cookie, which ends the message.
    if rest.iter().rev().zip(cookie.iter().rev()).fold(0, |differs, (a, b)| differs | (a ^ b)) != 0 {
        return Err(ErrorKind::PermissionDenied.into());
    }
    client.set_read_timeout(None)?;
    client.set_nodelay(true).map(|()| head)
}

/// An entry of an authority file.
fn authority_entry(number: u16, cookie: &[u8]) -> Vec<u8> {
    let mut bytes = ANY_FAMILY.to_be_bytes().to_vec();
    for field in [&[][..], number.to_string().as_bytes(), COOKIE_NAME, cookie] {
        bytes.extend((field.len() as u16).to_be_bytes());
        bytes.extend(field);
    }
    bytes
}

/// The display of a step's tasks on one host. Dropping it closes all its connections.
#[derive(Debug)]
pub(super) struct Display {
    number: u16,
    authority: PathBuf,
    listener: UnixStream,
    connections: Arc<Connections>,
}

impl Display {
    pub fn open(tmpdir: &Path, reports: SyncSender<Frame>) -> io::Result<Display> {
        let listen =
            |number| Some((number, TcpListener::bind((Ipv4Addr::LOCALHOST, FIRST_PORT + number)).ok()?));
        let mut free = DISPLAYS.filter_map(listen);
        let (number, listener) = free.next().ok_or_else(|| io::Error::other("no display is free"))?;
        let mut cookie = [0; 16];
        File::open("/dev/urandom")?.read_exact(&mut cookie)?;
        let display = Display {
            number,
            authority: tmpdir.join(format!(".Xauthority.{}", files::disk::unique())),
            listener: socket(listener.try_clone()?),
            connections: Arc::default(),
        };
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&display.authority)?;
        file.write_all(&authority_entry(number, &cookie))?;
        let connections = display.connections.clone();
        std::thread::Builder::new().spawn(move || accept_all(&listener, cookie, &connections, &reports))?;
        Ok(display)
    }

    pub fn prepare(&self, command: &mut Command) {
        // With the name `localhost` a program could try IPv6 first, where another user may listen.
        command.env("DISPLAY", format!("127.0.0.1:{}.0", self.number)).env("XAUTHORITY", &self.authority);
    }

    pub fn receive(&self, number: u32, data: Vec<u8>) {
        self.connections.receive(number, data);
    }
}

impl Drop for Display {
    fn drop(&mut self) {
        let _ends_the_accepting_thread = self.listener.shutdown(Shutdown::Both);
        self.connections.all().clear();
        let _a_task_may_have_removed_it = std::fs::remove_file(&self.authority);
    }
}

fn accept_all(
    listener: &TcpListener,
    cookie: [u8; 16],
    connections: &Arc<Connections>,
    reports: &SyncSender<Frame>,
) {
    let unchecked = Arc::new(());
    for (client, number) in listener.incoming().map_while(Result::ok).zip(0..=u32::MAX) {
        if Arc::strong_count(&unchecked) > UNCHECKED_MAX {
            continue;
        }
        let counted = unchecked.clone();
        let connections = connections.clone();
        let reports = reports.clone();
        let serve = move || -> io::Result<()> {
            let mut client = client;
            let head = check(&mut client, &cookie)?;
            drop(counted);
            let client = socket(client);
            connections.add(number, &client)?;
            if reports.send(Frame::X11Open(number, head)).is_ok() {
                pass_on(number, client, |frame| reports.send(frame).is_ok());
            }
            Ok(())
        };
        // The program sees any failure as the end of its connection.
        let _detached = std::thread::Builder::new().spawn(serve);
    }
}

/// The user's own display.
#[derive(Debug, Clone)]
pub struct Screen {
    /// Empty for a display of this host without TCP.
    host: String,
    number: u16,
    /// The content of the authority file.
    authority: Vec<u8>,
}

impl Screen {
    /// The display that `DISPLAY` names.
    ///
    /// # Errors
    /// The variable is missing or wrong.
    pub fn from_environment() -> io::Result<Screen> {
        let name = std::env::var("DISPLAY").ok().filter(|name| !name.is_empty());
        let name =
            name.ok_or_else(|| io::Error::other("No DISPLAY variable set, cannot setup x11 forwarding."))?;
        let in_home = || Some(Path::new(&std::env::var_os("HOME")?).join(".Xauthority"));
        let path = std::env::var_os("XAUTHORITY").map(PathBuf::from).or_else(in_home);
        // A display need not ask for a cookie.
        let authority = path.and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
        Screen::new(&name, authority)
            .ok_or_else(|| io::Error::other(format!("DISPLAY={name} names no display")))
    }

    fn new(name: &str, authority: Vec<u8>) -> Option<Screen> {
        let (host, rest) = name.rsplit_once(':')?;
        let number =
            rest.split('.').next()?.parse().ok().filter(|number| *number <= u16::MAX - FIRST_PORT)?;
        let host = if host == "unix" { "" } else { host.trim_matches(['[', ']']) };
        Some(Screen { host: host.to_owned(), number, authority })
    }

    /// The cookie for this display at an address: a host's name, or the bytes of an IP address.
    fn cookie(&self, wanted: &[u8]) -> Option<&[u8]> {
        let own = self.number.to_string();
        let mut rest = &self.authority[..];
        loop {
            let family = u16::from_be_bytes(*rest.first_chunk()?);
            rest = &rest[2..];
            let mut fields = [&[][..]; 4];
            for field in &mut fields {
                let (length, after) = rest.split_first_chunk()?;
                (*field, rest) = after.split_at_checked(u16::from_be_bytes(*length).into())?;
            }
            let [address, number, name, cookie] = fields;
            let is_here = family == ANY_FAMILY || address == wanted;
            if is_here && (number.is_empty() || number == own.as_bytes()) && name == COOKIE_NAME {
                return Some(cookie);
            }
        }
    }

    /// Connects, and shows the cookie.
    fn connect(&self, head: [u8; 6]) -> io::Result<UnixStream> {
        let mut address = rustix::system::uname().nodename().to_bytes().to_vec();
        let mut server = if self.host.is_empty() {
            UnixStream::connect(format!("/tmp/.X11-unix/X{}", self.number))?
        } else {
            let server = TcpStream::connect((self.host.as_str(), FIRST_PORT + self.number))?;
            server.set_nodelay(true)?;
            match server.peer_addr()?.ip() {
                ip if ip.is_loopback() => {}
                IpAddr::V4(ip) => address = ip.octets().to_vec(),
                IpAddr::V6(ip) => address = ip.octets().to_vec(),
            }
            socket(server)
        };
        server.write_all(&greeting(head, self.cookie(&address))).map(|()| server)
    }

    /// Takes a [`Frame::X11Open`] of a host. `send` passes a frame to that host.
    ///
    /// # Errors
    /// The display cannot be reached. The host has been told.
    pub fn open(
        &self,
        connections: &Connections,
        number: u32,
        head: [u8; 6],
        send: impl Fn(Frame) -> bool + Clone + Send + 'static,
    ) -> io::Result<()> {
        let pass = send.clone();
        let opened = self.connect(head).and_then(|server| {
            connections.add(number, &server)?;
            std::thread::Builder::new().spawn(move || pass_on(number, server, pass)).map(drop)
        });
        opened.inspect_err(|_| _ = send(Frame::X11(number, Vec::new())))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const HEAD: [u8; 6] = *b"l\0\x0b\0\0\0";

    #[test]
    fn only_the_steps_cookie_reaches_the_screen() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let own = server.local_addr().unwrap().port() - FIRST_PORT;
        let authority = [authority_entry(own + 1, b"other"), authority_entry(own, b"real")].concat();
        let screen = Screen::new(&format!("127.0.0.1:{own}.0"), authority).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (report, reports) = mpsc::sync_channel(8);
        let display = Display::open(dir.path(), report).unwrap();
        let entry = std::fs::read(&display.authority).unwrap();
        let connect = |cookie: Option<&[u8]>| {
            let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, FIRST_PORT + display.number)).unwrap();
            client.write_all(&greeting(HEAD, cookie)).unwrap();
            client
        };
        for cookie in [None, Some(&[0; 16][..])] {
            assert_eq!(connect(cookie).read(&mut [0]).unwrap_or(0), 0);
        }
        let mut client = connect(Some(&entry[entry.len() - 16..]));
        assert_eq!(reports.recv().unwrap(), Frame::X11Open(2, HEAD));

        let (order, orders) = mpsc::channel();
        let connections = Connections::default();
        screen.open(&connections, 2, HEAD, move |frame| order.send(frame).is_ok()).unwrap();
        client.write_all(b"?").unwrap();
        let Frame::X11(number, data) = reports.recv().unwrap() else { panic!("no data") };
        connections.receive(number, data);
        let expected = [greeting(HEAD, Some(b"real")), b"?".to_vec()].concat();
        let mut found = vec![0; expected.len()];
        let mut accepted = server.accept().unwrap().0;
        accepted.read_exact(&mut found).and_then(|()| accepted.write_all(b"!")).unwrap();
        drop(accepted);
        for frame in orders {
            let Frame::X11(number, data) = frame else { panic!("{frame:?}") };
            display.receive(number, data);
        }
        assert_eq!((found, io::read_to_string(client).unwrap().as_str()), (expected, "!"));
        drop(display);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
