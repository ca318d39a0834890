//! A webhook in `alerts.toml`, and the payload that its service wants.
//!
//! 1. A payload is within its service's limits (`a_storm_is_cut_to_whole_lines`).
//! 2. Users choose the names of metrics and VMs. Those stay text: they mention no user and make no link
//!    (`a_name_mentions_nobody`).

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ureq::http::{StatusCode, Uri};

/// The most lines in one payload.
const LINES_MAX: usize = 40;
/// Room for the last line, and for the marks of a code block.
const RESERVE: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    /// Brickyard's own, with every alert.
    Json,
    Slack,
    Mattermost,
    Teams,
    Discord,
    GoogleChat,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    url: String,
    format: Option<Format>,
    ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "give a URL, or a table with url, ca_file and a format: json, slack, mattermost, teams, discord or google_chat"
)]
enum Entry {
    Url(String),
    Table(Table),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Entry")]
pub(crate) struct Webhook {
    /// All after its host may be a secret.
    pub url: String,
    pub format: Format,
    /// The authorities that replace the public ones.
    pub ca_file: Option<PathBuf>,
}

impl From<Entry> for Webhook {
    fn from(entry: Entry) -> Webhook {
        let Table { url, format, ca_file } = match entry {
            Entry::Url(url) => Table { url, format: None, ca_file: None },
            Entry::Table(table) => table,
        };
        Webhook { format: format.unwrap_or_else(|| Format::of(&url)), url, ca_file }
    }
}

impl Webhook {
    /// `None` unless it is an `http` or `https` URL.
    pub fn host(&self) -> Option<String> {
        let url =
            self.url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")))?;
        url.host().map(str::to_owned)
    }

    /// The URL to post to. Discord reports that it has not stored a message only if it is asked to wait.
    pub fn target(&self) -> String {
        match (self.format, self.url.split_once('?')) {
            (Format::Discord, None) => format!("{}?wait=true", self.url),
            (Format::Discord, Some((_, query))) if !query.contains("wait=") => {
                format!("{}&wait=true", self.url)
            }
            _ => self.url.clone(),
        }
    }
}

/// The length as the services count it.
fn units(text: &str) -> usize {
    text.encode_utf16().count()
}

impl Format {
    /// The service that a URL belongs to.
    fn of(url: &str) -> Format {
        let Ok(url) = url.parse::<Uri>() else { return Format::Json };
        let host = format!(".{}", url.host().unwrap_or_default().to_ascii_lowercase());
        let is_in = |domains: &[&str]| domains.iter().any(|domain| host.ends_with(domain));
        let is_discord = is_in(&[".discord.com", ".discordapp.com"]);
        if is_in(&[".hooks.slack.com"]) || (is_discord && url.path().ends_with("/slack")) {
            Format::Slack
        } else if is_discord {
            Format::Discord
        } else if is_in(&[".chat.googleapis.com"]) {
            Format::GoogleChat
        } else if is_in(&[".webhook.office.com", ".api.powerplatform.com"]) {
            Format::Teams
        } else {
            Format::Json
        }
    }

    /// The refusal in the body of a successful answer. The connectors of Teams answer 200 to a message that they drop.
    pub fn refusal_in(self, body: impl FnOnce() -> String) -> Option<StatusCode> {
        let body = (self == Format::Teams).then(body)?;
        body.split_once("endpoint returned HTTP error ")?.1.get(..3)?.parse().ok()
    }

    /// The most characters of the text.
    fn limit(self) -> usize {
        if matches!(self, Format::Json | Format::Discord) { 2_000 } else { 4_000 }
    }

    fn escape(self, line: &str) -> String {
        let line = line.replace(char::is_control, " ");
        match self {
            Format::Json | Format::Teams => line,
            Format::Slack => line.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
            // These two get a code block.
            Format::Mattermost | Format::Discord => line.replace('`', "'"),
            Format::GoogleChat => line.replace('<', "\u{2039}").replace('>', "\u{203a}"),
        }
    }

    /// The first lines that fit, and one that counts the others. Only the first line is ever cut.
    fn fit(self, lines: &[String]) -> Vec<String> {
        let (mut room, mut shown) = (self.limit() - RESERVE, Vec::new());
        for line in lines.iter().take(LINES_MAX) {
            let mut text = self.escape(line);
            if shown.is_empty() && units(&text) >= room {
                // No escape makes a character longer than five.
                text = self.escape(&line.chars().take(room / 6).collect::<String>()) + "...";
            }
            let Some(left) = room.checked_sub(units(&text) + 1) else { break };
            room = left;
            shown.push(text);
        }
        let hidden = lines.len() - shown.len();
        shown.extend((hidden > 0).then(|| format!("(and {hidden} more)")));
        shown
    }

    /// `lines` has the gravest first. `details` has the other keys of Brickyard's own format.
    pub fn payload(self, lines: &[String], details: &Value) -> Value {
        let lines = self.fit(lines);
        let text = lines.join("\n");
        match self {
            Format::Json => json!({ "text": text, "sender": details["sender"], "alerts": details["alerts"] }),
            Format::Slack => json!({ "text": text, "mrkdwn": false }),
            Format::Mattermost => json!({ "text": format!("```\n{text}\n```") }),
            Format::Discord => {
                json!({ "content": format!("```\n{text}\n```"), "allowed_mentions": { "parse": [] } })
            }
            Format::GoogleChat => json!({ "text": text }),
            Format::Teams => {
                // Unlike a TextBlock, a TextRun is not Markdown.
                let block = |line: &String| json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line }] });
                let card = json!({
                    "$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2",
                    "body": Vec::from_iter(lines.iter().map(block)),
                });
                let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card });
                json!({ "type": "message", "attachments": [attachment] })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Format; 6] =
        [Format::Json, Format::Slack, Format::Mattermost, Format::Teams, Format::Discord, Format::GoogleChat];

    #[test]
    fn a_service_is_known_by_its_host() {
        for (url, format) in [
            ("https://hooks.slack.com/services/x", Format::Slack),
            ("https://discord.com/api/webhooks/1/x", Format::Discord),
            ("https://discord.com/api/webhooks/1/x/slack", Format::Slack),
            ("https://chat.googleapis.com/v1/spaces/x/messages?key=y", Format::GoogleChat),
            ("https://a.environment.api.powerplatform.com:443/x", Format::Teams),
            ("https://notdiscord.com/discord.com", Format::Json),
        ] {
            assert_eq!(Format::of(url), format, "{url}");
        }
    }

    #[test]
    fn a_storm_is_cut_to_whole_lines() {
        for format in ALL {
            let shown = format.fit(&vec!["\u{1f525}&".repeat(40); 1_000]);
            assert!(units(&shown.join("\n")) + 8 <= format.limit(), "{format:?}");
            assert_eq!(shown[shown.len() - 2], shown[0]);
            assert_eq!(shown[shown.len() - 1], format!("(and {} more)", 1_001 - shown.len()));
            assert!(
                matches!(&format.fit(&["&".repeat(100_000)])[..], [line] if units(line) < format.limit())
            );
        }
    }

    #[test]
    fn a_name_mentions_nobody() {
        let text = |format: Format| {
            format.payload(&["<!channel> <users/all> ``` @all".into()], &Value::Null).to_string()
        };
        assert!(!text(Format::Slack).contains('<') && !text(Format::GoogleChat).contains('<'));
        assert_eq!(
            [Format::Mattermost, Format::Discord].map(|format| text(format).matches('`').count()),
            [6, 6]
        );
    }
}
