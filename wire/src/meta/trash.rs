//! The trash: what becomes of files that lose their last name, and what they are called there.
//!
//! ```text
//! DIR/.trash/2026-12-19/path/below/DIR/name       lost its name on that day (UTC)
//! DIR/.trash/2026-12-19/path/below/DIR/name.~2~   the second one of that name
//! ```
//!
//! 1. What something was called follows from what it is called in the trash (`names_lead_back`).
//! 2. Days are called so that the order of names is the order of days (`days_are_dates`).

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use jiff::SignedDuration;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::Name;
use crate::id::Ino;

/// What the trash of a directory is called in it.
pub const TRASH_NAME: &[u8] = b".trash";
/// Files that lived for less than this, in seconds, are not kept where nobody says otherwise: temporary files of compilers, editors and databases.
pub const TRASH_MIN_AGE_S: u32 = 60;

const DAY_S: u32 = 86_400;
/// Units of times, the largest first.
const UNITS: [(char, u32); 4] = [('d', DAY_S), ('h', 3600), ('m', 60), ('s', 1)];
/// What is between a time to keep files for and the least age.
const MIN_AGE: &str = "min-age";

/// What becomes of files that lose their last name in a directory and below it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashRule {
    /// What the nearest directory above says that says something. Where none does, they are freed.
    AsAbove,
    /// They are freed.
    Free,
    /// They are moved to the directory's trash.
    Keep {
        /// How long they stay there at least, in seconds.
        for_s: u32,
        /// Those that lived for less than this, in seconds, are freed all the same.
        min_age_s: u32,
    },
}

/// A directory that says what becomes of files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashSetting {
    /// Which.
    pub dir: Ino,
    /// Its path from the root of the filesystem, which has an empty one.
    pub path: Bytes,
    /// What it says.
    pub rule: TrashRule,
}

/// Why a text is no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no rule of a trash: give a time such as 30d, off, or inherit")]
pub struct NoRule;

/// A time as text, in the largest unit that says it exactly.
fn span(seconds: u32) -> String {
    let unit = UNITS.iter().find(|(_, unit)| seconds.is_multiple_of(*unit) && seconds > 0);
    let (name, unit) = unit.copied().unwrap_or(('s', 1));
    format!("{}{name}", seconds / unit)
}

/// Parses a duration of whole seconds.
fn seconds(text: &str) -> Result<u32, NoRule> {
    let duration = humantime::parse_duration(text).ok().filter(|duration| duration.subsec_nanos() == 0);
    duration.and_then(|duration| duration.as_secs().try_into().ok()).ok_or(NoRule)
}

impl fmt::Display for TrashRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            TrashRule::AsAbove => f.write_str("inherit"),
            TrashRule::Free => f.write_str("off"),
            TrashRule::Keep { for_s, min_age_s: TRASH_MIN_AGE_S } => f.write_str(&span(for_s)),
            TrashRule::Keep { for_s, min_age_s } => {
                write!(f, "{} {MIN_AGE} {}", span(for_s), span(min_age_s))
            }
        }
    }
}

impl FromStr for TrashRule {
    type Err = NoRule;

    fn from_str(text: &str) -> Result<Self, NoRule> {
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        let (for_s, min_age_s) = match words[..] {
            ["inherit"] => return Ok(TrashRule::AsAbove),
            ["off" | "0"] => return Ok(TrashRule::Free),
            [time] => (seconds(time)?, TRASH_MIN_AGE_S),
            [time, MIN_AGE, least] => (seconds(time)?, seconds(least)?),
            _ => return Err(NoRule),
        };
        Ok(if for_s == 0 { TrashRule::Free } else { TrashRule::Keep { for_s, min_age_s } })
    }
}

/// A name without the number that it got in the trash, if it ends with one.
fn without_number(name: &[u8]) -> Option<&[u8]> {
    let digits = name.strip_suffix(b"~")?;
    let end = digits.iter().rposition(|byte| !byte.is_ascii_digit())?;
    let rest = digits.get(..=end)?.strip_suffix(b".~")?;
    (end + 1 < digits.len() && !rest.is_empty()).then_some(rest)
}

/// What the first, second, ... thing of a name is called in a directory of the trash; `None` if that would be too long.
pub fn numbered(name: &Name, number: u32) -> Option<Name> {
    let is_plain = without_number(name.as_bytes()).is_none();
    if number == 1 && is_plain {
        return Some(name.clone());
    }
    let called = [name.as_bytes(), format!(".~{number}~").as_bytes()].concat();
    // Something has to have room. It is taken for a second one then.
    Name::new(called).ok().or_else(|| (number == 1).then(|| name.clone()))
}

/// What something was called that is called so in a directory of the trash.
pub fn original(called: &[u8]) -> &[u8] {
    without_number(called).unwrap_or(called)
}

/// A day by UTC: days since 1970. Shown as `2026-12-19`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Day(i64);

impl Day {
    /// The day of a moment, in seconds since 1970.
    pub fn of(secs: i64) -> Self {
        Self(secs.div_euclid(i64::from(DAY_S)))
    }

    /// The day that a directory of the trash is for, by its name; `None` if it is for none.
    pub fn called(name: &[u8]) -> Option<Self> {
        std::str::from_utf8(original(name)).ok()?.parse().ok()
    }

    /// When it is over, in seconds since 1970.
    pub fn end_s(self) -> i64 {
        self.0.saturating_add(1).saturating_mul(i64::from(DAY_S))
    }
}

