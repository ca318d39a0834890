//! Handing one message to `sendmail`, or to a relay by plain SMTP.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use files::{Stop, disk};
use ha::hook;
use mail_builder::MessageBuilder;
use mail_builder::headers::raw::Raw;
use plan::config::mail::MailConfig;

/// The time limit of `sendmail`, and of each step with a relay.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// Longest reply of a relay.
const REPLY_MAX: u64 = 64 << 10;

/// One message.
#[derive(Debug)]
pub struct Letter {
    /// Each has passed [`is_mail_address`](plan::config::mail::is_mail_address).
    pub to: Vec<String>,
    /// Its control characters become blanks.
    pub subject: String,
    /// Plain text.
    pub body: String,
}

/// Sends a message, and waits until the mailer has taken it.
///
/// # Errors
/// Why the mailer has not.
pub fn deliver(config: &MailConfig, letter: &Letter) -> Result<(), String> {
    let domain = config.domain.as_deref().unwrap_or("localhost");
    let complete = |address: &str| {
        if address.contains('@') { address.to_owned() } else { format!("{address}@{domain}") }
    };
    let from = complete(config.from.as_deref().unwrap_or("root"));
    let to: Vec<String> = letter.to.iter().map(|address| complete(address)).collect();
    if to.is_empty() {
        return Err("the owner's name is not a mail address: use qsub -M".into());
    }
    let message = MessageBuilder::new()
        .from(from.as_str())
        .to(to.iter().map(String::as_str).collect::<Vec<_>>())
        .subject(letter.subject.replace(char::is_control, " "))
        .message_id(format!("{}@{domain}", disk::unique()))
        .header("Auto-Submitted", Raw::new("auto-generated"))
        .text_body(letter.body.as_str())
        .write_to_string()
        .map_err(|error| error.to_string())?;
    match &config.smtp {
        Some(relay) => smtp(relay, domain, &from, &to, &message).map_err(|error| format!("{relay}: {error}")),
        None => sendmail(&config.sendmail, from, &to, &message),
    }
}

fn sendmail(program: &str, from: String, to: &[String], message: &str) -> Result<(), String> {
    let variables = [
        ("SENDMAIL", program.to_owned()),
        ("FROM", from),
        ("TO", to.join(" ")),
        ("MESSAGE", message.replace("\r\n", "\n")),
    ];
    let line = r#"printf '%s\n' "$MESSAGE" | "$SENDMAIL" -oi -f "$FROM" -- $TO"#;
    hook::run(line, &variables.map(|(name, value)| (name.to_owned(), value)), TIME_LIMIT, &Stop::new())
}

fn smtp(relay: &str, domain: &str, from: &str, to: &[String], message: &str) -> io::Result<()> {
    let addresses = relay.to_socket_addrs().or_else(|_| (relay, 25).to_socket_addrs())?;
    let unknown = Err(io::Error::other("the name has no address"));
    let stream = addresses
        .fold(unknown, |last, address| last.or_else(|_| TcpStream::connect_timeout(&address, TIME_LIMIT)))?;
    stream.set_read_timeout(Some(TIME_LIMIT)).and_then(|()| stream.set_write_timeout(Some(TIME_LIMIT)))?;
    let mut replies = BufReader::new(&stream);
    expect(&mut replies, '2')?;
    let mut say = |text: &str, class: char| {
        (&stream).write_all(format!("{text}\r\n").as_bytes()).and_then(|()| expect(&mut replies, class))
    };
    say(&format!("HELO {domain}"), '2')?;
    say(&format!("MAIL FROM:<{from}>"), '2')?;
    // One unknown recipient does not keep the message from the others.
    let refused = to.iter().filter_map(|address| say(&format!("RCPT TO:<{address}>"), '2').err()).last();
    let sent = say("DATA", '3')
        .and_then(|()| say(&format!("{}\r\n.", message.trim_end().replace("\n.", "\n..")), '2'));
    refused.map_or(sent, Err).and_then(|()| say("QUIT", '2'))
}

/// Reads one reply, whose code must begin with `class`.
fn expect(replies: &mut impl BufRead, class: char) -> io::Result<()> {
    for line in replies.take(REPLY_MAX).lines() {
        let line = line?;
        if line.as_bytes().get(3) != Some(&b'-') {
            return if line.starts_with(class) {
                Ok(())
            } else {
                Err(io::Error::other(format!("it answered {line:?}")))
            };
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
