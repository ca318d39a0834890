//! Runs `brickyard drmaa` for one request.
//!
//! The program's standard input and output are one socket, because a write to a closed pipe would send SIGPIPE to the
//! application. A message is a list of fields that each end with NUL. The first one is the number of the others. A reply
//! begins with an error code. It does not depend on the exit status, which an application may collect itself.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::LazyLock;
use std::time::Duration;

use crate::error::{Error, Result, UNREACHABLE};

/// How often a caller is asked whether it still wants the reply.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Where the program is, from the library's directory: in a build, and in an installation.
const PLACES: [&str; 2] = ["brickyard", "../../bin/brickyard"];

/// The program that was installed with this library.
static OWN_PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let maps = std::fs::read("/proc/self/maps").ok()?;
    let library = mapped_file(&String::from_utf8_lossy(&maps), PLACES[0].as_ptr().addr())?;
    PLACES.iter().map(|place| library.with_file_name(place)).find(|program| program.is_file())
});

/// The file that a process has mapped at an address.
fn mapped_file(maps: &str, address: usize) -> Option<PathBuf> {
    maps.lines().find_map(|line| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        line.get(line.find('/')?..).filter(|_| range.contains(&address)).map(PathBuf::from)
    })
}

fn program() -> PathBuf {
    let named = std::env::var_os("BRICKYARD_PROGRAM").filter(|path| !path.is_empty()).map(PathBuf::from);
    named.or_else(|| OWN_PROGRAM.clone()).unwrap_or_else(|| "brickyard".into())
}

/// Returns the fields of the reply, or `None` if `is_wanted` has turned false first. An empty `contact` lets the program find
/// the cluster.
pub(crate) fn ask(
    contact: &str,
    request: &[String],
    is_wanted: impl Fn() -> bool,
) -> Result<Option<Vec<String>>> {
    let program = program();
    let failed =
        |error| Error::new(UNREACHABLE, format!("no reply from `{} drmaa`: {error}", program.display()));
    let (socket, mut child) = start(Command::new(&program), contact).map_err(failed)?;
    // The program ends when the socket is closed.
    let reply = converse(socket, request, is_wanted);
    // This fails only if the application has collected the child.
    let _ = child.wait();
    let Some(mut reply) = reply.map_err(failed)? else { return Ok(None) };
    match reply.first().and_then(|code| code.parse().ok()) {
        Some(0) => Ok(Some(reply.split_off(1))),
        Some(code) => Err(Error::new(code, reply[1..].concat())),
        None => Err(failed(ErrorKind::InvalidData.into())),
    }
}

fn start(mut command: Command, contact: &str) -> io::Result<(UnixStream, Child)> {
    let (ours, theirs) = UnixStream::pair()?;
    command.arg("drmaa").stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
    command.envs((!contact.is_empty()).then_some(("BRICKYARD_ROOT", contact)));
    // A signal to the application's process group, such as that of Ctrl-C, must not end the program.
    command.process_group(0);
    Ok((ours, command.spawn()?))
}

fn converse(
    mut socket: UnixStream,
    request: &[String],
    is_wanted: impl Fn() -> bool,
) -> io::Result<Option<Vec<String>>> {
    let mut exchange = || {
        socket.write_all(format!("{}\0{}\0", request.len(), request.join("\0")).as_bytes())?;
        socket.set_read_timeout(Some(CHECK_EVERY))?;
        let (mut bytes, mut buffer, mut fields) = (Vec::new(), vec![0; 64 << 10], 0);
        while count(&bytes).is_none_or(|count| fields <= count) {
            match socket.read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("it has ended early")),
                Ok(length) => {
                    fields += buffer[..length].iter().filter(|byte| **byte == 0).count();
                    bytes.extend_from_slice(&buffer[..length]);
                }
                Err(error) if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    return Err(error);
                }
                Err(_) if is_wanted() => {}
                Err(_) => return Ok(None),
            }
        }
        Ok(Some(String::from_utf8_lossy(&bytes).split_terminator('\0').skip(1).map(str::to_owned).collect()))
    };
    let reply = exchange();
    // A process that the application has forked meanwhile holds the socket too, so closing it would not be enough.
    let _closed_already = socket.shutdown(std::net::Shutdown::Both);
    reply
}

/// The first field of a message, once it is whole.
fn count(message: &[u8]) -> Option<usize> {
    str::from_utf8(&message[..message.iter().position(|byte| *byte == 0)?]).ok()?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_library_is_found_by_an_address_in_it() {
        let maps = "1000-2000 r-xp 0 08:01 5    /usr/bin/python3\n2000-3000 rw-p 0 00:00 0\n\
                    3000-4000 r--p 0 08:01 6    /opt/my dir/libdrmaa.so\n";
        assert_eq!(mapped_file(maps, 0x3000), Some("/opt/my dir/libdrmaa.so".into()));
        assert_eq!(mapped_file(maps, 0x2000), None);
    }

    #[test]
    fn the_program_is_outside_the_applications_process_group() {
        let mut command = Command::new("sh");
        command.args(["-c", "cut -d ' ' -f 5 /proc/$$/stat"]);
        let (mut socket, mut child) = start(command, "").unwrap();
        let mut group = String::new();
        socket.read_to_string(&mut group).unwrap();
        assert!(child.wait().unwrap().success());
        assert_eq!(group.trim(), child.id().to_string());
    }

    #[test]
    fn a_part_of_a_reply_is_an_error() {
        for (sent, expected) in [("3\x000\0\0a\0", Some("0,,a")), ("3\x000\0\0a", None), ("", None)] {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            theirs.write_all(sent.as_bytes()).unwrap();
            theirs.shutdown(std::net::Shutdown::Write).unwrap();
            let reply = converse(ours, &["contact".to_owned()], || true).ok().flatten();
            assert_eq!(reply.map(|fields| fields.join(",")).as_deref(), expected);
        }
    }
}
