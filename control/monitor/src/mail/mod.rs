//! Hands one message to `sendmail`, or to a relay.
//!
//! 1. A failure names the recipients for whom another try may succeed. It never names one for whom the mailer has taken the
//!    message (`only_a_recipient_with_a_temporary_refusal_is_tried_again`).
//! 2. Each try has the same `Message-ID`, so a reader can drop the copy that a lost answer causes.
//! 3. A missing mailer is a temporary failure (`a_missing_mailer_is_a_temporary_failure`).

mod smtp;
pub mod spool;

use std::time::Duration;

use files::{Stop, disk};
use ha::hook;
use mail_builder::MessageBuilder;
use mail_builder::headers::raw::Raw;
use plan::config::mail::{MailConfig, is_mail_address};
use serde::{Deserialize, Serialize};

/// The time limit of `sendmail`.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// The exit codes after which `sendmail` is not tried again: `EX_USAGE`, `EX_DATAERR`, `EX_NOUSER` and `EX_NOPERM`.
const FINAL_CODES: [i32; 4] = [64, 65, 67, 77];

/// The mailer, if mail needs it and this host cannot run it. A name without a directory is left to the shell's search.
#[must_use]
pub fn missing_mailer(config: &MailConfig) -> Option<&str> {
    let is_missing = |path: &&str| rustix::fs::access(*path, rustix::fs::Access::EXEC_OK).is_err();
    config.mailer().filter(|program| program.contains('/')).filter(is_missing)
}

/// Puts into words why rustls refuses the certificate of a plain `openssl req -x509`.
#[must_use]
pub fn explain_tls(error: &str) -> String {
    error.replace(
        "Other(OtherError(CaUsedAsEndEntity))",
        "it is self-signed as an authority; make it with `-addext basicConstraints=CA:FALSE`, and name it in ca_file",
    )
}

/// One message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Letter {
    /// Each has passed [`is_mail_address`].
    pub to: Vec<String>,
    /// Its control characters become blanks.
    pub subject: String,
    /// Plain text.
    pub body: String,
    /// The first part of its `Message-ID`.
    id: String,
}

impl Letter {
    /// A new message.
    #[must_use]
    pub fn new(to: Vec<String>, subject: String, body: String) -> Letter {
        Letter { to, subject, body, id: disk::unique() }
    }
}

/// Why a message has not reached the mailer for all its recipients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// In words.
    pub text: String,
    /// The recipients for whom it is temporary.
    pub retry: Vec<String>,
}

impl Failure {
    fn new(text: String, to: &[String], is_temporary: bool) -> Failure {
        Failure { text, retry: if is_temporary { to.to_vec() } else { Vec::new() } }
    }
}

/// Sends a message, and waits until the mailer has taken it. `host` is the default domain.
///
/// # Errors
/// Why the mailer has not.
pub fn deliver(config: &MailConfig, host: &str, letter: &Letter) -> Result<(), Failure> {
    let domain = config.domain.as_deref().unwrap_or(host);
    let complete = |address: &str| {
        // A mailer always knows its own root, but may take the host's short name for another host.
        let is_own_root = address == "root" && config.domain.is_none() && config.mailer().is_some();
        if address.contains('@') || is_own_root { address.to_owned() } else { format!("{address}@{domain}") }
    };
    // A relay that wants a login takes only that user's own address.
    let own = config.user.as_deref().filter(|user| user.contains('@') && is_mail_address(user));
    let from = complete(config.from.as_deref().or(own).unwrap_or("root"));
    let to: Vec<String> = letter.to.iter().map(|address| complete(address)).collect();
    if to.is_empty() {
        return Err(Failure::new("the owner's name is not a mail address: use qsub -M".into(), &to, false));
    }
    if let Some(program) = missing_mailer(config) {
        return Err(Failure::new(format!("{host} has no mailer {program}"), &to, true));
    }
    let message = MessageBuilder::new()
        .from(from.as_str())
        .to(to.iter().map(String::as_str).collect::<Vec<_>>())
        .subject(letter.subject.replace(char::is_control, " "))
        .message_id(format!("{}@{domain}", letter.id))
        .header("Auto-Submitted", Raw::new("auto-generated"))
        .text_body(letter.body.as_str())
        .write_to_string()
        .map_err(|error| Failure::new(error.to_string(), &to, false))?;
    match config.relay().map_err(|text| Failure::new(text, &to, true))? {
        Some(relay) => {
            // Strict relays want a name with a dot.
            let names = [domain, from.rsplit('@').next().unwrap_or(domain)];
            let name = names.into_iter().find(|name| name.contains('.')).unwrap_or(domain);
            let sent = smtp::send(config, relay, smtp::Envelope { name, from: &from, to: &to }, &message);
            sent.map_err(|failure| Failure {
                text: format!("{}:{}: {}", relay.host, relay.port, failure.text),
                ..failure
            })
        }
        None => sendmail(&config.sendmail, from, &to, &message),
    }
}

