//! Schedules such as `hourly=24,daily=14`. All times are in UTC.
//!
//! 1. The intervals of a period follow each other without gaps, and each has its own name
//!    (`intervals_follow_the_calendar`).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::MAX_SNAPSHOTS;
use crate::meta::trash::Day;

const MINUTE_S: i64 = 60;
const HOUR_S: i64 = 60 * MINUTE_S;
const DAY_S: i64 = 24 * HOUR_S;
/// The first day of 1970 was a Thursday, and a week begins on Monday.
const WEEK_OFFSET_S: i64 = 3 * DAY_S;

/// How often a schedule takes a snapshot: at the start of each interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Period {
    /// Every minute.
    Minutely,
    /// Every hour.
    Hourly,
    /// Every day.
    Daily,
    /// Every Monday.
    Weekly,
    /// On the first day of every month.
    Monthly,
}

impl Period {
    /// All periods, shortest first.
    pub const ALL: [Period; 5] = [Self::Minutely, Self::Hourly, Self::Daily, Self::Weekly, Self::Monthly];

    /// The word for it in a schedule and in the names of its snapshots.
    pub fn word(self) -> &'static str {
        match self {
            Self::Minutely => "minutely",
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
        }
    }

    /// The length of its longest interval, in seconds.
    pub fn max_len_s(self) -> i64 {
        match self {
            Self::Minutely => MINUTE_S,
            Self::Hourly => HOUR_S,
            Self::Daily => DAY_S,
            Self::Weekly => 7 * DAY_S,
            Self::Monthly => 31 * DAY_S,
        }
    }

    /// The start of the interval that contains a time. Both are in seconds since 1970.
    pub fn start_s(self, secs: i64) -> i64 {
        let elapsed = match self {
            Self::Monthly => i64::from(Day::of(secs).of_month() - 1) * DAY_S + secs.rem_euclid(DAY_S),
            Self::Weekly => secs.saturating_add(WEEK_OFFSET_S).rem_euclid(self.max_len_s()),
            _ => secs.rem_euclid(self.max_len_s()),
        };
        secs.saturating_sub(elapsed)
    }

    /// The start of the next interval.
    pub fn next_s(self, secs: i64) -> i64 {
        self.start_s(self.start_s(secs).saturating_add(self.max_len_s()))
    }

    /// The name of the snapshot of the interval that contains a time, such as `hourly-2027-01-31-1600`.
    pub fn snapshot_name(self, secs: i64) -> String {
        let start = self.start_s(secs);
        let (name, of_day) = (format!("{}-{}", self.word(), Day::of(start)), start.rem_euclid(DAY_S));
        if self >= Self::Daily {
            return name;
        }
        format!("{name}-{:02}{:02}", of_day / HOUR_S, of_day % HOUR_S / MINUTE_S)
    }

    /// Whether a name begins as those of scheduled snapshots do.
    pub fn claims(name: &[u8]) -> bool {
        let mut rests = Self::ALL.iter().filter_map(|period| name.strip_prefix(period.word().as_bytes()));
        rests.any(|rest| rest.starts_with(b"-"))
    }
}

/// How many snapshots of each period a volume keeps. The empty schedule is written `off`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Schedule(pub BTreeMap<Period, u16>);

impl Schedule {
    /// The number of snapshots that it keeps in all.
    pub fn total(&self) -> usize {
        self.0.values().map(|keep| usize::from(*keep)).sum()
    }
}

/// A text is not a valid [`Schedule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// A part is not a period with a count.
    #[error(
        "invalid schedule {0:?}: give `off`, or counts from 1 to {MAX_SNAPSHOTS} for minutely, hourly, daily, weekly or \
         monthly, as in hourly=24,daily=14"
    )]
    Invalid(String),
    /// A period appears twice.
    #[error("the schedule has {0} twice")]
    Repeated(&'static str),
    /// The counts add up to more than [`MAX_SNAPSHOTS`].
    #[error("a schedule keeps at most {MAX_SNAPSHOTS} snapshots in all")]
    TooMany,
}

fn parse_rule(text: &str) -> Option<(Period, u16)> {
    let (word, count) = text.split_once('=')?;
    let period = Period::ALL.into_iter().find(|period| period.word() == word.trim())?;
    Some((period, count.trim().parse().ok().filter(|count| *count > 0)?))
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        let mut schedule = Self::default();
        if text.trim() == "off" {
            return Ok(schedule);
        }
        for rule in text.split(',') {
            let (period, keep) = parse_rule(rule).ok_or_else(|| ScheduleError::Invalid(rule.to_owned()))?;
            if schedule.0.insert(period, keep).is_some() {
                return Err(ScheduleError::Repeated(period.word()));
            }
        }
        if schedule.total() > MAX_SNAPSHOTS { Err(ScheduleError::TooMany) } else { Ok(schedule) }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules: Vec<_> = self.0.iter().map(|(period, keep)| format!("{}={keep}", period.word())).collect();
        if rules.is_empty() { f.write_str("off") } else { f.write_str(&rules.join(",")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Invariant 1.
    #[test]
    fn intervals_follow_the_calendar() {
        // `date -u -d '2028-02-29 16:05:09' +%s`, a Tuesday.
        let now = 1_835_453_109;
        let names =
            |secs: &dyn Fn(Period) -> i64| Period::ALL.map(|period| period.snapshot_name(secs(period)));
        assert_eq!(
            names(&|_| now).join(" "),
            "minutely-2028-02-29-1605 hourly-2028-02-29-1600 daily-2028-02-29 weekly-2028-02-28 monthly-2028-02-01"
        );
        assert_eq!(
            names(&|period| period.next_s(now)).join(" "),
            "minutely-2028-02-29-1606 hourly-2028-02-29-1700 daily-2028-03-01 weekly-2028-03-06 monthly-2028-03-01"
        );
        for period in Period::ALL {
            let mut start = period.start_s(now);
            for _ in 0..30 {
                let next = period.next_s(start);
                assert_eq!((period.start_s(next - 1), period.start_s(next)), (start, next));
                assert!(Period::claims(period.snapshot_name(start).as_bytes()));
                start = next;
            }
        }
        assert!(!Period::claims(b"dailyish"));
    }

    #[test]
    fn schedules_round_trip_through_text() {
        let parsed = |text: &str| text.parse::<Schedule>().map(|schedule| schedule.to_string());
        assert_eq!(parsed("daily=14, hourly=24\n").as_deref(), Ok("hourly=24,daily=14"));
        assert_eq!(parsed("off").as_deref(), Ok("off"));
        for text in ["", "daily", "daily=0", "daily=-1", "yearly=1", "daily=99999"] {
            assert_eq!(parsed(text), Err(ScheduleError::Invalid(text.to_owned())));
        }
        assert_eq!(parsed("daily=1,daily=2"), Err(ScheduleError::Repeated("daily")));
        assert_eq!(parsed("hourly=200,daily=57"), Err(ScheduleError::TooMany));
    }
}
