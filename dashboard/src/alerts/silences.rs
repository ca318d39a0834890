//! Silences: alerts that send no message for a while.

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use health::Kind;

/// One silence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// A kind, or an alert's id. Both may have wildcards.
    pub pattern: String,
    /// Its end, in seconds since 1970.
    pub until_s: u64,
    /// Why.
    pub comment: String,
}

impl Silence {
    /// Whether it applies to the alert with this id.
    #[must_use]
    pub fn covers(&self, id: &str, now_s: u64) -> bool {
        let names = [id, id.split(':').next().unwrap_or_default()];
        let is_match = |name: &&str| files::pattern::matches(&self.pattern, name);
        now_s < self.until_s && (self.pattern == id || names.iter().any(is_match) || self.means_host_of(id))
    }

    /// Compares `KIND:HOST` and `KIND:HOST:METRIC` part by part, so that the rule for host names applies.
    fn means_host_of(&self, id: &str) -> bool {
        let [wanted, parts] = [self.pattern.as_str(), id].map(|text| Vec::from_iter(text.splitn(3, ':')));
        let meets = |(place, (wanted, part)): (usize, (&&str, &&str))| match place {
            1 => files::names::host_matches(wanted, part),
            _ => wanted == part || files::pattern::matches(wanted, part),
        };
        [Kind::HostDown, Kind::Metric].map(<&str>::from).iter().any(|kind| parts.first() == Some(kind))
            && wanted.len() == parts.len()
            && wanted.iter().zip(&parts).enumerate().all(meets)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if self.pattern.len() > 256 || self.comment.len() > 256 {
            return Err("a pattern and a comment have at most 256 bytes each".into());
        }
        let kind = self.pattern.split(':').next().unwrap_or_default();
        if !Kind::VARIANTS.iter().any(|known| files::pattern::matches(kind, known)) {
            return Err(format!(
                "{kind:?} is not a kind of alert: use '*' or one of {}",
                Kind::VARIANTS.join(", ")
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_names_a_host_with_or_without_its_domain() {
        for (pattern, id, is_covered) in [
            ("host_down:N1", "host_down:n1.a.org", true),
            ("metric:n1.a.org:*", "metric:n1:load", true),
            ("metric:n1:memory", "metric:n1.a.org:load", false),
            ("host_down:n1.b.org", "host_down:n1.a.org", false),
            ("service_down:web", "service_down:web.old", false),
        ] {
            let silence = Silence { pattern: pattern.into(), until_s: 1, comment: String::new() };
            assert_eq!(silence.covers(id, 0), is_covered, "{pattern} {id}");
        }
    }
}
