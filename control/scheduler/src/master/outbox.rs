//! Keeps and sends the mail about jobs. A thread sends it, so a slow or missing mailer delays no job.
//!
//! 1. The messages of a round are stored in one file before their records are journaled, and stay until they are sent or
//!    dropped. The next master sends those whose records are in the journal (`the_next_master_sends_what_is_journaled`).
//! 2. A message that fails for a time is tried again, and delays no other (`a_greylisted_message_comes_later_and_once`).
//! 3. A master that stops waits a moment for the mailer (`mail_is_sent_before_the_master_stops`).
//! 4. The number of stored messages has a bound (`messages_beyond_the_bound_are_dropped`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::WarnOnce;
use files::layout::Layout;
use monitor::mail::spool::Spool;
use monitor::mail::{Letter, deliver};
use parking_lot::Mutex;
use plan::config::mail::MailConfig;

/// The messages that may wait. More are dropped.
const BACKLOG_MAX: usize = 20_000;
/// A master tries a message again for so long. Each pause is as long as it has tried, between these two.
const RETRY_FOR: Duration = Duration::from_secs(24 * 3600);
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(900);
/// How long the end of a term waits for the mailer. The master holds its lock meanwhile. No try begins in the second half.
const FINISH_WITHIN: Duration = Duration::from_secs(2);

/// Messages, each with the sequence number of its record.
type Letters = Vec<(u64, Letter)>;
/// The messages of one round, with their number in the spool.
type Batch = (u64, Letters);

/// What the master shares with the thread.
#[derive(Debug)]
struct Shared {
    /// The spool's path is valid only while a pinned layout exists, and the thread can outlast the term.
    layout: Layout,
    /// The settings in force. They also apply to the messages that wait.
    config: Mutex<MailConfig>,
    /// The number of messages that wait.
    backlog: AtomicUsize,
    /// The term is over, and the rest is left to the next master.
    has_ended: AtomicBool,
}

impl Shared {
    fn spool(&self) -> Spool {
        Spool(self.layout.master().join("unsent"))
    }

    fn keep(&self, (number, letters): &Batch) {
        if letters.is_empty() { self.spool().remove(*number) } else { self.spool().put(*number, letters) }
    }
}

#[derive(Debug)]
pub(super) struct Outbox {
    /// About the records that are not journaled yet.
    pending: Letters,
    /// The batches that the thread does not have yet.
    stored: Vec<Batch>,
    shared: Arc<Shared>,
    thread: Option<(Sender<Batch>, JoinHandle<()>)>,
    warn_once: WarnOnce,
}

impl Outbox {
    /// Takes over what earlier masters have left. `journaled` is the sequence number of the journal's last record.
    pub fn resume(layout: &Layout, journaled: u64) -> Outbox {
        let shared = Arc::new(Shared {
            layout: layout.clone(),
            config: Mutex::default(),
            backlog: AtomicUsize::new(0),
            has_ended: AtomicBool::new(false),
        });
        let mut stored: Vec<Batch> = shared.spool().load();
        for batch in &mut stored {
            if batch.1.extract_if(.., |(seq, _)| *seq > journaled).count() > 0 {
                shared.keep(batch);
            }
            shared.backlog.fetch_add(batch.1.len(), Ordering::Relaxed);
        }
        stored.retain(|(_, letters)| !letters.is_empty());
        Outbox { pending: Vec::new(), stored, shared, thread: None, warn_once: WarnOnce::default() }
    }

    /// Takes the messages about the record with this sequence number.
    pub fn add(&mut self, seq: u64, letters: Vec<Letter>) {
        for letter in letters {
            if self.shared.backlog.load(Ordering::Relaxed) >= BACKLOG_MAX {
                self.warn_once.warn("mail about a job is dropped", &format!("{BACKLOG_MAX} messages wait"));
                return;
            }
            self.shared.backlog.fetch_add(1, Ordering::Relaxed);
            self.pending.push((seq, letter));
        }
    }

    /// Stores the round's messages, before their records are journaled.
    pub fn store(&mut self) {
        let Some(&(number, _)) = self.pending.first() else { return };
        let batch = (number, std::mem::take(&mut self.pending));
        self.shared.keep(&batch);
        self.stored.push(batch);
    }

    /// Hands the stored messages to the thread. Their records must be journaled.
    pub fn send(&mut self, config: &MailConfig, host: &str) {
        if self.thread.is_none() && self.stored.is_empty() {
            return;
        }
        self.shared.config.lock().clone_from(config);
        if let Err(error) = self.hand_over(host) {
            self.warn_once.warn("mail about a job is not sent yet", &error);
        }
    }

    fn hand_over(&mut self, host: &str) -> std::io::Result<()> {
        let (sender, _) = match &mut self.thread {
            Some(running) => running,
            none => {
                let (sender, batches) = mpsc::channel();
                let shared = self.shared.clone();
                let host = host.to_owned();
                let run = move || post(&batches, &shared, &host);
                none.insert((sender, std::thread::Builder::new().name("mail".into()).spawn(run)?))
            }
        };
        self.stored.drain(..).try_for_each(|batch| sender.send(batch).map_err(std::io::Error::other))
    }
}

impl Drop for Outbox {
    /// The process may exit next, which would end the thread.
    fn drop(&mut self) {
        let Some((sender, thread)) = self.thread.take() else { return };
        drop(sender);
        let begun = Instant::now();
        while !thread.is_finished() && begun.elapsed() < FINISH_WITHIN {
            std::thread::sleep(FINISH_WITHIN / 200);
            self.shared.has_ended.store(begun.elapsed() >= FINISH_WITHIN / 2, Ordering::Relaxed);
        }
    }
}

