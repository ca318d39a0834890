//! Sizes and durations as people write and read them. `docs/user/units.md` describes the syntax.
//!
//! The scheduler's resources and the options of Slurm and PBS have the syntaxes of those schedulers instead.
//!
//! 1. Every unit of size is a power of 1024, however it is spelled (`every_spelling_of_a_size_is_binary`).
//! 2. A size is computed without floating point, so a whole number of bytes is exact (`sizes_are_exact_or_rounded_up`).

use std::time::Duration;

use humantime::DurationError;

/// The prefixes for 1024 to the power of 1 to 5.
const PREFIXES: [&str; 5] = ["Ki", "Mi", "Gi", "Ti", "Pi"];
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Parses a size such as `4096`, `500M`, `1.5G`, `4g`, `4GB` or `4 GiB`, and rounds it up to whole bytes.
///
/// # Errors
/// The text is not a size, is a fractional number of bytes, or does not fit into 64 bits.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let malformed =
        || format!("{text:?} is not a size: give a number and K, M, G, T or P, such as 500M, 1.5G or 20G");
    let upper = text.trim().to_ascii_uppercase();
    let (number, unit) = upper.split_at(upper.find(char::is_alphabetic).unwrap_or(upper.len()));
    let (whole, fraction) = number.trim_end().split_once('.').unwrap_or((number.trim_end(), ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(malformed());
    }
    let factor: u64 = match unit.as_bytes() {
        [] | [b'B'] if fraction.bytes().all(|digit| digit == b'0') => 1,
        [] | [b'B'] => return Err(format!("{text} is not a whole number of bytes: add a unit, as in 1.5G")),
        [letter] | [letter, b'B'] | [letter, b'I', b'B'] => {
            let index = PREFIXES.iter().position(|prefix| prefix.starts_with(char::from(*letter)));
            1024 << (10 * index.ok_or_else(malformed)?)
        }
        _ => return Err(malformed()),
    };
    let scaled = |digit: u8| u64::from(digit - b'0') * factor;
    let part = fraction.bytes().rfold(0, |sum: u64, digit| (sum + scaled(digit)).div_ceil(10));
    let bytes = whole.bytes().try_fold(0, |sum: u64, digit| sum.checked_mul(10)?.checked_add(scaled(digit)));
    bytes.and_then(|bytes| bytes.checked_add(part)).ok_or_else(|| format!("{text} is too large"))
}

/// Parses a duration of at most a year, such as `500ms`, `90s`, `5m`, `1d` or `1h30m`.
///
/// # Errors
/// The text is not a duration, or the duration is too long.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time <= YEAR => Ok(time),
        Ok(_) | Err(DurationError::NumberOverflow) => Err(format!("{text} is too long: give 365d at most")),
        Err(_) => Err(format!(
            "{text:?} is not a duration: give a number and s, m, h or d, such as 90s, 30m, 2h or 1d"
        )),
    }
}

/// Parses a duration of whole seconds.
///
/// # Errors
/// As for [`parse_duration`], or the duration has a fraction of a second.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time.subsec_nanos() == 0 { Ok(time) } else { Err(format!("{text} is not a whole number of seconds")) }
}

/// Parses a duration of one or more whole seconds.
///
/// # Errors
/// As for [`parse_seconds`], or the duration is zero.
pub fn parse_nonzero_seconds(text: &str) -> Result<Duration, String> {
    let time = parse_seconds(text)?;
    if time.is_zero() { Err("give 1s or more".to_owned()) } else { Ok(time) }
}

/// Scales a number of bytes to below 1024. Returns the number and its binary prefix, such as `Mi`.
pub fn with_prefix(bytes: f64) -> (f64, &'static str) {
    PREFIXES.into_iter().fold((bytes, ""), |(value, prefix), next| {
        if value.abs() >= 1024.0 { (value / 1024.0, next) } else { (value, prefix) }
    })
}

/// Formats a size with one decimal, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    match with_prefix(bytes as f64) {
        (_, "") => format!("{bytes} B"),
        (value, prefix) => format!("{value:.1} {prefix}B"),
    }
}

