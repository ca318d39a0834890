//! Sends messages. Each destination has its own thread, so one that is down delays no other.

use std::collections::BTreeMap;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use monitor::mail::{self, Letter};
use plan::config::mail::MailConfig;
use serde_json::json;

use super::engine::Notice;
use crate::rules::Rules;
use crate::{format, lock};

/// The messages that may wait for one destination.
const BACKLOG: usize = 1000;
/// A message is tried again for so long, with pauses between these two.
const RETRY_FOR: Duration = Duration::from_secs(24 * 3600);
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(15);
const SUBJECT_CHARS_MAX: usize = 150;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Destination {
    Mail(String),
    Webhook(String),
}

impl Destination {
    /// The rest of a URL may be a secret.
    fn label(&self) -> String {
        match self {
            Destination::Mail(address) => format!("mail to {address}"),
            Destination::Webhook(url) => {
                let host = url.parse::<ureq::http::Uri>().ok().and_then(|url| url.host().map(str::to_owned));
                format!("the webhook on {}", host.unwrap_or_default())
            }
        }
    }

    fn send(&self, message: &Message, config: &MailConfig) -> Result<(), String> {
        match self {
            Destination::Mail(address) => {
                let domain = config.domain.clone().or_else(|| Some(files::names::hostname()));
                let letter = Letter {
                    to: vec![address.clone()],
                    subject: message.subject.clone(),
                    body: message.body.clone(),
                };
                mail::deliver(&MailConfig { domain, ..config.clone() }, &letter)
            }
            Destination::Webhook(url) => {
                let config = ureq::Agent::config_builder()
                    .timeout_global(Some(WEBHOOK_TIMEOUT))
                    .max_redirects(0)
                    .http_status_as_error(false);
                let posted =
                    config.build().new_agent().post(url).content_type("application/json").send(&message.json);
                let status = posted.map_err(|error| error.to_string().replace(url, "its URL"))?.status();
                if status.is_success() { Ok(()) } else { Err(format!("it answered {status}")) }
            }
        }
    }
}

/// What has changed in one step.
#[derive(Debug)]
struct Message {
    subject: String,
    body: String,
    json: String,
    written: Instant,
}

pub(super) fn headline(notice: &Notice) -> String {
    let finding = &notice.alert.finding;
    let word = if notice.ended_s.is_some() { "resolved" } else { finding.severity.name() };
    format!("{}: {}", word.to_uppercase(), finding.message)
}

impl Message {
    fn of(notices: &[Notice]) -> Option<Message> {
        let first = notices
            .iter()
            .rev()
            .max_by_key(|notice| (notice.ended_s.is_none(), notice.alert.finding.severity))?;
        let more =
            if notices.len() > 1 { format!(" (and {} more)", notices.len() - 1) } else { String::new() };
        let subject = format!(
            "[Brickyard] {}{more}",
            headline(first).chars().take(SUBJECT_CHARS_MAX).collect::<String>()
        );
        let paragraph = |notice: &Notice| {
            let end = notice
                .ended_s
                .map(|ended_s| format!("  ended  {}\n", format::time(ended_s)))
                .unwrap_or_default();
            format!(
                "{}\n  alert  {}\n  began  {}\n{end}\n",
                headline(notice),
                notice.alert.finding.id(),
                format::time(notice.alert.since_s)
            )
        };
        let sender = files::names::hostname();
        let body = notices.iter().map(paragraph).collect::<String>()
            + &format!("Sent by the dashboard on {sender}.\n");
        let entry = |Notice { alert, ended_s }: &Notice| {
            let (finding, status) = (&alert.finding, if ended_s.is_some() { "resolved" } else { "firing" });
            json!({
                "id": finding.id(), "status": status, "kind": finding.kind, "subject": finding.subject, "severity": finding.severity,
                "message": finding.message, "since_s": alert.since_s, "ended_s": ended_s,
            })
        };
        let text = Vec::from_iter(notices.iter().map(headline)).join("\n");
        let json =
            json!({ "text": text, "sender": sender, "alerts": Vec::from_iter(notices.iter().map(entry)) })
                .to_string();
        Some(Message { subject, body, json, written: Instant::now() })
    }
}

/// What the threads share with their owner.
#[derive(Debug, Default)]
struct Shared {
    rules: Rules,
    /// The last error of each destination that fails.
    failures: BTreeMap<Destination, String>,
}

impl Shared {
    fn destinations(&self) -> Vec<Destination> {
        let mails = self.rules.mail_to.iter().cloned().map(Destination::Mail);
        mails.chain(self.rules.webhooks.iter().cloned().map(Destination::Webhook)).collect()
    }
}

/// The queues of all destinations.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    queues: BTreeMap<Destination, SyncSender<Arc<Message>>>,
    shared: Arc<Mutex<Shared>>,
}

impl Outbox {
    /// Applies the rules, also to the messages that wait, and queues one message with all notices.
    pub fn send(&mut self, rules: &Rules, notices: &[Notice]) {
        let mut shared = lock(&self.shared);
        shared.rules.clone_from(rules);
        let destinations = std::collections::BTreeSet::from_iter(shared.destinations());
        shared.failures.retain(|destination, _| destinations.contains(destination));
        self.queues.retain(|destination, _| destinations.contains(destination));
        drop(shared);
        let Some(message) = Message::of(notices).map(Arc::new) else { return };
        for destination in destinations {
            let queued = self
                .queue(&destination)
                .and_then(|queue| queue.try_send(message.clone()).map_err(|error| error.to_string()));
            if let Err(error) = queued {
                tracing::warn!(to = destination.label(), error, "a message about an alert is dropped");
            }
        }
    }

    fn queue(&mut self, destination: &Destination) -> Result<&SyncSender<Arc<Message>>, String> {
        if !self.queues.contains_key(destination) {
            let ((queue, messages), to, shared) =
                (sync_channel(BACKLOG), destination.clone(), self.shared.clone());
            let run = move || {
                messages.into_iter().for_each(|message: Arc<Message>| deliver(&to, &message, &shared))
            };
            std::thread::Builder::new()
                .name("alert-sender".into())
                .spawn(run)
                .map_err(|error| error.to_string())?;
            self.queues.insert(destination.clone(), queue);
        }
        Ok(&self.queues[destination])
    }

    /// One sentence for each destination that fails.
    pub fn failures(&self) -> Vec<String> {
        lock(&self.shared)
            .failures
            .iter()
            .map(|(to, error)| format!("Sending by {} fails: {error}", to.label()))
            .collect()
    }
}

fn deliver(to: &Destination, message: &Message, shared: &Mutex<Shared>) {
    let mut pause = FIRST_PAUSE;
    while message.written.elapsed() < RETRY_FOR && lock(shared).destinations().contains(to) {
        let config = lock(shared).rules.mail.clone();
        let Err(error) = to.send(message, &config) else {
            lock(shared).failures.remove(to);
            return;
        };
        if lock(shared).failures.insert(to.clone(), error.clone()).is_none() {
            tracing::warn!(to = to.label(), error, "a message about an alert is not sent yet");
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
    tracing::warn!(to = to.label(), subject = message.subject, "a message about an alert is dropped");
}
