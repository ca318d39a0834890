//! Times on command lines: a number and its unit.

use std::time::Duration;

use humantime::DurationError;

/// The longest accepted duration: a year.
const MOST_S: u64 = 365 * 86_400;

/// Parses a duration of whole seconds, such as `90s`, `5m`, `2h`, `1d` or `1h30m`.
///
/// # Errors
/// A message that names the text and the expected form.
pub fn any(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time.as_secs() <= MOST_S && time.subsec_nanos() == 0 => Ok(time),
        Ok(time) if time.as_secs() <= MOST_S => Err(format!("{text} is not a whole number of seconds")),
        Ok(_) | Err(DurationError::NumberOverflow) => Err(format!("{text} is too long: give 365d at most")),
        Err(_) => {
            Err(format!("{text:?} is no time: give a number and s, m, h or d, such as 90s, 30m, 2h or 1d"))
        }
    }
}

/// Like [`any`], but rejects zero.
///
/// # Errors
/// See [`any`].
pub fn some(text: &str) -> Result<Duration, String> {
    any(text).and_then(|time| if time.is_zero() { Err("give 1s or more".to_owned()) } else { Ok(time) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time needs a unit. An error shows the expected form.
    #[test]
    fn times_have_units() {
        for (text, seconds) in [
            ("90s", 90),
            ("5m", 300),
            ("2h", 7200),
            ("2d", 172_800),
            ("0s", 0),
            ("007s", 7),
            ("1h30m", 5400),
            ("365d", MOST_S),
        ] {
            assert_eq!(any(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for wrong in ["", "h", "5", "-1h", "+1h", "1\u{fc}", "1hm"] {
            let error = any(wrong).err().unwrap_or_default();
            assert!(error.contains("is no time") && error.contains("2h or 1d"), "{wrong}: {error}");
        }
        for long in ["366d", "99999999999999999999s", "9999999h", "9999999999999999999d"] {
            assert_eq!(any(long), Err(format!("{long} is too long: give 365d at most")));
        }
        assert_eq!(any("500ms"), Err("500ms is not a whole number of seconds".to_owned()));
        assert!(some("0s").is_err() && some("1s").is_ok());
    }
}