/// A value with about three digits and its units. Bytes get a binary prefix.
pub fn quantity(value: f64, units: &str) -> String {
    let (value, prefix) = if ["B", "B/s"].contains(&units) { with_prefix(value) } else { (value, "") };
    let number = match value.abs() {
        size if size >= 1e12 || (size > 0.0 && size < 0.01) => format!("{value:.2e}"),
        size if size >= 100.0 || size.fract() == 0.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    };
    format!("{number} {prefix}{units}").trim_end().to_owned()
}

/// Formats a duration in the largest unit of which it has at least two, rounded down.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Like [`duration`], but takes milliseconds and shows tenths of a second below 10 s.
pub fn duration_ms(ms: u64) -> String {
    if ms < 10_000 { format!("{}.{} s", ms / 1000, ms % 1000 / 100) } else { duration(ms / 1000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_short() {
        for (value, units, text) in [
            (0.0, "", "0"),
            (1536.0, "B/s", "1.50 KiB/s"),
            (1536.0, "rpm", "1536 rpm"),
            (-12.34, "°C", "-12.3 °C"),
            (0.000_123, "s", "1.23e-4 s"),
        ] {
            assert_eq!(quantity(value, units), text);
        }
    }

    #[test]
    fn every_spelling_of_a_size_is_binary() {
        for text in ["4G", "4g", "4GB", "4gb", "4GiB", "4 GiB", " 4G ", "4.G", "4096M", "4294967296"] {
            assert_eq!(parse_size(text), Ok(4 << 30), "{text}");
        }
    }

    #[test]
    fn sizes_are_exact_or_rounded_up() {
        for (text, bytes) in [
            ("0", 0),
            ("7", 7),
            ("7 B", 7),
            ("2K", 2048),
            ("500M", 500 << 20),
            ("20GiB", 20 << 30),
            ("1P", 1 << 50),
            ("1.5G", 3 << 29),
            (".5t", 1 << 39),
            ("1.1K", 1127),
            ("1.0000000000000000000000001K", 1025),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_size_is_explained() {
        let malformed = [
            "", ".", "G", "-1G", "+1G", "1,5G", "1.2.3G", "1 5G", "1e3", "nan", "inf", "iB", "5iB",
            "5\u{fc}", "x",
        ];
        for text in malformed {
            let error = parse_size(text).err().unwrap_or_default();
            assert!(error.contains("is not a size") && error.contains("20G"), "{text}: {error}");
        }
        for text in ["1.5", "0.5B"] {
            assert!(parse_size(text).is_err_and(|error| error.contains("whole number of bytes")), "{text}");
        }
        for text in ["99999999P", "16384P", "16383.99999999999999999P", "18446744073709551616"] {
            assert_eq!(parse_size(text), Err(format!("{text} is too large")));
        }
    }

    #[test]
    fn duration_needs_a_unit() {
        for (text, seconds) in [
            ("90s", 90),
            ("5m", 300),
            ("2h", 7200),
            ("2d", 172_800),
            ("0s", 0),
            ("007s", 7),
            ("1h30m", 5400),
            ("365d", YEAR.as_secs()),
        ] {
            assert_eq!(parse_seconds(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for wrong in ["", "h", "5", "-1h", "+1h", "1\u{fc}", "1hm"] {
            let error = parse_seconds(wrong).err().unwrap_or_default();
            assert!(error.contains("is not a duration") && error.contains("2h or 1d"), "{wrong}: {error}");
        }
        for long in ["366d", "99999999999999999999s", "9999999h", "9999999999999999999d"] {
            assert_eq!(parse_seconds(long), Err(format!("{long} is too long: give 365d at most")));
        }
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_seconds("500ms"), Err("500ms is not a whole number of seconds".to_owned()));
        assert!(parse_nonzero_seconds("0s").is_err() && parse_nonzero_seconds("1s").is_ok());
    }

    #[test]
    fn sizes_and_durations_print_in_one_unit() {
        assert_eq!([1023, 1536, 5 << 30, 1 << 60].map(size), ["1023 B", "1.5 KiB", "5.0 GiB", "1024.0 PiB"]);
        assert_eq!(
            [0, 119, 120, 601, 7_201, 200_000].map(duration),
            ["0 s", "119 s", "2 min", "10 min", "2 h", "2 days"]
        );
        assert_eq!([350, 9_999, 10_000].map(duration_ms), ["0.3 s", "9.9 s", "10 s"]);
    }
}
