//! One conversation with a relay. Only an answer in the 500s is final: an administrator can mend any other cause.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use lettre::Address;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{Certificate, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use plan::config::mail::{MailConfig, Relay, Tls};

use super::Failure;

/// The time limit of each step but the last.
const STEP_LIMIT: Duration = Duration::from_secs(30);
/// The wait for the answer to the text, as RFC 5321 asks. A shorter one would cause copies.
const ANSWER_LIMIT: Duration = Duration::from_secs(600);
/// The wait for the answer to `QUIT`, which has no meaning.
const QUIT_LIMIT: Duration = Duration::from_secs(2);

/// The addresses have a domain.
#[derive(Debug, Clone, Copy)]
pub(super) struct Envelope<'a> {
    /// This machine's name for `EHLO`.
    pub name: &'a str,
    pub from: &'a str,
    pub to: &'a [String],
}

fn address(text: &str) -> Address {
    // `is_mail_address` is stricter about the characters than the library's own check.
    let (user, domain) = text.rsplit_once('@').unwrap_or((text, "localhost"));
    Address::new_dangerous(user, domain)
}

fn refusal(error: &Error, to: &[String]) -> Failure {
    Failure::new(
        super::explain_tls(&error.to_string()).replace(char::is_control, " "),
        to,
        !error.is_permanent(),
    )
}

fn tls_parameters(config: &MailConfig, host: &str) -> Result<TlsParameters, String> {
    let mut builder = TlsParameters::builder(host.to_owned());
    if let Some(path) = &config.ca_file {
        let wrong = |error: &dyn std::fmt::Display| format!("ca_file {}: {error}", path.display());
        let pem = std::fs::read(path).map_err(|error| wrong(&error))?;
        builder = builder.add_root_certificate(Certificate::from_pem(&pem).map_err(|error| wrong(&error))?);
    }
    builder.build().map_err(|error| error.to_string())
}

/// The first line of a file that other users cannot read. A relay's refusal of a part of it would be final.
fn password(path: &Path) -> Result<String, String> {
    let text = files::saved::read(path).map_err(|error| error.to_string())?;
    if path.metadata().is_ok_and(|found| found.mode() & 0o007 != 0) {
        return Err(format!("all users can open the password_file {}: run chmod 600 on it", path.display()));
    }
    Ok(text.split(['\r', '\n']).next().unwrap_or_default().to_owned())
}

fn connect(config: &MailConfig, relay: Relay<'_>, envelope: Envelope<'_>) -> Result<SmtpConnection, Failure> {
    let unready = |text: String| Failure::new(text, envelope.to, true);
    let tls =
        (relay.tls != Tls::None).then(|| tls_parameters(config, relay.host)).transpose().map_err(unready)?;
    let password = config.password_file.as_deref().map(password).transpose().map_err(unready)?;
    let name = ClientId::Domain(envelope.name.to_owned());
    let open = || {
        let implicit = tls.as_ref().filter(|_| relay.tls == Tls::Implicit);
        let mut connection =
            SmtpConnection::connect((relay.host, relay.port), Some(STEP_LIMIT), &name, implicit, None)?;
        if let Some(tls) = tls.as_ref().filter(|_| relay.tls == Tls::Starttls) {
            connection.starttls(tls, &name)?;
        }
        if let Some((user, password)) =
            config.user.clone().zip(password).filter(|_| connection.is_encrypted())
        {
            connection.auth(&[Mechanism::Plain, Mechanism::Login], &Credentials::new(user, password))?;
        }
        Ok(connection)
    };
    open().map_err(|error: Error| refusal(&error, envelope.to))
}

fn transfer(connection: &mut SmtpConnection, envelope: Envelope<'_>, message: &str) -> Vec<Failure> {
    if let Err(error) = connection.command(Mail::new(Some(address(envelope.from)), Vec::new())) {
        return vec![refusal(&error, envelope.to)];
    }
    // One refused recipient does not keep the message from the others.
    let (mut accepted, mut failures) = (Vec::new(), Vec::new());
    for to in envelope.to {
        match connection.command(Rcpt::new(address(to), Vec::new())) {
            Ok(_) => accepted.push(to.clone()),
            Err(error) if error.status().is_some() => {
                failures.push(refusal(&error, std::slice::from_ref(to)))
            }
            Err(error) => return vec![refusal(&error, envelope.to)],
        }
    }
    if !accepted.is_empty() {
        let sent = connection.command(Data).and_then(|_| {
            let _keeps_the_old_limit = connection.set_timeout(Some(ANSWER_LIMIT));
            connection.message(message.as_bytes())
        });
        failures.extend(sent.err().map(|error| refusal(&error, &accepted)));
    }
    failures
}

pub(super) fn send(
    config: &MailConfig,
    relay: Relay<'_>,
    envelope: Envelope<'_>,
    message: &str,
) -> Result<(), Failure> {
    let mut connection = connect(config, relay, envelope)?;
    let failures = transfer(&mut connection, envelope, message);
    if connection.set_timeout(Some(QUIT_LIMIT)).is_ok() {
        connection.abort();
    }
    let merge =
        |all: Failure, next: Failure| Failure { text: next.text, retry: [all.retry, next.retry].concat() };
    failures.into_iter().reduce(merge).map_or(Ok(()), Err)
}
