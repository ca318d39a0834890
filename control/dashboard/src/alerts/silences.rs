//! Silences: alerts that send no message for a while.

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::finding::Kind;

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
        now_s < self.until_s
            && (self.pattern == id || names.iter().any(|name| files::pattern::matches(&self.pattern, name)))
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
