//! The span of time and the states by which `sacct` selects jobs.

use plan::config::resources::whole;
use queue::local_time;

use crate::Failure;
use crate::slurm::listing::Arguments;
use crate::slurm::listing::forms::moment;
use crate::slurm::listing::jobs::{JobRow, Stage, state_codes};
use crate::slurm::listing::steps::StepRow;

const DAY_S: i64 = 86_400;

/// `[+-]COUNT[UNIT]`, in seconds.
fn offset_s(text: &str) -> Option<i64> {
    let (sign, amount) =
        text.strip_prefix('-').map(|rest| (-1, rest)).or(text.strip_prefix('+').map(|rest| (1, rest)))?;
    let count = amount.trim_end_matches(char::is_alphabetic);
    let units = [("seconds", 1), ("minutes", 60), ("hours", 3600), ("days", DAY_S), ("weeks", 7 * DAY_S)];
    let (_, unit_s) = units.into_iter().find(|(name, _)| name.starts_with(&amount[count.len()..]))?;
    i64::try_from(whole(count)?).ok()?.checked_mul(unit_s * sign)
}

/// `HH:MM[:SS] [AM|PM]` as `HH:MM:SS`.
fn clock(text: &str) -> Option<String> {
    let digits = text.trim_end_matches(['a', 'p', 'm', ' ']);
    let parts = digits.split(':').map(whole).collect::<Option<Vec<u64>>>()?;
    let ([hour, minute] | [hour, minute, _]) = parts[..] else { return None };
    let hour = match text[digits.len()..].trim() {
        "" => hour,
        "am" if hour <= 12 => hour % 12,
        "pm" if hour <= 12 => hour % 12 + 12,
        _ => return None,
    };
    Some(format!("{hour:02}:{minute:02}:{:02}", parts.get(2).unwrap_or(&0)))
}

/// `MMDD[YY]`, `MM/DD[/YY]` or `MM.DD[.YY]` as `YYYY-MM-DD`.
fn date(text: &str, this_year: &str) -> Option<String> {
    let parts: Vec<&str> = match text.len() {
        4 | 6 if !text.contains(['/', '.']) => {
            [0..2, 2..4, 4..6].into_iter().filter_map(|at| text.get(at)).collect()
        }
        _ => text.split(['/', '.']).collect(),
    };
    match parts.into_iter().map(whole).collect::<Option<Vec<u64>>>()?[..] {
        [month, day] => Some(format!("{this_year}-{month:02}-{day:02}")),
        [month, day, year @ 0..100] => Some(format!("20{year:02}-{month:02}-{day:02}")),
        _ => None,
    }
}

/// Reads a time such as that of `-S` or `-E`.
pub(crate) fn parse(text: &str, now_s: i64) -> Option<i64> {
    let (text, day_of) =
        (text.to_ascii_lowercase(), |at_s: i64| local_time::iso(at_s * 1000).get(..10).map(str::to_owned));
    let today = day_of(now_s)?;
    let iso = match text.as_str() {
        "now" => return Some(now_s),
        _ if text.starts_with("now") => return now_s.checked_add(offset_s(&text[3..])?),
        "today" | "midnight" => today,
        "tomorrow" => day_of(now_s + DAY_S)?,
        "noon" => format!("{today}T12:00"),
        // TorchX has a dash before the time of day.
        _ if text.matches('-').count() == 3 => {
            text.rsplit_once('-').map(|(day, time)| format!("{day}T{time}"))?
        }
        _ if text.matches('-').count() == 2 => text.to_ascii_uppercase(),
        _ => match text.split_once('-') {
            Some((day, time)) => format!("{}T{}", date(day, &today[..4])?, clock(time)?),
            None if text.contains(':') => format!("{today}T{}", clock(&text)?),
            None => date(&text, &today[..4])?,
        },
    };
    Some(local_time::parse_iso(&iso)?.div_euclid(1000))
}

/// The jobs that have been in one of some states, or in any, during a span of time.
#[derive(Debug)]
pub(super) struct Window {
    pub since_s: i64,
    until_s: i64,
    states: Vec<&'static str>,
}

