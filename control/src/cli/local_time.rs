//! Times as users read them: in their own time zone.

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Formats a moment in the local time zone, or as `-` if it is out of range.
fn local(seconds: i64, format: &str) -> String {
    Timestamp::from_second(seconds).map_or_else(
        |_| "-".into(),
        |moment| moment.to_zoned_datetime(TimeZone::system()).strftime(format).to_string(),
    )
}

/// `MM/DD/YYYY HH:MM:SS`.
pub(crate) fn short(ms: i64) -> String {
    local(ms.div_euclid(1000), "%m/%d/%Y %H:%M:%S")
}

/// As `ctime`: `Sun Nov 22 08:07:25 2026`.
pub(crate) fn long(seconds: i64) -> String {
    local(seconds, "%a %b %e %H:%M:%S %Y")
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
}
