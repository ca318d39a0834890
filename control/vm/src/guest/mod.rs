//! Commands inside a guest. `agent` runs one short line, and `command` builds commands of any length on that.

mod agent;
mod command;

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use files::{At, Result, refuse};
use parking_lot::{Mutex, MutexGuard};

use crate::qemu::Qemu;
use agent::Agent;
pub(crate) use command::{Input, PIECE_BYTES, Pipes};

/// A guest whose agent is silent for this long is not asked to sync its disks.
const READY_FOR_SYNC_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Guest(Mutex<Agent>);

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
        self.0.lock()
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

    /// Makes the guest write its caches to its disks.
    pub fn sync(&self) -> Result<()> {
        let begun = Instant::now();
        self.wait(|| match begun.elapsed() < READY_FOR_SYNC_WITHIN {
            true => Ok(()),
            false => refuse("the guest's agent does not answer".into()),
        })?;
        self.shell("sync").map(drop)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    /// A shell of this machine plays the guest on the port `exec`.
    pub(crate) fn with_guest<T>(work: impl FnOnce(&Guest) -> T) -> T {
        let (agent, [_unanswered, (_, socket)]) = Agent::new().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"while read -r line; do sh -c "$line" </dev/null; echo 'chatter'; done"#]);
        shell.stdin(OwnedFd::from(socket.try_clone().unwrap())).stdout(OwnedFd::from(socket));
        let (mut shell, guest) = (shell.spawn().unwrap(), Guest(Mutex::new(agent)));
        guest.wait(|| Ok(())).unwrap();
        let result = work(&guest);
        drop(guest);
        shell.wait().unwrap();
        result
    }
}
