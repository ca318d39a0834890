//! Connects a stream to QEMU's VNC server, which listens nowhere. The stream's owner is the authentication.

use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use files::{At, Result};
use ha::stream::{CHUNK_BYTES, Frame, Received, Receiver, Sender};
use parking_lot::Mutex;
use serde_json::json;

use super::qmp::Qmp;
use crate::qemu::Qemu;

/// The runner's own monitor, and whether it has been set up. It never stops or resumes the guest: only the supervisor
/// knows whether this run may go on.
#[derive(Debug)]
pub(super) struct Display(Mutex<(Qmp, bool)>);

fn this() -> &'static Path {
    Path::new("the display")
}

/// A QEMU that ends with unread input resets the connection. That counts as its end, with no bytes.
fn until_end<T: Default>(result: std::io::Result<T>) -> std::io::Result<T> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {
            Ok(T::default())
        }
        other => other,
    }
}

impl Display {
    /// Gives a machine its display.
    pub fn attach(qemu: &mut Qemu) -> Result<Display> {
        let (qmp, far) = Qmp::new()?;
        qemu.display();
        qemu.monitor(far).map(|()| Display(Mutex::new((qmp, false))))
    }

    fn connect(&self) -> Result<UnixStream> {
        let mut monitor = self.0.lock();
        let ((qmp, is_ready), (socket, far)) =
            (&mut *monitor, UnixStream::pair().at("make a socket for", this())?);
        if !*is_ready {
            qmp.order("qmp_capabilities")?;
            *is_ready = true;
        }
        qmp.give("viewer", far.as_fd())?;
        qmp.call("add_client", json!({ "protocol": "vnc", "fdname": "viewer", "skipauth": true }))
            .map(|_| socket)
    }

    /// Serves one viewer until it or QEMU ends the connection.
    pub fn serve(&self, mut receiver: Receiver, sender: &mut Sender) -> Result<i32> {
        let (socket, is_over) = (self.connect()?, AtomicBool::new(false));
        sender.send(&Frame::Started)?;
        // The end of one direction ends the other.
        let end = |result: Result<()>| {
            is_over.store(true, Ordering::Relaxed);
            // It fails only if the connection has ended already.
            let _ = socket.shutdown(Shutdown::Both);
            result
        };
        let mut to_qemu = || {
            while !is_over.load(Ordering::Relaxed) {
                match receiver.receive()? {
                    Received::Frame(Frame::Input(bytes)) => {
                        until_end((&socket).write_all(&bytes)).at("write to", this())?
                    }
                    Received::Frame(Frame::InputEnd) | Received::End => break,
                    Received::Frame(_) | Received::Nothing => {}
                }
            }
            Ok(())
        };
        let mut to_viewer = || {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let length @ 1.. = until_end((&socket).read(&mut buffer)).at("read from", this())? {
                sender.send(&Frame::Output(buffer[..length].to_vec()))?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let input = scope.spawn(|| end(to_qemu()));
            let output = end(to_viewer());
            input.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(output).map(|()| 0)
        })
    }
}
