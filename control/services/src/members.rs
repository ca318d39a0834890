//! The member list of a service, and the `on_change` command that follows it.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::{At, Result, Stop, WarnOnce};
use ha::hook;

use crate::config::Config;
use crate::directory::{Entry, Files, MEMBERS, State};

/// The pause before an `on_change` command that has failed runs again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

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
type Call = (String, String);

/// Runs `on_change` once for each state of the list that it sees, and one call at a time.
#[derive(Debug, Default)]
pub(crate) struct OnChange {
    done: Option<Call>,
    running: Option<JoinHandle<Result<Call, String>>>,
    failed: Option<Instant>,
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
        let Some(members) = files.read(MEMBERS)? else { return Ok(()) };
        let call = (command.to_owned(), members);
        if self.done.as_ref() != Some(&call) {
            let mut variables = config.variables();
            variables.push(("BRICKYARD_MEMBERS".into(), call.1.trim_end().to_owned()));
            let run = move || hook::run(&call.0, &variables, hook::TIME_LIMIT, &Stop::new()).map(|()| call);
            let thread = std::thread::Builder::new().name("on_change".into()).spawn(run);
            self.running = Some(thread.at("run on_change of", &files.file())?);
        }
        Ok(())
    }
}
