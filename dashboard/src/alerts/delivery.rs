//! The queues of messages. Each destination has its own thread, so one that is down delays no other.
//!
//! 1. A destination gets its messages in order, so the end of an alert never comes before its beginning.
//! 2. A temporary failure is retried, a final one blocks nothing, and a message that was accepted is not sent again
//!    (`only_a_temporary_failure_is_retried`).
//! 3. A message is in the spool until it is sent or dropped, so the next dashboard sends it (`waiting_messages_outlast_a_restart`).
//! 4. A new destination first gets the active alerts (`a_new_destination_gets_the_active_alerts`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use monitor::mail::missing_mailer;
use monitor::mail::spool::Spool;
use monitor::now_s;
use parking_lot::Mutex;
use plan::config::mail::MailConfig;
use serde::{Deserialize, Serialize};

use super::destination::Destination;
use super::message::Message;
use crate::format;
use crate::rules::Rules;

/// The messages that may wait for one destination.
const BACKLOG: usize = 1000;
/// A message is tried again for so long, with pauses between these two.
const RETRY_FOR: Duration = Duration::from_secs(24 * 3600);
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The dropped messages that are shown, and for how many seconds.
const DROPPED_MAX: usize = 20;
const DROPPED_SHOWN_S: u64 = 7 * 24 * 3600;

/// A message that has not reached a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    /// Such as `mail to root`.
    pub destination: String,
    /// The message's subject.
    pub subject: String,
    /// The last error.
    pub error: String,
    /// When it first failed, in seconds since 1970.
    pub since_s: u64,
    /// False if it has been dropped.
    pub is_retried: bool,
}

impl Failed {
    /// One sentence.
    #[must_use]
    pub fn describe(&self) -> String {
        let (Failed { destination, subject, error, .. }, time) = (self, format::time(self.since_s));
        match self.is_retried {
            true => format!("Sending by {destination} fails since {time}, and is tried again: {error}"),
            false => {
                format!("Sending {subject:?} by {destination} failed at {time}, and it is dropped: {error}")
            }
        }
    }
}

/// What the threads share with their owner.
#[derive(Debug, Default)]
struct Shared {
    mail: MailConfig,
    /// The destinations in force, with their names.
    names: BTreeMap<Destination, String>,
    retried: BTreeMap<Destination, Failed>,
    /// The newest first.
    dropped: VecDeque<Failed>,
}

impl Shared {
    fn note(&mut self, to: &Destination, message: &Message, error: String, is_retried: bool) {
        let (earlier, Some(destination)) = (self.retried.remove(to), self.names.get(to).cloned()) else {
            return;
        };
        let (subject, since_s) =
            (message.letter.subject.clone(), earlier.as_ref().map_or_else(now_s, |failed| failed.since_s));
        let failed = Failed { destination, subject, error, since_s, is_retried };
        if !is_retried {
            self.drop_message(failed);
            return;
        }
        // Many hosts have no mailer. The first page and `alert list` say so.
        let lacks_mailer = matches!(to, Destination::Mail(_)) && missing_mailer(&self.mail).is_some();
        if earlier.is_none() && !lacks_mailer {
            tracing::warn!(
                to = failed.destination,
                error = failed.error,
                "a message about an alert is not sent yet"
            );
        }
        self.retried.insert(to.clone(), failed);
    }

    fn drop_message(&mut self, failed: Failed) {
        let Failed { destination: to, subject, error, .. } = &failed;
        tracing::warn!(to, subject, error, "a message about an alert is dropped");
        self.dropped.push_front(failed);
        self.dropped.truncate(DROPPED_MAX);
    }
}

/// A message in the queue of one destination.
#[derive(Debug)]
struct Waiting {
    /// Its number in the spool.
    number: u64,
    message: Arc<Message>,
    /// When this process has queued it.
    since: Instant,
}

/// The queues of all destinations.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    queues: BTreeMap<Destination, SyncSender<Waiting>>,
    shared: Arc<Mutex<Shared>>,
    /// `None` for a dashboard without a directory, which sends nothing.
    spool: Option<Spool>,
    /// The highest number in the spool.
    last_number: u64,
    /// The destinations that have been told of the active alerts.
    informed: Vec<Destination>,
}

