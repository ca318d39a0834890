//! The trash: the rules for files whose last link is removed, and their names in the trash.
//!
//! ```text
//! DIR/.trash/2026-12-19/path/below/DIR/name       removed on that day (UTC)
//! DIR/.trash/2026-12-19/path/below/DIR/name.~2~   the second removed file with that name
//! ```
//!
//! 1. A file's name in the trash determines its original name (`original_name_is_recoverable`).
//! 2. The names of days sort in chronological order (`day_names_sort_chronologically`).

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use jiff::SignedDuration;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::Name;
use crate::id::Ino;
use crate::version::Since;

/// The name of a directory's trash.
pub const TRASH_NAME: &[u8] = b".trash";
/// The default minimum age, in seconds. It keeps the temporary files of compilers, editors and databases out of
/// the trash.
pub const TRASH_MIN_AGE_S: u32 = 60;

const DAY_S: u32 = 86_400;
/// The units of durations, largest first.
const UNITS: [(char, u32); 4] = [('d', DAY_S), ('h', 3600), ('m', 60), ('s', 1)];
/// The keyword between the retention time and the minimum age in a rule's text.
const MIN_AGE: &str = "min-age";
/// The last word of a rule that allows early deletion.
const FREE_EARLY: &str = "free-early";

/// What happens to a file in a directory tree when its last link is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashRule {
    /// Inherits the rule of the nearest ancestor that has one. Without such an ancestor, the file is freed.
    AsAbove,
    /// The file is freed.
    Free,
    /// The file moves to the directory's trash.
    Keep {
        /// The minimum retention time, in seconds.
        for_s: u32,
        /// The minimum age, in seconds. A younger file is freed at once.
        min_age_s: u32,
        /// The oldest days are deleted before their time while the cluster is nearly full.
        frees_early: Since<6, bool>,
    },
}

/// A directory that has a trash rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashSetting {
    /// The directory.
    pub dir: Ino,
    /// Its path from the root of the filesystem. The root's path is empty.
    pub path: Bytes,
    /// Its rule.
    pub rule: TrashRule,
}

/// The text is not a valid [`TrashRule`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid trash rule: give a duration such as 30d, off, or inherit")]
pub struct NoRule;

/// Formats a duration in the largest unit that represents it exactly.
fn format_seconds(seconds: u32) -> String {
    let unit = UNITS.iter().find(|(_, unit)| seconds.is_multiple_of(*unit) && seconds > 0);
    let (name, unit) = unit.copied().unwrap_or(('s', 1));
    format!("{}{name}", seconds / unit)
}

/// Parses a duration of whole seconds.
fn parse_seconds(text: &str) -> Result<u32, NoRule> {
    let duration = humantime::parse_duration(text).ok().filter(|duration| duration.subsec_nanos() == 0);
    duration.and_then(|duration| duration.as_secs().try_into().ok()).ok_or(NoRule)
}

impl fmt::Display for TrashRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            TrashRule::AsAbove => f.write_str("inherit"),
            TrashRule::Free => f.write_str("off"),
            TrashRule::Keep { for_s, min_age_s, frees_early } => {
                f.write_str(&format_seconds(for_s))?;
                if min_age_s != TRASH_MIN_AGE_S {
                    write!(f, " {MIN_AGE} {}", format_seconds(min_age_s))?;
                }
                if *frees_early { write!(f, " {FREE_EARLY}") } else { Ok(()) }
            }
        }
    }
}

impl FromStr for TrashRule {
    type Err = NoRule;

    fn from_str(text: &str) -> Result<Self, NoRule> {
        let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
        let frees_early = Since(words.pop_if(|word| *word == FREE_EARLY).is_some());
        let (for_s, min_age_s) = match words[..] {
            ["inherit"] if !*frees_early => return Ok(TrashRule::AsAbove),
            ["off" | "0"] if !*frees_early => return Ok(TrashRule::Free),
            [time] => (parse_seconds(time)?, TRASH_MIN_AGE_S),
            [time, MIN_AGE, min_age] => (parse_seconds(time)?, parse_seconds(min_age)?),
            _ => return Err(NoRule),
        };
        Ok(if for_s == 0 { TrashRule::Free } else { TrashRule::Keep { for_s, min_age_s, frees_early } })
    }
}

/// Strips the suffix `.~N~` from a name, if it has one.
fn without_number(name: &[u8]) -> Option<&[u8]> {
    let digits = name.strip_suffix(b"~")?;
    let end = digits.iter().rposition(|byte| !byte.is_ascii_digit())?;
    let rest = digits.get(..=end)?.strip_suffix(b".~")?;
    (end + 1 < digits.len() && !rest.is_empty()).then_some(rest)
}

/// The name in the trash of the `number`th file called `name`, counted from 1. `None` if it would be too long.
pub fn numbered_name(name: &Name, number: u32) -> Option<Name> {
    let is_plain = without_number(name.as_bytes()).is_none();
    if number == 1 && is_plain {
        return Some(name.clone());
    }
    let suffixed = [name.as_bytes(), format!(".~{number}~").as_bytes()].concat();
    // The first file must always get a name. If the suffix does not fit, the name's own suffix is later misread as one.
    Name::new(suffixed).ok().or_else(|| (number == 1).then(|| name.clone()))
}