impl Window {
    /// The defaults of the span depend on whether jobs or states are named, as in Slurm.
    pub fn new(asked: &Arguments, names_jobs: bool, now_s: i64) -> Result<Window, Failure> {
        let read = |text: &str| {
            parse(text, now_s).ok_or_else(|| Failure::new(format!("Invalid time specification: {text}")))
        };
        let start_s = asked.value("starttime").map(read).transpose()?;
        let end_s = asked.value("endtime").map(read).transpose()?;
        let states = state_codes(&asked.list(&["state"]))?;
        let since_s = match start_s {
            Some(start_s) => start_s,
            None if names_jobs => 0,
            None if states.is_empty() => read("today")?,
            None => now_s,
        };
        // Without an end, a job counts even if its host's clock is ahead of this one.
        let until_s = end_s.or(start_s.filter(|_| !states.is_empty())).unwrap_or(i64::MAX);
        let last_s = end_s.unwrap_or(now_s);
        if since_s > last_s {
            let [start, end] = [since_s, last_s].map(|at_s| moment(Some(at_s), ""));
            return Err(Failure::new(format!("Start time ({start}) requested is after end time ({end}).")));
        }
        Ok(Window { since_s, until_s, states })
    }

    pub fn selects(&self, row: &JobRow<'_>) -> bool {
        let Window { since_s, until_s, .. } = *self;
        let lasts = |from_s: i64, to_s: Option<i64>| {
            from_s <= until_s && to_s.is_none_or(|to_s| to_s > since_s.max(from_s))
        };
        let has_had = |state: &&str| match *state {
            "PD" => lasts(row.submitted_s, row.started_s.or(row.ended_s)),
            "R" => row.started_s.is_some_and(|started_s| lasts(started_s, row.ended_s)),
            "S" => row.stage == Stage::Suspended,
            code => {
                code == row.stage.code()
                    && row.ended_s.is_some_and(|at_s| (since_s..=until_s).contains(&at_s))
            }
        };
        if self.states.is_empty() {
            return row.submitted_s <= until_s && row.ended_s.is_none_or(|ended_s| ended_s >= since_s);
        }
        self.states.iter().any(has_had)
    }

    /// Limits the times of a row to the span, for `--truncate`.
    pub fn truncate(&self, row: &mut JobRow<'_>) {
        let is_past = self.until_s < row.listing.now_s;
        row.started_s = row.started_s.map(|started_s| started_s.clamp(self.since_s, self.until_s));
        row.ended_s =
            row.ended_s.or(is_past.then_some(self.until_s)).map(|ended_s| ended_s.min(self.until_s));
    }

    /// The same for a step of a row that has been truncated.
    pub fn truncate_step(&self, step: &mut StepRow<'_>) {
        step.started_s = step.started_s.clamp(self.since_s, self.until_s);
        step.ended_s = step.ended_s.map(|ended_s| ended_s.clamp(self.since_s, self.until_s));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn times_have_slurms_forms() {
        let now_s = local_time::parse_iso("2027-01-20T10:30:00").unwrap() / 1000;
        for (text, expected) in [
            ("now", "2027-01-20T10:30:00"),
            ("now-1hour", "2027-01-20T09:30:00"),
            ("NOW-2days", "2027-01-18T10:30:00"),
            ("now+90", "2027-01-20T10:31:30"),
            ("midnight", "2027-01-20T00:00:00"),
            ("tomorrow", "2027-01-21T00:00:00"),
            ("9:05", "2027-01-20T09:05:00"),
            ("1:02:03 PM", "2027-01-20T13:02:03"),
            ("2026-12-30", "2026-12-30T00:00:00"),
            ("2026-12-30T12:00", "2026-12-30T12:00:00"),
            ("2026-12-30-12:00:01", "2026-12-30T12:00:01"),
            ("2026-12-30 12:00", "2026-12-30T12:00:00"),
            ("0102", "2027-01-02T00:00:00"),
            ("123026", "2026-12-30T00:00:00"),
            ("12/30/26-08:15", "2026-12-30T08:15:00"),
        ] {
            assert_eq!(moment(parse(text, now_s), "refused"), expected, "{text}");
        }
        for text in
            ["", "foo", "nowé", "now-", "now-1year", "now+999999999999999999weeks", "25:00", "1340", "aéb"]
        {
            assert_eq!(parse(text, now_s), None, "{text}");
        }
    }
}
