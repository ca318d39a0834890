//! The settings for mail, and the rule for addresses.

use std::net::Ipv6Addr;
use std::path::PathBuf;

use serde::Deserialize;

/// How the connection to a relay is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tls {
    /// Not at all.
    None,
    /// By the command STARTTLS. Nothing is sent to a relay that lacks it.
    Starttls,
    /// From the first byte on.
    Implicit,
}

/// How mail is sent.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MailConfig {
    /// The program that takes a message.
    pub sendmail: String,
    /// `HOST` or `HOST:PORT` of a relay. It replaces `sendmail`.
    pub smtp: Option<String>,
    /// The default is `user` if that is an address, and else `root` at the domain.
    pub from: Option<String>,
    /// Added to addresses without one. The default is the sender's host name.
    pub domain: Option<String>,
    /// See [`MailConfig::relay`] for the default.
    pub tls: Option<Tls>,
    /// The name for the login at the relay.
    pub user: Option<String>,
    /// A file on the sending machine with that user's password. All users can read `scheduler.toml`.
    pub password_file: Option<PathBuf>,
    /// The certificates of further authorities, in PEM.
    pub ca_file: Option<PathBuf>,
}

impl Default for MailConfig {
    fn default() -> Self {
        let (smtp, from, domain, tls, user, password_file, ca_file) = Default::default();
        MailConfig {
            sendmail: "/usr/sbin/sendmail".into(),
            smtp,
            from,
            domain,
            tls,
            user,
            password_file,
            ca_file,
        }
    }
}

/// Where a relay listens, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Relay<'a> {
    /// Its name or address.
    pub host: &'a str,
    /// Its port.
    pub port: u16,
    /// The encryption.
    pub tls: Tls,
}

impl MailConfig {
    /// # Errors
    /// The sender or the domain is malformed, or the settings for the relay do not go together.
    pub fn check(&self) -> Result<(), String> {
        if let Some(text) = self.from.iter().chain(&self.domain).find(|text| !is_mail_address(text)) {
            return Err(format!("mail: {text:?} is not an address or a domain"));
        }
        // A stored file without these keys may have any text for `smtp`, and must stay valid.
        if self.tls.is_none() && self.user.is_none() && self.password_file.is_none() && self.ca_file.is_none()
        {
            return Ok(());
        }
        let fault = match self.relay()? {
            None => "tls, user, password_file and ca_file need smtp",
            _ if self.user.is_some() != self.password_file.is_some() => {
                "user and password_file need each other"
            }
            Some(Relay { tls: Tls::None, .. }) if self.user.is_some() || self.ca_file.is_some() => {
                "user and ca_file need TLS"
            }
            _ if self.password_file.iter().chain(&self.ca_file).any(|path| path.is_relative()) => {
                "password_file and ca_file take absolute paths"
            }
            _ => return Ok(()),
        };
        Err(format!("mail: {fault}"))
    }

    /// The program that takes the messages, unless a relay does.
    pub fn mailer(&self) -> Option<&str> {
        self.smtp.is_none().then_some(&self.sendmail)
    }

    /// The relay, if there is one. Without `tls`, port 465 means implicit TLS, and a login or an authority means STARTTLS.
    ///
    /// # Errors
    /// `smtp` is malformed. The message does not repeat it, because it may have a password.
    pub fn relay(&self) -> Result<Option<Relay<'_>>, String> {
        let Some(smtp) = self.smtp.as_deref() else { return Ok(None) };
        let parse = || {
            let (host, port) = match smtp.rsplit_once(':').filter(|_| smtp.parse::<Ipv6Addr>().is_err()) {
                Some((host, port)) => (host, Some(port.parse::<u16>().ok().filter(|port| *port > 0)?)),
                None => (smtp, None),
            };
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            let tls = self.tls.unwrap_or(match port {
                Some(465) => Tls::Implicit,
                _ if self.user.is_some() || self.ca_file.is_some() => Tls::Starttls,
                _ => Tls::None,
            });
            let usual = match tls {
                Tls::None => 25,
                Tls::Starttls => 587,
                Tls::Implicit => 465,
            };
            let is_host = (is_name && !host.is_empty()) || host.parse::<Ipv6Addr>().is_ok();
            is_host.then_some(Relay { host, port: port.unwrap_or(usual), tls })
        };
        let wrong = "mail: smtp takes HOST or HOST:PORT. The keys tls, user and password_file set the rest";
        parse().map(Some).ok_or_else(|| wrong.to_owned())
    }
}

/// True for `user` or `user@domain` without any character that a mailer reads as an option, a file or a command.
pub fn is_mail_address(text: &str) -> bool {
    let is_part = |part: &str| {
        part.starts_with(|char: char| char.is_ascii_alphanumeric() || char == '_')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._+-='".contains(&byte))
    };
    text.len() <= 254 && text.splitn(2, '@').all(is_part)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(text: &str) -> MailConfig {
        files::text_file::parse(text, "mail.toml".as_ref()).unwrap()
    }

    const LOGIN: &str = "user = 'ann'\npassword_file = '/p'\n";

    #[test]
    fn a_login_is_never_sent_in_the_clear() {
        for (text, host, port, tls) in [
            ("smtp = 'a.org'".to_owned(), "a.org", 25, Tls::None),
            ("smtp = '::1'".to_owned(), "::1", 25, Tls::None),
            ("smtp = '[::1]:465'".to_owned(), "::1", 465, Tls::Implicit),
            (format!("{LOGIN}smtp = 'a.org'"), "a.org", 587, Tls::Starttls),
            (format!("{LOGIN}smtp = 'a.org:25'"), "a.org", 25, Tls::Starttls),
        ] {
            let config = parse(&text);
            assert_eq!(
                (config.check(), config.relay()),
                (Ok(()), Ok(Some(Relay { host, port, tls }))),
                "{text}"
            );
        }
        assert!(
            parse(&format!("{LOGIN}smtp = 'a.org'\ntls = 'none'")).check().unwrap_err().contains("need TLS")
        );
    }

    #[test]
    fn a_malformed_relay_is_named_without_its_password_and_leaves_the_file_valid() {
        for smtp in ["smtps://a.org:465", "ann:secret@a.org:587", "a.org:", ""] {
            let config = parse(&format!("smtp = '{smtp}'"));
            assert!(config.check().is_ok() && !config.relay().unwrap_err().contains("secret"), "{smtp}");
        }
    }
}
