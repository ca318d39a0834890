//! An SMTP server and a webhook on the loopback of a test machine.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, Sender, channel};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use crate::fleet::LIMIT;

/// The lines of `alerts.toml` that send to an [`Inbox`].
pub const DESTINATIONS: &str = "mail_to = ['admin@example.org']\nwebhooks = ['http://127.0.0.1:8025/hook']\nmail.smtp = '127.0.0.1:2525'\n";

/// What has arrived and was not taken yet.
#[derive(Debug)]
pub struct Inbox {
    mails: Receiver<Result<String>>,
    calls: Receiver<Result<String>>,
}

/// The lines up to one that is `end`.
fn lines_until(reader: &mut impl BufRead, end: &str) -> Result<Vec<String>> {
    Ok(reader
        .lines()
        .take_while(|line| line.as_ref().is_ok_and(|line| line != end))
        .collect::<Result<_, _>>()?)
}

fn take_mail(mut stream: &TcpStream) -> Result<String> {
    let mut reader = BufReader::new(stream);
    stream.write_all(b"220 test\r\n")?;
    let mut mail = Vec::new();
    loop {
        let mut command = String::new();
        ensure!(reader.read_line(&mut command)? > 0, "the client has left without QUIT");
        if command.starts_with("DATA") {
            stream.write_all(b"354 go on\r\n")?;
            mail = lines_until(&mut reader, ".")?;
        }
        stream.write_all(b"250 ok\r\n")?;
        if command.starts_with("QUIT") {
            // A long header continues on the next line.
            return Ok(mail.join("\n").replace("\n\t", " ").replace("\n ", " ").replace("  ", " "));
        }
    }
}

fn take_call(mut stream: &TcpStream) -> Result<String> {
    let mut reader = BufReader::new(stream);
    let head = lines_until(&mut reader, "")?.join("\n").to_lowercase();
    ensure!(head.starts_with("post /hook ") && head.contains("content-type: application/json"), "{head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
    let mut body = vec![0; length.parse()?];
    reader.read_exact(&mut body)?;
    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
    Ok(String::from_utf8(body)?)
}

/// The subject of a mail. A long one consists of words in the Q encoding of RFC 2047.
fn subject_of(mail: &str) -> Result<String> {
    let subject = mail.lines().find_map(|line| line.strip_prefix("Subject: ")).context("no subject")?;
    if !subject.starts_with("=?") {
        return Ok(subject.to_owned());
    }
    let encoded =
        String::from_iter(subject.split(' ').filter_map(|word| word.split('?').nth(3))).replace('_', " ");
    let mut parts = encoded.split('=');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2).context("a short escape")?;
        text.push(u8::from_str_radix(code, 16)?.into());
        text.push_str(rest);
    }
    Ok(text)
}

fn serve(listener: TcpListener, take: fn(&TcpStream) -> Result<String>, taken: Sender<Result<String>>) {
    std::thread::spawn(move || {
        listener
            .incoming()
            .try_for_each(|stream| taken.send(stream.map_err(Into::into).and_then(|stream| take(&stream))))
    });
}

impl Inbox {
    /// Listens in the network namespace of a process.
    pub fn beside(pid: u32) -> Result<Inbox> {
        let listen = move || -> Result<_> {
            move_into_link_name_space(
                std::fs::File::open(format!("/proc/{pid}/ns/net"))?.as_fd(),
                Some(LinkNameSpaceType::Network),
            )?;
            Ok((TcpListener::bind("127.0.0.1:2525")?, TcpListener::bind("127.0.0.1:8025")?))
        };
        let (smtp, http) =
            std::thread::spawn(listen).join().map_err(|_| anyhow!("the thread has panicked"))??;
        let ((mailed, mails), (called, calls)) = (channel(), channel());
        serve(smtp, take_mail, mailed);
        serve(http, take_call, called);
        Ok(Inbox { mails, calls })
    }

    /// Waits for the next mail and the next call. Both must be about this one alert. Returns the mail.
    pub fn expect(&self, status: &str, id: &str, subject: &str) -> Result<String> {
        let call: Value = serde_json::from_str(
            &self.calls.recv_timeout(2 * LIMIT).with_context(|| format!("no call about {id}"))??,
        )?;
        let alerts = call["alerts"].as_array().context("no alerts")?;
        ensure!(
            alerts.len() == 1 && alerts[0]["status"] == status && alerts[0]["id"] == id,
            "instead of {status} {id}: {call}"
        );
        let mail = self.mails.recv_timeout(LIMIT).with_context(|| format!("no mail about {id}"))??;
        ensure!(
            subject_of(&mail)?.starts_with(&format!("[Brickyard] {subject}")),
            "instead of {subject:?}:\n{mail}"
        );
        Ok(mail)
    }

    /// Fails if anything else has arrived.
    pub fn expect_nothing(&self) -> Result<()> {
        let more = Vec::from_iter(self.calls.try_iter().chain(self.mails.try_iter()));
        ensure!(more.is_empty(), "{more:?}");
        Ok(())
    }
}
