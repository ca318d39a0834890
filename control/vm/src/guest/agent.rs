//! Runs one short line of shell code in a guest, through either of two ports.
//!
//! | port | protocol |
//! |---|---|
//! | `org.qemu.guest_agent.0` | qemu-guest-agent's `guest-exec` |
//! | `exec` | The guest gives each line to `sh -c` and sends back its output. |

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use files::disk;
use serde_json::{Value, json};

use super::command::UPLOAD_BYTES;
use crate::port::Port;

/// A guest that is slower than this counts as not answering.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
const OUTPUT_MAX: usize = 2 << 20;
/// How long each port is listened to at a time, and how often a ping is repeated.
const LISTEN_FOR: Duration = Duration::from_millis(50);
const PING_EVERY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Json,
    Lines,
}

#[derive(Debug)]
pub(super) struct Agent {
    json: Port,
    lines: Port,
    /// The one on which the guest has answered.
    protocol: Option<Protocol>,
    /// Marks the answers to the current pings.
    ping: String,
    pinged: Option<Instant>,
}

fn silent() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "the guest's agent does not answer")
}

/// The next line that `accept` takes. Others are answers to requests that have timed out.
fn expect<T>(
    port: &mut Port,
    deadline: Instant,
    mut accept: impl FnMut(&[u8]) -> Option<T>,
) -> io::Result<Option<T>> {
    while let Some(line) = port.line(deadline)? {
        if let found @ Some(_) = accept(&line) {
            return Ok(found);
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(None)
}

fn reply_to(id: &str, line: &[u8]) -> Option<Value> {
    serde_json::from_slice::<Value>(line).ok().filter(|reply| reply["id"] == id)
}

impl Agent {
    /// An agent, and the ports that QEMU has to offer.
    pub fn new() -> io::Result<(Agent, [(&'static str, UnixStream); 2])> {
        let ((json, far_json), (lines, far_lines)) = (Port::pair()?, Port::pair()?);
        let agent = Agent { json, lines, protocol: None, ping: disk::unique(), pinged: None };
        Ok((agent, [("org.qemu.guest_agent.0", far_json), ("exec", far_lines)]))
    }

    /// Waits a short time for the guest to answer on either port.
    pub fn is_ready(&mut self) -> io::Result<bool> {
        if self.protocol.is_some() {
            return Ok(true);
        }
        let (id, soon) = (&self.ping, || Instant::now() + LISTEN_FOR);
        if self.pinged.is_none_or(|at| at.elapsed() >= PING_EVERY) {
            self.pinged = Some(Instant::now());
            // 0xff and the newline make the guest drop a request that it has got only in part.
            let json =
                [b"\xff", format!("{}\n", json!({ "execute": "guest-ping", "id": id })).as_bytes()].concat();
            for (port, ping) in [(&mut self.json, json), (&mut self.lines, format!("\necho {id}\n").into())] {
                match port.send(&ping, soon()) {
                    // Nothing reads this port.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    other => other?,
                }
            }
        }
        self.protocol = match expect(&mut self.json, soon(), |line| reply_to(id, line))? {
            Some(_) => Some(Protocol::Json),
            None => {
                expect(&mut self.lines, soon(), |line| (line == id.as_bytes()).then_some(Protocol::Lines))?
            }
        };
        Ok(self.protocol.is_some())
    }

    /// The output of a line that has to succeed.
    pub fn shell(&mut self, line: &str) -> io::Result<String> {
        self.shell_with(line, &[])
    }

    /// Gives bytes to a line that appends its input to a file. The line may run several times.
    pub fn append(&mut self, line: &str, bytes: &[u8]) -> io::Result<()> {
        let most = if self.protocol == Some(Protocol::Json) { usize::MAX } else { UPLOAD_BYTES };
        bytes.chunks(most).try_for_each(|input| self.shell_with(line, input).map(drop))
    }

    fn shell_with(&mut self, line: &str, input: &[u8]) -> io::Result<String> {
        let (input, deadline) = (BASE64_STANDARD.encode(input), Instant::now() + ANSWER_WITHIN);
        let line = match self.protocol {
            _ if input.is_empty() => format!("exec 2>&1 </dev/null; {line}"),
            Some(Protocol::Json) => format!("exec 2>&1; {line}"),
            _ => format!("exec 2>&1; echo {input} | base64 -d | {{ {line}; }}"),
        };
        let answer = match self.protocol.ok_or_else(silent)? {
            Protocol::Json => self.through_json(&line, input, deadline),
            Protocol::Lines => self.through_lines(&line, deadline),
        };
        let (has_succeeded, output) =
            answer.inspect_err(|_| (self.protocol, self.ping) = (None, disk::unique()))?;
        let output = String::from_utf8_lossy(&output).into_owned();
        if has_succeeded {
            Ok(output)
        } else {
            Err(io::Error::other(format!("in the guest: {:.300}", output.trim())))
        }
    }

    fn call(&mut self, command: &str, arguments: Value, deadline: Instant) -> io::Result<Value> {
        let id = disk::unique();
        let request = json!({ "execute": command, "arguments": arguments, "id": id });
        self.json.send(format!("{request}\n").as_bytes(), deadline)?;
        let mut reply = expect(&mut self.json, deadline, |line| reply_to(&id, line))?.ok_or_else(silent)?;
        match reply["error"]["desc"].as_str() {
            Some(error) => Err(io::Error::other(format!("the guest's agent says: {error:.300}"))),
            None => Ok(reply["return"].take()),
        }
    }

    /// `input` is in Base64.
    fn through_json(&mut self, line: &str, input: String, deadline: Instant) -> io::Result<(bool, Vec<u8>)> {
        let mut arguments = json!({ "path": "/bin/sh", "arg": ["-c", line], "capture-output": true });
        if !input.is_empty() {
            arguments["input-data"] = input.into();
        }
        let started = self.call("guest-exec", arguments, deadline)?;
        let mut pause = Duration::from_millis(5);
        while Instant::now() < deadline {
            std::thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(100));
            // An agent that has been started again does not know the process.
            let status = self.call("guest-exec-status", json!({ "pid": started["pid"] }), deadline).map_err(
                |error| match error.kind() {
                    ErrorKind::Other => io::Error::other("the guest or its agent has restarted"),
                    _ => error,
                },
            )?;
            if status["exited"] == true {
                let output = BASE64_STANDARD.decode(status["out-data"].as_str().unwrap_or_default());
                return Ok((status["exitcode"] == 0, output.map_err(io::Error::other)?));
            }
        }
        Err(silent())
    }

    fn through_lines(&mut self, line: &str, deadline: Instant) -> io::Result<(bool, Vec<u8>)> {
        let (mark, mut output) = (disk::unique(), Vec::new());
        self.lines
            .send(format!("echo {mark}; ({line}); printf '\\n{mark} %d\\n' $?\n").as_bytes(), deadline)?;
        expect(&mut self.lines, deadline, |line| (line == mark.as_bytes()).then_some(()))?
            .ok_or_else(silent)?;
        let status = expect(&mut self.lines, deadline, |line| {
            let status = line.strip_prefix(mark.as_bytes()).map(|status| status == b" 0");
            if status.is_none() && output.len() < OUTPUT_MAX {
                output.extend(line.iter().chain(b"\n"));
            }
            status
        });
        Ok((status?.ok_or_else(silent)?, output))
    }
}
