//! The member list of a service, and the `on_change` command that follows it.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::{At, Result, Stop, WarnOnce};
use ha::hook;

use crate::config::Config;
use crate::directory::{Entry, Files, MEMBERS, State};

/// The pause before an `on_change` command that has failed runs again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How long `on_change` waits for the file `members`. Nobody can write it while all bricks are full.
const WAIT_FOR_FILE: Duration = Duration::from_secs(5);

fn list(entries: &[Entry]) -> String {
    let up = entries.iter().filter(|entry| entry.state == State::Up);
    let mut lines: Vec<_> = up.map(|entry| format!("{} {}\n", entry.host, entry.address)).collect();
    lines.sort_unstable();
    lines.concat()
}

/// Brings the file `members` up to date if that is this host's turn. It is the turn of the host with the first entry,
/// and everybody's if there is no entry.
pub(crate) fn publish(files: &Files, entries: &[Entry], host: &str) -> Result<()> {
    if entries.first().is_none_or(|first| first.host == host) {
        files.update(MEMBERS, &list(entries), 0o644)?;
    }
    Ok(())
}

/// A command and the member list that it is run for.
#[derive(Debug, PartialEq, Eq)]
struct Call {
    command: String,
    members: String,
    /// Whether the file has this list. The command may read the file, so it runs again once that is right.
    is_in_file: bool,
}

/// Runs `on_change` once for each state of the list that it sees, and one call at a time.
#[derive(Debug, Default)]
pub(crate) struct OnChange {
    done: Option<Call>,
    running: Option<JoinHandle<Result<Call, String>>>,
    failed: Option<Instant>,
    /// Since when the file has differed from the entries.
    outdated_since: Option<Instant>,
    warn_once: WarnOnce,
}

impl OnChange {
    pub fn tend(&mut self, command: &str, config: &Config, files: &Files) -> Result<()> {
        if let Some(ended) = self.running.take_if(|running| running.is_finished()) {
            match ended.join().unwrap_or_else(|_| Err("its thread has panicked".into())) {
                Ok(call) => *self = OnChange { done: Some(call), ..OnChange::default() },
                Err(error) => {
                    self.warn_once.warn("on_change failed and is tried again every 5 s", &error);
                    (self.done, self.failed) = (None, Some(Instant::now()));
                }
            }
        }
        if self.running.is_some() || self.failed.is_some_and(|at| at.elapsed() < RETRY_PAUSE) {
            return Ok(());
        }
        let Some(call) = self.next_call(command, files, Instant::now())? else { return Ok(()) };
        if self.done.as_ref() != Some(&call) {
            let mut variables = config.variables();
            variables.push(("BRICKYARD_MEMBERS".into(), call.members.trim_end().to_owned()));
            let run =
                move || hook::run(&call.command, &variables, hook::TIME_LIMIT, &Stop::new()).map(|()| call);
            let thread = std::thread::Builder::new().name("on_change".into()).spawn(run);
            self.running = Some(thread.at("run on_change of", &files.file())?);
        }
        Ok(())
    }

    /// The call for the present entries. `None` while it waits for the file.
    fn next_call(&mut self, command: &str, files: &Files, now: Instant) -> Result<Option<Call>> {
        let members = list(&files.entries()?);
        let is_in_file = files.read(MEMBERS)?.as_ref() == Some(&members);
        self.outdated_since = (!is_in_file).then_some(self.outdated_since.unwrap_or(now));
        let is_due = self.outdated_since.is_none_or(|since| now.duration_since(since) >= WAIT_FOR_FILE);
        Ok(is_due.then(|| Call { command: command.to_owned(), members, is_in_file }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::layout::Layout;

    use super::*;

    #[test]
    fn on_change_gets_the_members_that_the_file_lacks() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[crate::paths::create]).unwrap();
        let files = Files::new(&Layout::new(dir.path()), "web").unwrap();
        files.make_directories().unwrap();
        files.update(MEMBERS, "old 10.0.0.1\n", 0o644).unwrap();
        std::fs::write(files.instances().join("0,new,10.0.0.2,up,1"), "").unwrap();
        let mut on_change = OnChange::default();
        let begun = Instant::now();
        let mut call_after = |wait: Duration| on_change.next_call("true", &files, begun + wait).unwrap();
        let call = |is_in_file| Call { command: "true".into(), members: "new 10.0.0.2\n".into(), is_in_file };
        assert_eq!(call_after(Duration::ZERO), None);
        assert_eq!(call_after(WAIT_FOR_FILE), Some(call(false)));
        publish(&files, &files.entries().unwrap(), "new").unwrap();
        assert_eq!(call_after(WAIT_FOR_FILE), Some(call(true)));
    }
}