const EPOCH: Date = Date::constant(1970, 1, 1);

impl fmt::Display for Day {
    /// A day outside the years -9999 to 9999 is shown as the nearest day inside them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since_epoch = SignedDuration::from_secs(self.0.saturating_mul(i64::from(DAY_S)));
        EPOCH.saturating_add(since_epoch).fmt(f)
    }
}

impl FromStr for Day {
    type Err = NoDay;

    fn from_str(text: &str) -> Result<Self, NoDay> {
        // A directory of the trash has exactly one spelling, so the other ISO 8601 forms are not days.
        let date = text.parse().ok().filter(|date: &Date| date.year() >= 0 && date.to_string() == text);
        Ok(Self::of(date.ok_or(NoDay)?.duration_since(EPOCH).as_secs()))
    }
}

/// Why a text is no day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no day: give one such as 2026-12-19")]
pub struct NoDay;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::meta::{FsReply, FsRequest};

    fn name(text: &[u8]) -> Name {
        Name::new(text.to_vec()).unwrap()
    }

    /// The bytes of what is asked and answered.
    #[test]
    fn the_layout_is_golden() {
        let keep = TrashRule::Keep { for_s: 300, min_age_s: 60 };
        let set = |rule| postcard::to_stdvec(&FsRequest::SetTrash { ino: Ino(9), rule }).unwrap();
        assert_eq!(set(TrashRule::AsAbove), [31, 9, 0]);
        assert_eq!(set(TrashRule::Free), [31, 9, 1]);
        assert_eq!(set(keep), [31, 9, 2, 0xac, 2, 60]);
        let of = |of| postcard::to_stdvec(&FsRequest::ListTrashes { of }).unwrap();
        assert_eq!((of(None), of(Some(Ino(9)))), (vec![32, 0], vec![32, 1, 9]));
        let told = FsReply::Trashes(vec![TrashSetting { dir: Ino(9), path: "/a".into(), rule: keep }]);
        assert_eq!(postcard::to_stdvec(&told).unwrap(), [13, 1, 9, 2, b'/', b'a', 2, 0xac, 2, 60]);
    }

    /// Rules are read as they are written, and nonsense is none.
    #[test]
    fn rules_are_text() {
        for (text, rule) in [
            ("inherit", TrashRule::AsAbove),
            ("off", TrashRule::Free),
            ("30d", TrashRule::Keep { for_s: 30 * DAY_S, min_age_s: 60 }),
            ("36h min-age 0s", TrashRule::Keep { for_s: 36 * 3600, min_age_s: 0 }),
            ("90s min-age 5m", TrashRule::Keep { for_s: 90, min_age_s: 300 }),
        ] {
            assert_eq!((text.parse(), rule.to_string()), (Ok(rule), text.to_owned()));
        }
        assert_eq!(("0".parse(), "0d\n".parse()), (Ok(TrashRule::Free), Ok(TrashRule::Free)));
        for wrong in [
            "",
            "30",
            "d",
            "-1d",
            "+1d",
            "500ms",
            "1d 2d",
            "1d min-age",
            "99999999999d",
            "9999999d",
            "1\u{fc}",
        ] {
            assert_eq!(wrong.parse::<TrashRule>(), Err(NoRule), "{wrong}");
        }
    }

    /// Days have the names that people know, and nothing else is a day.
    #[test]
    fn days_are_dates() {
        for (secs, text) in [
            (0, "1970-01-01"),
            (951_782_400, "2000-02-29"),
            (1_797_638_399, "2026-12-18"),
            (1_797_638_400, "2026-12-19"),
            (4_107_542_400, "2100-03-01"),
        ] {
            let day = Day::of(secs);
            assert_eq!((day.to_string(), text.parse()), (text.to_owned(), Ok(day)));
            assert_eq!(Day::called(format!("{text}.~17~").as_bytes()), Some(day));
            assert!(day.end_s() > secs && Day::of(day.end_s() - 1) == day);
        }
        for wrong in
            ["", "2026", "2026-2-3", "2026-02-30", "2026-13-01", "26-01-01", "2026-01-01-", "+2026-01-01"]
        {
            assert!(wrong.parse::<Day>().is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn names_lead_back(text in "[a.~1-3]{1,9}", number in 1u32..30) {
            prop_assume!(!matches!(&text[..], "." | ".."));
            let called = numbered(&name(text.as_bytes()), number).unwrap();
            prop_assert_eq!(original(called.as_bytes()), text.as_bytes());
            prop_assert!(number > 1 || called.as_bytes() == text.as_bytes() || text.ends_with('~'));
        }

        #[test]
        fn days_follow_each_other(day in -700_000i64..2_900_000) {
            let text = Day(day).to_string();
            prop_assert_eq!(text.parse(), Ok(Day(day)));
            prop_assert!(text < Day(day + 1).to_string());
        }
    }

    /// What is too long for a number is told so, and the first one always has a name.
    #[test]
    fn long_names_have_no_numbers() {
        let long = name(&[b'x'; 252]);
        assert_eq!((numbered(&long, 1), numbered(&long, 2)), (Some(long.clone()), None));
        let odd = name(&[&[b'x'; 250][..], b".~2~"].concat());
        assert_eq!((numbered(&odd, 1), numbered(&odd, 2)), (Some(odd.clone()), None));
    }
}
