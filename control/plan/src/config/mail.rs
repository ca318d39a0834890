//! The settings for mail, and the rule for addresses.

use serde::Deserialize;

/// How mail is sent.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MailConfig {
    /// The program that takes a message.
    pub sendmail: String,
    /// `HOST` or `HOST:PORT` of a relay. It replaces `sendmail`.
    pub smtp: Option<String>,
    /// The default is `root` at the domain.
    pub from: Option<String>,
    /// Added to addresses without one. The default is the sender's host name.
    pub domain: Option<String>,
}

impl Default for MailConfig {
    fn default() -> Self {
        MailConfig { sendmail: "/usr/sbin/sendmail".into(), smtp: None, from: None, domain: None }
    }
}

impl MailConfig {
    /// # Errors
    /// The sender or the domain is malformed.
    pub fn check(&self) -> Result<(), String> {
        match self.from.iter().chain(&self.domain).find(|text| !is_mail_address(text)) {
            Some(text) => Err(format!("mail: {text:?} is not an address or a domain")),
            None => Ok(()),
        }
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
