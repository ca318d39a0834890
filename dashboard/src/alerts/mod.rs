//! Alerts: a thread judges the observation once a second, and sends what has changed.

pub mod delivery;
mod destination;
pub mod directory;
pub mod engine;
mod events;
mod message;
pub mod silences;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use health::{Installation, Observation, Verdict};
use monitor::{mail, now_s};
use parking_lot::Mutex;

use crate::observation::Observer;
use crate::rules::Rules;
use delivery::Outbox;
use destination::Destination;
use directory::{Delivery, Directory, State};
use engine::Engine;
use message::Message;
use silences::Silence;

const PERIOD: Duration = Duration::from_secs(1);
/// The state is written at each change of the list of alerts, and at least once in so many seconds.
pub const SAVE_EVERY_S: u64 = 60;

/// What the pages show.
#[derive(Debug, Clone, Default)]
pub struct Board {
    /// The alerts.
    pub engine: Engine,
    /// The silences.
    pub silences: Vec<Silence>,
    /// The rules in force.
    pub rules: Rules,
    /// What is wrong with the files of the alerts directory.
    pub errors: Vec<String>,
    /// What keeps messages from arriving.
    pub delivery: Delivery,
    /// What the commands for the alerts depend on.
    pub installation: Installation,
    /// The absolute path of the alerts directory.
    pub dir: Option<PathBuf>,
}

impl Board {
    /// The verdict by the rules in force.
    pub(crate) fn judge(&self, seen: &Observation) -> Verdict {
        health::judge(seen, &self.rules.thresholds(), &self.installation)
    }
}

/// The thread ends after this is dropped.
#[derive(Debug)]
pub struct Alerts(Arc<Mutex<Arc<Board>>>);

impl Alerts {
    /// Without a directory the default rules apply, and nothing is sent.
    ///
    /// # Errors
    /// The directory cannot be used, or its rules have a mistake.
    pub fn start(
        observer: Arc<Observer>,
        dir: Option<PathBuf>,
        installation: Installation,
    ) -> files::Result<Alerts> {
        let (directory, locked) = dir.as_deref().map(Directory::take).transpose()?.unzip();
        let board = Board { installation, dir, ..Board::default() };
        let mut watcher = Watcher { directory, board, ..Watcher::default() };
        if let Some(directory) = &watcher.directory {
            (watcher.board.rules, watcher.board.engine) =
                (directory.load_rules()?, directory.state()?.engine);
            watcher.outbox = Outbox::resume(directory.spool(), &watcher.board.rules);
        }
        let board = Arc::new(Mutex::new(Arc::new(watcher.board.clone())));
        let shown = Arc::downgrade(&board);
        let run = move || {
            while let Some(shown) = shown.upgrade() {
                watcher.step(&observer);
                *shown.lock() = Arc::new(watcher.board.clone());
                drop(shown);
                std::thread::sleep(PERIOD);
            }
            drop(locked);
        };
        let started = std::thread::Builder::new().name("alerts".into()).spawn(run);
        started
            .map(|_| Alerts(board))
            .map_err(|error| files::Error::Refused(format!("cannot start a thread: {error}")))
    }

    /// The state after the last step.
    #[must_use]
    pub fn board(&self) -> Arc<Board> {
        self.0.lock().clone()
    }
}

#[derive(Debug, Default)]
struct Watcher {
    directory: Option<Directory>,
    board: Board,
    outbox: Outbox,
    /// When the state was written, and the ids of its alerts.
    saved: (u64, Vec<String>),
    /// What was written last for `alert list`.
    delivery: Option<Delivery>,
}

impl Watcher {
    /// A file that cannot be read or written stops no message.
    fn step(&mut self, observer: &Observer) {
        let (board, now_s, mut errors) = (&mut self.board, now_s(), Vec::new());
        if let Some(directory) = &self.directory {
            let loaded = directory.load_rules().map(|rules| board.rules = rules);
            errors.extend(loaded.err().map(|error| format!("The previous rules stay in force: {error}")));
            errors.extend(
                directory
                    .silences()
                    .map(|silences| board.silences = silences)
                    .err()
                    .map(|error| error.to_string()),
            );
        }
        self.outbox.apply(&board.rules, || Message::of(&board.engine.announced()));
        let seen = observer.observe();
        let notices = board.engine.step(&seen, (&board.rules, &board.installation), &board.silences, now_s);
        for notice in &notices {
            tracing::info!(alert = notice.alert.finding.id(), "{}", message::headline(notice));
        }
        // The message is stored before the state, so a crash between the two repeats it and does not lose it.
        self.outbox.send(Destination::all(&board.rules), Message::of(&notices));
        let ids = Vec::from_iter(board.engine.active.keys().cloned());
        let is_due =
            !notices.is_empty() || ids != self.saved.1 || now_s.abs_diff(self.saved.0) >= SAVE_EVERY_S;
        if let Some(directory) = self.directory.as_ref().filter(|_| is_due) {
            let saved = directory.save(&State { written_s: now_s, engine: board.engine.clone() });
            errors.extend(saved.map(|()| self.saved = (now_s, ids)).err().map(|error| error.to_string()));
        }
        let mut notes = board.rules.doubts(seen.scheduler.current());
        if self.directory.is_none() {
            notes.push("no messages are sent, because this dashboard runs without --alerts DIR".into());
        } else if !board.rules.has_destination() {
            notes.push("no messages are sent, because mail_to in alerts.toml is empty".into());
        } else if !board.rules.recipients().is_empty()
            && let Some(program) = mail::missing_mailer(&board.rules.mail)
        {
            notes.push(format!(
                "no mail is sent, because this host has no mailer {program}: install one, or set smtp in alerts.toml"
            ));
        }
        let delivery = Delivery { failures: self.outbox.failures(), notes };
        if let Some(directory) = self.directory.as_ref().filter(|_| self.delivery.as_ref() != Some(&delivery))
        {
            let saved = directory.save_delivery(&delivery).map(|()| self.delivery = Some(delivery.clone()));
            errors.extend(saved.err().map(|error| error.to_string()));
        }
        if errors.len() > board.errors.len() {
            tracing::warn!(errors = errors.join("; "), "the alerts directory has a problem");
        }
        board.errors = errors;
        board.delivery = delivery;
    }
}
