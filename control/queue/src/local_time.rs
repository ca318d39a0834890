//! Times as users read them: in their own time zone.

use std::cell::RefCell;
use std::sync::LazyLock;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

static ZONE: LazyLock<TimeZone> = LazyLock::new(TimeZone::system);

/// Formats a moment in the local time zone, or as `-` if it is out of range.
fn local(seconds: i64, format: &str) -> String {
    Timestamp::from_second(seconds).map_or_else(
        |_| "-".into(),
        |moment| moment.to_zoned_datetime(ZONE.clone()).strftime(format).to_string(),
    )
}

/// `MM/DD/YYYY HH:MM:SS`.
pub fn short(ms: i64) -> String {
    thread_local! {
        /// The last result. In a long list, most jobs were submitted in the same second as the one before.
        static LAST: RefCell<Option<(i64, String)>> = const { RefCell::new(None) };
    }
    let seconds = ms.div_euclid(1000);
    LAST.with_borrow_mut(|last| {
        last.take_if(|(known, _)| *known != seconds);
        last.get_or_insert_with(|| (seconds, local(seconds, "%m/%d/%Y %H:%M:%S"))).1.clone()
    })
}

/// As `ctime`: `Sun Nov 22 08:07:25 2026`.
pub fn long(seconds: i64) -> String {
    local(seconds, "%a %b %e %H:%M:%S %Y")
}

/// As above a listing of `squeue -l`: `Sun Nov 02 08:07:25 2026`.
pub fn stamp(seconds: i64) -> String {
    local(seconds, "%a %b %d %H:%M:%S %Y")
}

/// As in XML: `2026-11-22T08:07:25`.
pub fn iso(ms: i64) -> String {
    local(ms.div_euclid(1000), "%Y-%m-%dT%H:%M:%S")
}

/// A moment in a format of `strftime`.
pub fn formatted(seconds: i64, format: &str) -> String {
    local(seconds, format)
}

/// A short form that depends on the distance from today, such as `Ystday 20:32`.
pub fn relative(seconds: i64, now_s: i64) -> String {
    let day =
        |seconds| Timestamp::from_second(seconds).ok().map(|at| at.to_zoned_datetime(ZONE.clone()).date());
    let days = day(seconds)
        .zip(day(now_s))
        .map_or(i64::MAX, |(day, today)| day.duration_since(today).as_hours() / 24);
    local(
        seconds,
        match days {
            -1 => "Ystday %H:%M",
            0 => "%H:%M:%S",
            1 => "Tomorr %H:%M",
            2..=6 => "%a %H:%M",
            -365..=365 => "%-d %b %H:%M",
            _ => "%-d %b %Y",
        },
    )
}

/// Reads what [`iso`] writes, and returns milliseconds since 1970. The time of day may be shorter or missing.
pub fn parse_iso(text: &str) -> Option<i64> {
    Some(text.parse::<DateTime>().ok()?.to_zoned_datetime(ZONE.clone()).ok()?.timestamp().as_millisecond())
}

/// Adds the local offset from UTC to a time such as `2027-03-01 08:00`, unless it has one.
pub fn with_offset(text: &str) -> Option<String> {
    if text.parse::<Timestamp>().is_ok() {
        return Some(text.to_owned());
    }
    parse_iso(text).map(with_offset_of)
}

/// A moment in the local time zone with its offset from UTC: `2027-03-01T08:00:00+01:00`.
pub fn with_offset_of(ms: i64) -> String {
    local(ms.div_euclid(1000), "%Y-%m-%dT%H:%M:%S%:z")
}

/// As [`parse_iso`], for a time that may end with its offset from UTC.
pub fn parse_with_offset(text: &str) -> Option<i64> {
    text.parse::<Timestamp>().ok().map(Timestamp::as_millisecond).or_else(|| parse_iso(text))
}

/// Reads `[[CC]YY]MMDDhhmm[.SS]`. The default year is that of `now_ms`.
pub fn parse_compact(text: &str, now_ms: i64) -> Result<i64, String> {
    let (digits, seconds) = text.split_once('.').unwrap_or((text, "00"));
    let parse = || {
        let is_plain =
            matches!(digits.len(), 8 | 10 | 12) && digits.bytes().all(|byte| byte.is_ascii_digit());
        let year = iso(now_ms);
        let all = format!("{}{digits}", year.get(..12usize.checked_sub(digits.len()).filter(|_| is_plain)?)?);
        parse_iso(&format!(
            "{}-{}-{}T{}:{}:{seconds}",
            &all[..4],
            &all[4..6],
            &all[6..8],
            &all[8..10],
            &all[10..]
        ))
    };
    parse().ok_or_else(|| format!("{text:?} is not a time of the form [[CC]YY]MMDDhhmm[.SS]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_are_grid_engines() {
        let (date, time) =
            short(1_795_334_857_000).split_once(' ').map(|(a, b)| (a.len(), b.len())).unwrap_or_default();
        assert_eq!((date, time), (10, 8));
        assert!(long(1_795_334_857).ends_with(" 2026"));
    }

    #[test]
    fn a_start_time_may_lack_its_year_and_its_seconds() {
        let read = |text| parse_compact(text, 1_795_334_857_000).map(iso);
        for (text, time) in [("12241200", "2026-12-24T12:00:00"), ("2701020304.05", "2027-01-02T03:04:05")] {
            assert_eq!(read(text).as_deref(), Ok(time));
        }
        assert!(
            ["1224", "13241200", "202602301200", "12241200.x", "tomorrow", "é2241200"]
                .iter()
                .all(|text| read(text).is_err())
        );
    }
}
