//! Sizes on command lines: a number and its unit.

/// Bytes, such as `4096`, `500M`, `20G` or `2T`; units of 1024, as `du -h` shows them.
///
/// # Errors
/// The text is not a size. The message shows the expected form.
pub fn bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is no size: give a number and K, M, G, T or P, such as 500M or 20G");
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power = match unit.strip_suffix("iB").unwrap_or(unit) {
        "" if unit.is_empty() => 0,
        "K" | "k" => 1,
        "M" => 2,
        "G" => 3,
        "T" => 4,
        "P" => 5,
        _ => return Err(wrong()),
    };
    if number.is_empty() {
        return Err(wrong());
    }
    // What does not fit into a number is too much, too.
    let total = number.parse().ok().and_then(|number: u64| number.checked_mul(1 << (10 * power)));
    total.ok_or_else(|| format!("{text} is more than there can be"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Units are powers of 1024. An error shows the expected form.
    #[test]
    fn sizes_have_units() {
        for (text, expected) in
            [("0", 0), ("7", 7), ("2K", 2048), ("500M", 500 << 20), ("20GiB", 20 << 30), ("1P", 1 << 50)]
        {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        for wrong in ["", "G", "-1G", "1.5G", "5 G", "5GB", "iB", "5iB", "x"] {
            assert!(
                bytes(wrong).is_err_and(|error| error.contains("is no size") && error.contains("20G")),
                "{wrong}"
            );
        }
        assert_eq!(bytes("99999999P"), Err("99999999P is more than there can be".to_owned()));
    }
}