/// Tries a message once. True if it has to wait for another try.
fn attempt(
    letter: &mut Letter,
    age: Duration,
    shared: &Shared,
    host: &str,
    warn_once: &mut WarnOnce,
) -> bool {
    let config = shared.config.lock().clone();
    match deliver(&config, host, letter) {
        Ok(()) => warn_once.clear(),
        Err(failure) if failure.retry.is_empty() || age > RETRY_FOR => {
            tracing::warn!(to = ?letter.to, letter.subject, error = failure.text, "mail about a job was not sent");
        }
        Err(failure) => {
            warn_once.warn("mail about a job is not sent yet", &failure.text);
            letter.to = failure.retry;
            return true;
        }
    }
    shared.backlog.fetch_sub(1, Ordering::Relaxed);
    false
}

/// Sends the messages until the master drops its end. New ones go first.
fn post(batches: &Receiver<Batch>, shared: &Shared, host: &str) {
    // By the time of the next try, and that of the first.
    let mut waiting = BTreeMap::<(Instant, Instant), Batch>::new();
    let mut warn_once = WarnOnce::default();
    loop {
        let due =
            waiting.first_key_value().map(|((due, _), _)| due.saturating_duration_since(Instant::now()));
        let (first_try, mut batch) = match batches.recv_timeout(due.unwrap_or(RETRY_FOR)) {
            Ok(batch) => (Instant::now(), batch),
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => match waiting.pop_first() {
                Some(((_, first_try), batch)) => (first_try, batch),
                None => continue,
            },
        };
        let size = |letters: &Letters| letters.iter().map(|(_, letter)| 1 + letter.to.len()).sum::<usize>();
        let size_before = size(&batch.1);
        batch.1.retain_mut(|(_, letter)| {
            shared.has_ended.load(Ordering::Relaxed)
                || attempt(letter, first_try.elapsed(), shared, host, &mut warn_once)
        });
        if size(&batch.1) < size_before {
            shared.keep(&batch);
        }
        if !batch.1.is_empty() {
            let pause = first_try.elapsed().clamp(FIRST_PAUSE, LONGEST_PAUSE);
            waiting.insert((Instant::now() + pause, first_try), batch);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A control directory, and a mailer that asks `grey` to wait while the file `busy` exists.
    struct Office {
        dir: tempfile::TempDir,
        config: MailConfig,
    }

    impl Office {
        fn new() -> Office {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("master")).unwrap();
            let program = dir.path().join("sendmail");
            let script = "#!/bin/sh\ncd ${0%/*}\n[ $5 = grey@h -a -e busy ] && exit 75\necho $5 >>sent\n";
            files::publish(&program, script.as_bytes(), 0o755).unwrap();
            let config = MailConfig { sendmail: program.display().to_string(), ..MailConfig::default() };
            Office { dir, config }
        }

        /// The outbox of a master that has stored one message for each user, about the next records.
        fn term(&self, journaled: u64, users: &[&str]) -> Outbox {
            let mut outbox = Outbox::resume(&Layout::new(self.dir.path()), journaled);
            for (user, seq) in users.iter().zip(journaled + 1..) {
                outbox.add(seq, vec![Letter::new(vec![(*user).into()], "subject".into(), "body".into())]);
            }
            outbox.store();
            outbox
        }

        /// Gives each message one try.
        fn finish(&self, mut outbox: Outbox) {
            outbox.send(&self.config, "h");
            if let Some((sender, thread)) = outbox.thread.take() {
                drop(sender);
                thread.join().unwrap();
            }
        }

        fn sent(&self) -> String {
            std::fs::read_to_string(self.dir.path().join("sent")).unwrap()
        }
    }

    #[test]
    fn mail_is_sent_before_the_master_stops() {
        let office = Office::new();
        office.term(0, &["ann", "bob"]).send(&office.config, "h");
        assert_eq!(office.sent(), "ann@h\nbob@h\n");
    }

    #[test]
    fn the_next_master_sends_what_is_journaled() {
        let office = Office::new();
        let busy = office.dir.path().join("busy");
        std::fs::write(&busy, "").unwrap();
        // Two masters crash: one after two of its three records, and one before its only record.
        drop(office.term(0, &["grey", "ann", "never"]));
        drop(office.term(2, &["never"]));
        office.finish(office.term(2, &["bob"]));
        assert_eq!(office.sent(), "ann@h\nbob@h\n");
        std::fs::remove_file(busy).unwrap();
        office.finish(office.term(9, &[]));
        assert_eq!(office.sent(), "ann@h\nbob@h\ngrey@h\n");
        assert!(office.term(9, &[]).stored.is_empty());
    }

    #[test]
    fn messages_beyond_the_bound_are_dropped() {
        let office = Office::new();
        drop(office.term(0, &vec!["ann"; BACKLOG_MAX - 1]));
        let next = office.term(BACKLOG_MAX as u64, &["bob", "dropped"]);
        assert_eq!(Vec::from_iter(next.stored.iter().map(|batch| batch.1.len())), [BACKLOG_MAX - 1, 1]);
    }

    #[test]
    fn a_round_without_mail_writes_nothing() {
        let office = Office::new();
        let mut outbox = office.term(0, &[]);
        outbox.send(&office.config, "h");
        assert!(outbox.thread.is_none() && !outbox.shared.spool().0.exists());
    }
}