fn sendmail(program: &str, from: String, to: &[String], message: &str) -> Result<(), Failure> {
    let variables = [("SENDMAIL", program.to_owned()), ("FROM", from), ("TO", to.join(" "))];
    let (variables, input) =
        (variables.map(|(name, value)| (name.to_owned(), value)), message.replace("\r\n", "\n") + "\n");
    let line = r#"exec "$SENDMAIL" -oi -f "$FROM" -- $TO"#;
    hook::feed(line, &variables, input.as_bytes(), TIME_LIMIT, &Stop::new()).map_err(|failure| {
        let is_final = failure.code.is_some_and(|code| FINAL_CODES.contains(&code));
        Failure::new(failure.text, to, !is_final)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Sends a letter to a relay that takes the code of each answer from the recipient's name, and that hangs up at `QUIT`.
    /// Returns the recipients to try again, and whether the relay has got the text.
    fn send(to: &[&str], after_data: &'static str) -> (Option<Vec<String>>, bool) {
        let relay = TcpListener::bind("127.0.0.1:0").unwrap();
        let config =
            MailConfig { smtp: Some(relay.local_addr().unwrap().to_string()), ..MailConfig::default() };
        let serve = std::thread::spawn(move || {
            let (mut stream, mut has_text) = (relay.accept().unwrap().0, false);
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
            stream.write_all(b"220 relay\r\n").unwrap();
            while let Some(line) = lines.next().filter(|line| line != "QUIT") {
                let mut code = line.strip_prefix("RCPT TO:<").map_or("250", |address| &address[..3]);
                if line == "DATA" {
                    stream.write_all(b"354 go on\r\n").unwrap();
                    (has_text, code) = (lines.any(|line| line == "."), after_data);
                }
                stream.write_all(format!("{code} so\r\n").as_bytes()).unwrap();
            }
            has_text
        });
        let letter =
            Letter::new(to.iter().map(|name| (*name).to_owned()).collect(), "s".into(), "a\n.\nb".into());
        (deliver(&config, "h", &letter).err().map(|failure| failure.retry), serve.join().unwrap())
    }

    #[test]
    fn only_a_recipient_with_a_temporary_refusal_is_tried_again() {
        let again = |names: &[&str]| Some(Vec::from_iter(names.iter().map(|name| format!("{name}@h"))));
        assert_eq!(send(&["250"], "250"), (None, true));
        assert_eq!(send(&["550", "250", "451"], "250"), (again(&["451"]), true));
        assert_eq!(send(&["550", "451"], "250"), (again(&["451"]), false));
        assert_eq!(send(&["550", "250", "451"], "452"), (again(&["451", "250"]), true));
        assert_eq!(send(&["250"], "554"), (again(&[]), true));
    }

    #[test]
    fn sendmail_gets_a_long_message_and_its_exit_code_decides() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("sendmail");
        std::fs::write(&program, "#!/bin/sh\n[ $(wc -c) -gt 1000000 ] || exit 1\nexit ${5%@h}\n").unwrap();
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
        let config = MailConfig { sendmail: program.display().to_string(), ..MailConfig::default() };
        let retries = |code: &str| {
            let letter = Letter::new(vec![code.to_owned()], "s".into(), "a line\n".repeat(200_000));
            deliver(&config, "h", &letter).err().map(|failure| failure.retry.len())
        };
        assert_eq!(["0", "75", "67"].map(retries), [None, Some(1), Some(0)]);
    }

    #[test]
    fn a_missing_mailer_is_a_temporary_failure() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name).display().to_string();
        std::fs::write(file("plain"), "").unwrap();
        std::os::unix::fs::symlink("gone", file("link")).unwrap();
        let letter = Letter::new(vec!["root".into(), "ann".into()], "s".into(), "b".into());
        for sendmail in [file("gone"), file("plain"), file("link"), "brickyard-no-such-mailer".into()] {
            let mut config = MailConfig { sendmail, ..MailConfig::default() };
            assert_eq!(missing_mailer(&config).is_some(), config.sendmail.starts_with('/'));
            assert_eq!(deliver(&config, "h", &letter).unwrap_err().retry, ["root", "ann@h"]);
            config.smtp = Some("127.0.0.1".into());
            assert_eq!(missing_mailer(&config), None);
        }
    }
}