impl Outbox {
    /// Queues the messages that an earlier dashboard has left.
    pub fn resume(spool: Spool, rules: &Rules) -> Outbox {
        let mut outbox = Outbox { spool: Some(spool.clone()), ..Outbox::default() };
        outbox.apply(rules, || None);
        for (number, (to, message)) in spool.load::<(Destination, Message)>() {
            // The rules have changed while no dashboard ran, so any destination may be new.
            if !outbox.informed.contains(&to) {
                outbox.informed.clear();
            }
            outbox.last_number = number;
            outbox.enqueue(&spool, &to, Arc::new(message));
        }
        outbox
    }

    /// Queues a message for some destinations of the rules in force.
    pub fn send(&mut self, destinations: Vec<(Destination, String)>, message: Option<Message>) {
        let Some((spool, message)) = self.spool.clone().zip(message.map(Arc::new)) else { return };
        for (to, _) in destinations {
            self.last_number += 1;
            spool.put(self.last_number, &(&to, &*message));
            self.enqueue(&spool, &to, message.clone());
        }
    }

    /// Applies the rules, also to the messages that wait. New destinations get the message `active`.
    pub fn apply(&mut self, rules: &Rules, active: impl FnOnce() -> Option<Message>) {
        let (names, mut shared) = (BTreeMap::from_iter(Destination::all(rules)), self.shared.lock());
        shared.retried.retain(|destination, _| names.contains_key(destination));
        shared.dropped.retain(|failed| now_s().abs_diff(failed.since_s) < DROPPED_SHOWN_S);
        self.queues.retain(|destination, _| names.contains_key(destination));
        let informed = std::mem::replace(&mut self.informed, names.keys().cloned().collect());
        let new = Vec::from_iter(names.clone().into_iter().filter(|(to, _)| !informed.contains(to)));
        (shared.mail, shared.names) = (rules.mail.clone(), names);
        drop(shared);
        if !new.is_empty() {
            self.send(new, active());
        }
    }

    /// Queues the message that has the last number.
    fn enqueue(&mut self, spool: &Spool, to: &Destination, message: Arc<Message>) {
        let subject = message.letter.subject.clone();
        let waiting = Waiting { number: self.last_number, message, since: Instant::now() };
        let full = |_| format!("{BACKLOG} messages wait already");
        let Err(error) = self.queue(spool, to).and_then(|queue| queue.try_send(waiting).map_err(full)) else {
            return;
        };
        spool.remove(self.last_number);
        let mut shared = self.shared.lock();
        if let Some(destination) = shared.names.get(to).cloned() {
            shared.drop_message(Failed { destination, subject, error, since_s: now_s(), is_retried: false });
        }
    }

    fn queue(&mut self, spool: &Spool, destination: &Destination) -> Result<&SyncSender<Waiting>, String> {
        if !self.queues.contains_key(destination) {
            let (queue, messages) = sync_channel::<Waiting>(BACKLOG);
            let to = destination.clone();
            let shared = self.shared.clone();
            let spool = spool.clone();
            let run = move || {
                for waiting in messages {
                    deliver(&to, &waiting, &shared);
                    spool.remove(waiting.number);
                }
            };
            std::thread::Builder::new()
                .name("alert-sender".into())
                .spawn(run)
                .map_err(|error| error.to_string())?;
            self.queues.insert(destination.clone(), queue);
        }
        Ok(&self.queues[destination])
    }

    /// The destinations that fail now, and the last messages that were dropped.
    pub fn failures(&self) -> Vec<Failed> {
        let shared = self.shared.lock();
        shared.retried.values().chain(&shared.dropped).cloned().collect()
    }
}

