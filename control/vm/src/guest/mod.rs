//! Commands inside a guest.
//!
//! A command runs in the background and writes to files in the guest's `/tmp`, which the host polls. So output arrives
//! while the command runs, and several commands can share the guest's agent. The script and its exit status lie in the
//! guest's memory, so a command also works while the guest's disk is full.

mod agent;

use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use files::{At, Result, disk, refuse};
use ha::stream::Frame;

use crate::qemu::Qemu;
use agent::Agent;

/// The bytes of a script in one request. Linux limits one argument to 128 KiB.
const UPLOAD_BYTES: usize = 32 << 10;
/// The bytes of each output in one answer.
const DOWNLOAD_BYTES: usize = 256 << 10;
/// Changes to a directory in the guest's memory.
const ENTER_MEMORY: &str = "{ cd /dev/shm || cd /dev; } 2>/dev/null";
const DISK_FULL: &str = "brickyard: the guest's disk is full, so output may be missing\n";
/// The longest pause between two polls of a quiet command.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Guest(Mutex<Agent>);

/// One poll of a command.
#[derive(Debug)]
struct Progress {
    is_alive: bool,
    status: Option<i32>,
    is_disk_full: bool,
    outputs: [Vec<u8>; 2],
}

impl Progress {
    fn parse(answer: &str) -> Option<Progress> {
        let parts: Vec<String> = answer.split(',').map(|part| part.split_whitespace().collect()).collect();
        let [alive, status, output, errors] = &parts[..] else { return None };
        let outputs = [BASE64_STANDARD.decode(output).ok()?, BASE64_STANDARD.decode(errors).ok()?];
        let (is_disk_full, status) = (status.ends_with('!'), status.trim_end_matches('!').parse().ok());
        Some(Progress { is_alive: alive == "0", status, is_disk_full, outputs })
    }
}

fn in_guest<T>(result: io::Result<T>) -> Result<T> {
    result.at("run a command in", Path::new("the VM"))
}

impl Guest {
    /// Gives a machine the ports of the guest's agent.
    pub fn attach(qemu: &mut Qemu) -> Result<Guest> {
        let (agent, ports) = in_guest(Agent::new())?;
        ports.into_iter().try_for_each(|(name, socket)| qemu.port(name, socket))?;
        Ok(Guest(Mutex::new(agent)))
    }

    fn agent(&self) -> MutexGuard<'_, Agent> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the guest's agent answers. `check` can end the wait with an error.
    pub fn wait(&self, mut check: impl FnMut() -> Result<()>) -> Result<()> {
        while !in_guest(self.agent().is_ready())? {
            check()?;
            // Lets other threads at the agent.
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn shell(&self, line: &str) -> Result<String> {
        in_guest(self.agent().shell(line))
    }

    /// Runs a shell script as root, and returns its exit status.
    ///
    /// `take` gets each piece of output, and `None` after each poll. If it fails, the script gets `SIGTERM`.
    pub fn run(&self, script: &str, mut take: impl FnMut(Option<Frame>) -> Result<()>) -> Result<i32> {
        let name = format!("brickyard.{}", disk::unique());
        let mut steps = vec![format!("{ENTER_MEMORY} && mkdir -m 700 {name} && cd {name} && : >script")];
        for chunk in script.as_bytes().chunks(UPLOAD_BYTES) {
            if steps.len() > 1 {
                let next = vec![format!("{ENTER_MEMORY} && cd {name}")];
                self.shell(&std::mem::replace(&mut steps, next).join(" && "))?;
            }
            steps.push(format!("echo {} | base64 -d >>script", BASE64_STANDARD.encode(chunk)));
        }
        // Other users of the guest can neither read the files nor put links in their place.
        steps.push(format!(
            "(umask 077; set -C; : >/tmp/{name}.1 && : >/tmp/{name}.2 && : >/tmp/{name}.probe)"
        ));
        let supervise = format!(
            "own=$PWD; cd /; sh $own/script >/tmp/{name}.1 2>/tmp/{name}.2; status=$?; \
             echo >/tmp/{name}.probe || status=$status!; echo $status >$own/status"
        );
        steps.push(format!("{{ setsid sh -c '{supervise}' >/dev/null 2>&1 & echo $! >pid; }}"));
        self.shell(&steps.join(" && "))?;
        let status = self.follow(&name, &mut take);
        let end = if status.is_ok() { String::new() } else { format!("kill -TERM -$(cat {name}/pid); ") };
        if let Err(error) = self.shell(&format!("{ENTER_MEMORY}; {end}rm -rf {name} /tmp/{name}.*")) {
            tracing::debug!(%error, "the command's files stay in the guest");
        }
        status
    }

    fn follow(&self, name: &str, take: &mut impl FnMut(Option<Frame>) -> Result<()>) -> Result<i32> {
        let (mut offsets, mut pause) = ([0, 0], Duration::from_millis(20));
        loop {
            let [output, errors] = [1, 2].map(|fd| {
                let (file, first) = (format!("/tmp/{name}.{fd}"), offsets[fd - 1] + 1);
                format!("[ ! -s {file} ] || tail -c +{first} {file} | head -c {DOWNLOAD_BYTES} | base64")
            });
            let state = format!(
                "read pid <{name}/pid && kill -0 $pid; echo $?,; read status <{name}/status; echo $status,"
            );
            let answer = self
                .shell(&format!("{ENTER_MEMORY}; {{ {state}; {output}; echo ,; {errors}; }} 2>/dev/null"))?;
            let Some(Progress { is_alive, status, is_disk_full, outputs }) = Progress::parse(&answer) else {
                return refuse(
                    "the guest's answer is invalid: it needs sh, base64, head, tail and setsid".into(),
                );
            };
            let has_more = outputs.iter().any(|output| output.len() == DOWNLOAD_BYTES);
            for ((output, offset), frame) in
                outputs.into_iter().zip(&mut offsets).zip([Frame::Output, Frame::Errors])
            {
                *offset += output.len();
                if !output.is_empty() {
                    take(Some(frame(output)))?;
                }
            }
            match status {
                _ if has_more => {}
                Some(status) if is_disk_full => {
                    return take(Some(Frame::Errors(DISK_FULL.into()))).map(|()| status);
                }
                Some(status) => return Ok(status),
                None if !is_alive => {
                    return refuse("the command has vanished: the guest has restarted or killed it".into());
                }
                None => std::thread::sleep(pause),
            }
            take(None)?;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    /// A shell of this machine plays the guest on the port `exec`.
    #[test]
    fn a_long_script_with_binary_output_runs_through_the_line_port() {
        let (agent, [_unanswered, (_, socket)]) = Agent::new().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"while read -r line; do sh -c "$line" </dev/null; echo 'chatter'; done"#]);
        shell.stdin(OwnedFd::from(socket.try_clone().unwrap())).stdout(OwnedFd::from(socket));
        let (mut shell, guest) = (shell.spawn().unwrap(), Guest(Mutex::new(agent)));
        guest.wait(|| Ok(())).unwrap();
        let script =
            "# it's a comment\n".repeat(5000) + "head -c 600000 /dev/zero; printf 'a,\\377' >&2; exit 3";
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        let status = guest.run(&script, |frame| {
            match frame {
                Some(Frame::Output(bytes)) => output.extend(bytes),
                Some(Frame::Errors(bytes)) => errors.extend(bytes),
                _ => {}
            }
            Ok(())
        });
        assert_eq!((status.unwrap(), output == vec![0; 600_000], errors), (3, true, b"a,\xff".to_vec()));
        drop(guest);
        shell.wait().unwrap();
    }
}