/// The original name of an entry in the trash.
pub fn original_name(name: &[u8]) -> &[u8] {
    without_number(name).unwrap_or(name)
}

/// A day in UTC, counted from 1970. It is displayed as `2026-12-19`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Day(i64);

impl Day {
    /// The day that contains a time, given in seconds since 1970.
    pub fn of(secs: i64) -> Self {
        Self(secs.div_euclid(i64::from(DAY_S)))
    }

    /// Parses the name of a day's directory in the trash.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        std::str::from_utf8(original_name(name)).ok()?.parse().ok()
    }

    /// The end of the day, in seconds since 1970.
    pub fn end_s(self) -> i64 {
        self.0.saturating_add(1).saturating_mul(i64::from(DAY_S))
    }

    /// The day of the month, from 1.
    pub fn of_month(self) -> i8 {
        self.date().day()
    }

    fn date(self) -> Date {
        EPOCH.saturating_add(SignedDuration::from_secs(self.0.saturating_mul(i64::from(DAY_S))))
    }
}

const EPOCH: Date = Date::constant(1970, 1, 1);

impl fmt::Display for Day {
    /// A day outside the years -9999 to 9999 is shown as the nearest day inside them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.date().fmt(f)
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

/// The text is not a valid [`Day`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid date: give one such as 2026-12-19")]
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

    #[test]
    fn encoding_is_stable() {
        let keep = TrashRule::Keep { for_s: 300, min_age_s: 60, frees_early: false.into() };
        let set = |rule| postcard::to_vec(&FsRequest::SetTrash { ino: Ino(9), rule }).unwrap();
        assert_eq!(set(TrashRule::AsAbove), [31, 9, 0]);
        assert_eq!(set(TrashRule::Free), [31, 9, 1]);
        assert_eq!(set(keep), [31, 9, 2, 0xac, 2, 60]);
        let of = |of| postcard::to_vec(&FsRequest::ListTrashes { of }).unwrap();
        assert_eq!((of(None), of(Some(Ino(9)))), (vec![32, 0], vec![32, 1, 9]));
        let reply = FsReply::Trashes(vec![TrashSetting { dir: Ino(9), path: "/a".into(), rule: keep }]);
        assert_eq!(postcard::to_vec(&reply).unwrap(), [13, 1, 9, 2, b'/', b'a', 2, 0xac, 2, 60]);
    }

    #[test]
    fn rules_round_trip_through_text() {
        for (text, rule) in [
            ("inherit", TrashRule::AsAbove),
            ("off", TrashRule::Free),
            ("30d", TrashRule::Keep { for_s: 30 * DAY_S, min_age_s: 60, frees_early: false.into() }),
            ("36h min-age 0s", TrashRule::Keep { for_s: 36 * 3600, min_age_s: 0, frees_early: false.into() }),
            ("1d free-early", TrashRule::Keep { for_s: DAY_S, min_age_s: 60, frees_early: Since(true) }),
            (
                "1d min-age 1s free-early",
                TrashRule::Keep { for_s: DAY_S, min_age_s: 1, frees_early: Since(true) },
            ),
            ("90s min-age 5m", TrashRule::Keep { for_s: 90, min_age_s: 300, frees_early: false.into() }),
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

    #[test]
    fn only_canonical_dates_parse_as_days() {
        for (secs, text) in [
            (0, "1970-01-01"),
            (951_782_400, "2000-02-29"),
            (1_797_638_399, "2026-12-18"),
            (1_797_638_400, "2026-12-19"),
            (4_107_542_400, "2100-03-01"),
        ] {
            let day = Day::of(secs);
            assert_eq!((day.to_string(), text.parse()), (text.to_owned(), Ok(day)));
            assert_eq!(Day::from_name(format!("{text}.~17~").as_bytes()), Some(day));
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
        fn original_name_is_recoverable(text in "[a.~1-3]{1,9}", number in 1u32..30) {
            prop_assume!(!matches!(&text[..], "." | ".."));
            let in_trash = numbered_name(&name(text.as_bytes()), number).unwrap();
            prop_assert_eq!(original_name(in_trash.as_bytes()), text.as_bytes());
            prop_assert!(number > 1 || in_trash.as_bytes() == text.as_bytes() || text.ends_with('~'));
        }

        #[test]
        fn day_names_sort_chronologically(day in -700_000i64..2_900_000) {
            let text = Day(day).to_string();
            prop_assert_eq!(text.parse(), Ok(Day(day)));
            prop_assert!(text < Day(day + 1).to_string());
        }
    }

    #[test]
    fn only_the_first_of_a_long_name_fits() {
        let long = name(&[b'x'; 252]);
        assert_eq!((numbered_name(&long, 1), numbered_name(&long, 2)), (Some(long.clone()), None));
        let odd = name(&[&[b'x'; 250][..], b".~2~"].concat());
        assert_eq!((numbered_name(&odd, 1), numbered_name(&odd, 2)), (Some(odd.clone()), None));
    }
}