fn deliver(to: &Destination, Waiting { message, since, .. }: &Waiting, shared: &Mutex<Shared>) {
    let mut pause = FIRST_PAUSE;
    while shared.lock().names.contains_key(to) {
        let config = shared.lock().mail.clone();
        let Err(failure) = to.send(message, &config) else {
            shared.lock().retried.remove(to);
            return;
        };
        let retry_after = failure.retry_after.filter(|_| since.elapsed() < RETRY_FOR);
        shared.lock().note(to, message, failure.text, retry_after.is_some());
        let Some(least) = retry_after else { return };
        std::thread::sleep(pause.max(least));
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Sends a test message to each destination once, all at the same time. `report` gets each one's name and result when that is
/// known.
pub fn test(rules: &Rules, report: impl Fn(&str, Result<(), String>) + Sync) {
    let Some(message) = &Message::test() else { return };
    std::thread::scope(|scope| {
        for (to, name) in Destination::all(rules) {
            let report = &report;
            scope.spawn(move || report(&name, to.send(message, &rules.mail).map_err(|failure| failure.text)));
        }
    });
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn message(subject: &str) -> Message {
        let mut message = Message::test().unwrap();
        message.letter.subject = subject.into();
        message
    }

    fn until(holds: impl Fn() -> bool) {
        while !holds() {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    #[test]
    fn only_a_temporary_failure_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        // Each try takes the next exit code, and notes the subject.
        let line = format!(
            "cd {}; echo $BRICKYARD_MESSAGE >>tries; set -- 1 75 0 0; shift $(($(wc -l <tries) - 1)); exit $1",
            dir.path().display()
        );
        let rules = Rules::parse(&format!("commands = ['{line}']"), "alerts.toml".as_ref()).unwrap();
        let mut outbox = Outbox::resume(Spool(dir.path().join("unsent")), &rules);
        for subject in ["a", "b", "c"] {
            outbox.send(Destination::all(&rules), Some(message(subject)));
        }
        let tries = || std::fs::read_to_string(dir.path().join("tries")).unwrap_or_default();
        until(|| tries().lines().count() >= 4);
        assert_eq!(tries(), "a\nb\nb\nc\n");
        let failures = outbox.failures();
        assert!(
            matches!(&failures[..], [Failed { subject, is_retried: false, .. }] if subject == "a"),
            "{failures:?}"
        );
    }

    #[test]
    fn a_new_destination_gets_the_active_alerts() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool(dir.path().join("unsent"));
        let rules =
            |lines: &str| Rules::parse(&format!("commands = [{lines}]"), "alerts.toml".as_ref()).unwrap();
        let active = || Some(message("active"));
        let waiting_for = |line: &str| {
            let (to, _) = Destination::all(&rules(line)).remove(0);
            spool.load::<(Destination, Message)>().iter().filter(|(_, stored)| stored.0 == to).count()
        };
        let [old, added, later] = ["'exit 75'", "'exit  75'", "'exit   75'"];
        let mut outbox = Outbox::resume(spool.clone(), &rules(old));
        for lines in [old, &format!("{old}, {added}"), &format!("{old}, {added}")] {
            outbox.apply(&rules(lines), active);
        }
        assert_eq!([old, added].map(waiting_for), [0, 1]);
        Outbox::resume(spool.clone(), &rules(later)).apply(&rules(later), active);
        assert_eq!(waiting_for(later), 1);
    }

    #[test]
    fn waiting_messages_outlast_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool(dir.path().join("unsent"));
        let rules = |mailer: &str, more: &str| {
            let text = format!("mail.sendmail = '{}/{mailer}'\n{more}", dir.path().display());
            Rules::parse(&text, "alerts.toml".as_ref()).unwrap()
        };
        let stored = || spool.load::<(Destination, Message)>();
        let relay = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let others = format!(
            "mail_to = ['root']\ncommands = ['exit 75']\nwebhooks = [{{ url = 'http://{}/', format = 'teams' }}]",
            relay.local_addr().unwrap()
        );
        let before = rules("missing", &others);
        let mut first = Outbox::resume(spool.clone(), &before);
        first.send(Destination::all(&before), Some(message("began")));
        first.send(Destination::all(&before), Some(message("ended")));
        let destinations = Vec::from_iter(Destination::all(&before).into_iter().map(|(to, _)| to));
        let kept = Vec::from_iter(stored().into_iter().map(|(_, (to, _))| to));
        assert_eq!(kept, [destinations.clone(), destinations].concat());

        // The messages for the destinations that the rules no longer have are removed.
        files::publish(&dir.path().join("mailer"), b"#!/bin/sh\ngrep ^Subject >>$0.sent\n", 0o755).unwrap();
        let after = rules("mailer", "");
        Outbox::resume(spool.clone(), &after).send(Destination::all(&after), Some(message("new")));
        until(|| std::fs::read_dir(&spool.0).unwrap().next().is_none());
        let sent = std::fs::read_to_string(dir.path().join("mailer.sent")).unwrap();
        assert_eq!(sent, "Subject: began\nSubject: ended\nSubject: new\n");
    }
}
