//! The attribute `drmaa_start_time`: `[[[[CC]YY/]MM/]DD ]hh:mm[:ss][ {-|+}UU:uu]`.

use queue::local_time;

const HALF_DAY_MS: i64 = 43_200_000;
/// The 29th of February comes within eight years.
const HALF_DAYS_MAX: i64 = 2 * 366 * 8;

/// The numbers of a date or a time, each with two digits or more.
fn numbers(text: &str, separator: char) -> Option<Vec<String>> {
    let pad = |part: &str| {
        (matches!(part.len(), 1..=4) && part.bytes().all(|byte| byte.is_ascii_digit()))
            .then(|| format!("{part:0>2}"))
    };
    text.split(separator).map(pad).collect()
}

/// Milliseconds since 1970. Without a year it is the next such time.
pub(super) fn parse(text: &str, now_ms: i64) -> Option<i64> {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let offset = words.pop_if(|last| last.starts_with(['+', '-'])).unwrap_or_default();
    let (date, time) = match words[..] {
        [time] => (Vec::new(), time),
        [date, time] => (numbers(date, '/')?, time),
        _ => return None,
    };
    let time = numbers(time, ':').filter(|parts| matches!(parts.len(), 2 | 3))?.join(":");
    let on = |day: &str| local_time::parse_with_offset(&format!("{day}T{time}{offset}"));
    match &date[..] {
        [year, month, day] => on(&format!("{}{year}-{month}-{day}", if year.len() == 2 { "20" } else { "" })),
        _ => {
            let ending: String = date.iter().map(|part| format!("-{part}")).collect();
            let days = (-4..HALF_DAYS_MAX).map(|half| local_time::iso(now_ms + half * HALF_DAY_MS));
            days.filter_map(|moment| {
                moment.split_once('T').filter(|(day, _)| day.ends_with(&ending)).and_then(|(day, _)| on(day))
            })
            .find(|at_ms| *at_ms >= now_ms - 1_000)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_time_without_a_year_is_the_next_one() {
        let at = |text: &str| local_time::parse_with_offset(text);
        let now_ms = at("2027-01-31T12:00+00:00").unwrap();
        for (text, expected) in [
            ("13:00 +00:00", "2027-01-31T13:00+00:00"),
            ("11:00:05 +00:00", "2027-02-01T11:00:05+00:00"),
            ("30 8:00 -02:30", "2027-03-30T10:30+00:00"),
            ("02/29 08:00 +00:00", "2028-02-29T08:00+00:00"),
            ("26/5/6 08:00", "2026-05-06T08:00"),
            ("2030/05/06 08:00", "2030-05-06T08:00"),
        ] {
            assert_eq!(parse(text, now_ms), Some(at(expected).unwrap()), "{text}");
        }
        for text in ["", "12", "25:00", "32 10:00", "1/2/3/4 10:00", "10:00 +x", "tomorrow"] {
            assert_eq!(parse(text, now_ms), None, "{text}");
        }
    }
}
