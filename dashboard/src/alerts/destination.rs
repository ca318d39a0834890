//! One try to send a message to one destination.

use std::path::Path;
use std::time::Duration;

use files::Stop;
use ha::hook;
use monitor::mail;
use plan::config::mail::MailConfig;
use serde::{Deserialize, Serialize};
use ureq::tls::{PemItem, RootCerts, TlsConfig};

use super::message::Message;
use crate::rules::Rules;
use crate::webhook::{Format, Webhook};

/// The time limit for a webhook's address, and that for its connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(15);
/// The time limit of a whole try. A receiver may answer only after its work, and a short limit would cause copies.
const WEBHOOK_LIMIT: Duration = Duration::from_secs(300);
/// The most bytes that are read of an answer's body.
const BODY_MAX: u64 = 4096;
/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The exit code by which a command asks for another try: `EX_TEMPFAIL`.
const TRY_AGAIN: i32 = 75;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Destination {
    Mail(String),
    Webhook(Webhook),
    Command(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub text: String,
    /// The least pause before another try. `None` if the refusal is final.
    pub retry_after: Option<Duration>,
}

impl Failure {
    fn new(text: String, is_temporary: bool) -> Failure {
        Failure { text, retry_after: is_temporary.then_some(Duration::ZERO) }
    }
}

impl Destination {
    /// Those of the rules, each once, with a name for people. The rest of a URL or of a command may be a secret.
    pub fn all(rules: &Rules) -> Vec<(Destination, String)> {
        let mails = rules
            .recipients()
            .into_iter()
            .map(|to| (Destination::Mail(to.to_owned()), format!("mail to {to}")));
        let webhooks = rules.webhooks.iter().zip(1..).map(|(webhook, number)| {
            (
                Destination::Webhook(webhook.clone()),
                format!("webhook {number} on {}", webhook.host().unwrap_or_default()),
            )
        });
        let commands = rules
            .commands
            .iter()
            .zip(1..)
            .map(|(line, number)| (Destination::Command(line.clone()), format!("command {number}")));
        let mut seen = std::collections::BTreeSet::new();
        mails
            .chain(webhooks)
            .chain(commands)
            .filter(|(destination, _)| seen.insert(destination.clone()))
            .collect()
    }

    pub fn send(&self, message: &Message, config: &MailConfig) -> Result<(), Failure> {
        match self {
            Destination::Mail(address) => {
                let mut letter = message.letter.clone();
                letter.to = vec![address.clone()];
                let sent = mail::deliver(config, &files::names::hostname(), &letter);
                sent.map_err(|failure| Failure::new(failure.text, !failure.retry.is_empty()))
            }
            Destination::Webhook(webhook) => post(webhook, message),
            Destination::Command(line) => {
                let input = format!("{}\n", Format::Json.payload(&message.lines, &message.details));
                let variables =
                    [("BRICKYARD_MESSAGE".to_owned(), message.letter.subject.replace(char::is_control, " "))];
                let ran = hook::feed(line, &variables, input.as_bytes(), hook::TIME_LIMIT, &Stop::new());
                ran.map_err(|failure| {
                    Failure::new(failure.text, failure.code.is_none_or(|code| code == TRY_AGAIN))
                })
            }
        }
    }
}

fn authorities(path: &Path) -> Result<RootCerts, String> {
    let pem = std::fs::read(path).map_err(|error| format!("ca_file {}: {error}", path.display()))?;
    let certificate =
        |item| if let Ok(PemItem::Certificate(certificate)) = item { Some(certificate) } else { None };
    let all = Vec::from_iter(ureq::tls::parse_pem(&pem).filter_map(certificate));
    if all.is_empty() {
        return Err(format!("ca_file {} has no certificate in PEM", path.display()));
    }
    Ok(RootCerts::new_with_certs(&all))
}

/// The answer's body is not shown, because a server may repeat the URL in it.
fn post(webhook: &Webhook, message: &Message) -> Result<(), Failure> {
    let roots = webhook.ca_file.as_deref().map_or(Ok(RootCerts::WebPki), authorities);
    let config = ureq::Agent::config_builder()
        .tls_config(TlsConfig::builder().root_certs(roots.map_err(|text| Failure::new(text, true))?).build())
        .timeout_resolve(Some(CONNECT_LIMIT))
        .timeout_connect(Some(CONNECT_LIMIT))
        .timeout_global(Some(WEBHOOK_LIMIT))
        .max_redirects(0)
        .http_status_as_error(false);
    let (url, payload) =
        (&webhook.target(), webhook.format.payload(&message.lines, &message.details).to_string());
    let posted = config.build().new_agent().post(url).content_type("application/json").send(&payload);
    let explain = |error: ureq::Error| mail::explain_tls(&error.to_string()).replace(url, "its URL");
    let mut answer = posted.map_err(|error| Failure::new(explain(error), true))?;
    let status = answer.status();
    // A body that cannot be read does not undo the status.
    let body = || answer.body_mut().with_config().limit(BODY_MAX).read_to_string().unwrap_or_default();
    let status = status.is_success().then(|| webhook.format.refusal_in(body)).flatten().unwrap_or(status);
    if status.is_success() {
        return Ok(());
    }
    let asked =
        answer.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse::<f64>().ok());
    let pause = asked.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).unwrap_or_default();
    let is_temporary = status.is_server_error() || matches!(status.as_u16(), 408 | 425 | 429);
    Err(Failure {
        text: format!("it answered {status}"),
        retry_after: is_temporary.then_some(pause.min(RETRY_AFTER_MAX)),
    })
}
