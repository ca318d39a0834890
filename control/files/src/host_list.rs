//! Host lists in the syntax of Slurm and pdsh, such as `n[01-64,70],r[1-2]n[1-4],login`.
//!
//! Commas or blanks separate the entries. The first number of a range gives the least width, so `n[08-10]` has `n08`.
//!
//! 1. A list is measured before any name is built, so the refusal of a huge list costs no more than reading its text
//!    (`a_list_past_the_limits_is_refused`).
//! 2. Every expanded name is a [`plain_name`] (`a_malformed_list_is_refused_with_its_reason`).
//! 3. Expanding a compressed list gives the same names in the same order (`compressing_loses_nothing`).

use std::collections::HashSet;

use crate::names::plain_name;
use crate::{Error, Result, refuse};

/// The most hosts that a list may name.
pub const HOSTS_MAX: usize = 65_536;
/// The longest name that [`plain_name`] accepts.
const NAME_MAX: usize = 64;
/// Any number with this many digits fits in a `u64`.
const DIGITS_MAX: usize = 18;
/// An error quotes this many characters of the list.
const QUOTED_MAX: usize = 80;

/// The numbers `first..=last`, padded with zeros to `width`.
#[derive(Clone, Copy)]
struct Range {
    first: u64,
    last: u64,
    width: usize,
}

impl Range {
    fn parse(text: &str) -> Result<Range, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = number(first).zip(number(last)).ok_or_else(|| {
            format!("brackets hold numbers of up to {DIGITS_MAX} digits and ranges, as in n[1,4-7]")
        })?;
        if range.0 > range.1 {
            return Err(format!("the range {text} runs backwards"));
        }
        Ok(Range { first: range.0, last: range.1, width: first.len() })
    }

    fn padded(self, number: u64) -> String {
        format!("{number:0width$}", width = self.width)
    }

    fn text(self) -> String {
        if self.first == self.last {
            return self.padded(self.first);
        }
        format!("{}-{}", self.padded(self.first), self.padded(self.last))
    }
}

fn number(digits: &str) -> Option<u64> {
    let is_number = digits.len() <= DIGITS_MAX && digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|_| is_number)
}

/// One entry of a list.
struct Entry<'a> {
    /// Each pair of brackets, with the text before it.
    groups: Vec<(&'a str, Vec<Range>)>,
    /// The text after the last pair.
    tail: &'a str,
}

impl<'a> Entry<'a> {
    fn parse(text: &'a str) -> Result<Entry<'a>, String> {
        let (mut groups, mut tail) = (Vec::new(), text);
        while let Some((before, rest)) = tail.split_once('[') {
            let (inside, after) = rest.split_once(']').ok_or("a \"[\" is not closed")?;
            let ranges = inside.split(',').map(|range| Range::parse(range.trim()));
            groups.push((before, ranges.collect::<Result<Vec<Range>, String>>()?));
            tail = after;
        }
        let least: usize = groups.iter().map(|(before, _)| before.len() + 1).sum();
        if least + tail.len() > NAME_MAX {
            return Err(format!("a host's name has at most {NAME_MAX} characters"));
        }
        Ok(Entry { groups, tail })
    }

    fn count(&self) -> u64 {
        let size =
            |ranges: &[Range]| ranges.iter().map(|r| r.last - r.first + 1).fold(0, u64::saturating_add);
        self.groups.iter().map(|(_, ranges)| size(ranges)).fold(1, u64::saturating_mul)
    }

    fn names(&self) -> Vec<String> {
        let mut names = vec![String::new()];
        for (before, ranges) in &self.groups {
            let numbers: Vec<String> =
                ranges.iter().flat_map(|&r| (r.first..=r.last).map(move |n| r.padded(n))).collect();
            names = names
                .iter()
                .flat_map(|name| numbers.iter().map(move |number| format!("{name}{before}{number}")))
                .collect();
        }
        names.into_iter().map(|name| name + self.tail).collect()
    }
}

/// Splits a list at the commas and blanks outside brackets, and expands nothing.
pub fn entries(list: &str) -> Vec<&str> {
    let mut is_inside = false;
    let separates = |c: char| {
        is_inside = c == '[' || (is_inside && c != ']');
        !is_inside && (c == ',' || c.is_whitespace())
    };
    list.split(separates).filter(|entry| !entry.is_empty()).collect()
}

/// The names of a list, in its order and with its repetitions. An empty list has none.
///
/// # Errors
/// The list is malformed, has more than [`HOSTS_MAX`] names, or has one that is no [`plain_name`].
pub fn expand(list: &str) -> Result<Vec<String>> {
    names(list).map_err(|reason| {
        let beginning: String = list.chars().take(QUOTED_MAX).collect();
        let more = if beginning.len() < list.len() { "..." } else { "" };
        Error::Refused(format!("the host list {beginning:?}{more} is refused: {reason}"))
    })
}

fn names(list: &str) -> Result<Vec<String>, String> {
    let entries = entries(list).into_iter().map(Entry::parse).collect::<Result<Vec<_>, String>>()?;
    if entries.iter().map(Entry::count).fold(0, u64::saturating_add) > HOSTS_MAX as u64 {
        return Err(format!("it names more than {HOSTS_MAX} hosts"));
    }
    let names: Vec<String> = entries.iter().flat_map(Entry::names).collect();
    if let Some(name) = names.iter().find(|name| !plain_name(name)) {
        return Err(format!(
            "{name:?} is no name of up to {NAME_MAX} letters, digits, \".\", \"_\" and \"-\""
        ));
    }
    Ok(names)
}

/// The names of several lists, such as a command's arguments. Each name comes once, at its first place.
///
/// # Errors
/// As for [`expand`]. The limit holds for all lists together.
pub fn expand_all(lists: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Vec<String>> {
    let (mut all, mut seen, mut count) = (Vec::new(), HashSet::new(), 0);
    for list in lists {
        let names = expand(list.as_ref())?;
        count += names.len();
        if count > HOSTS_MAX {
            return refuse(format!("the host lists name more than {HOSTS_MAX} hosts"));
        }
        all.extend(names.into_iter().filter(|name| seen.insert(name.clone())));
    }
    Ok(all)
}

/// A name's prefix, and the digits at its end.
fn split_digits(name: &str) -> (&str, &str) {
    name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len())
}

/// Writes names as a list, in their order. Neighbours share brackets if only their last number differs.
pub fn compress(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut entries: Vec<(String, Vec<Range>)> = Vec::new();
    for name in names {
        let (prefix, digits) = split_digits(name.as_ref());
        let Some(number) = number(digits) else {
            entries.push((name.as_ref().to_owned(), Vec::new()));
            continue;
        };
        let single = Range { first: number, last: number, width: digits.len() };
        match entries.last_mut().filter(|(known, ranges)| known == prefix && !ranges.is_empty()) {
            Some((_, ranges)) => match ranges.last_mut() {
                Some(range) if range.last + 1 == number && range.padded(number) == digits => {
                    range.last = number
                }
                _ => ranges.push(single),
            },
            None => entries.push((prefix.to_owned(), vec![single])),
        }
    }
    let texts = entries.into_iter().map(|(prefix, ranges)| match ranges[..] {
        [] => prefix,
        [only] if only.first == only.last => format!("{prefix}{}", only.text()),
        _ => format!("{prefix}[{}]", ranges.iter().map(|range| range.text()).collect::<Vec<_>>().join(",")),
    });
    texts.collect::<Vec<_>>().join(",")
}

/// The key that sorts `n9` before `n10`.
pub fn sort_key(name: &str) -> (&str, usize, &str) {
    let (prefix, digits) = split_digits(name);
    (prefix, digits.len(), digits)
}

/// Writes a set of names as a list, in the order of [`sort_key`] and without repetitions.
pub fn compress_sorted(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut names: Vec<_> = names.into_iter().collect();
    names.sort_by(|one, other| sort_key(one.as_ref()).cmp(&sort_key(other.as_ref())));
    names.dedup_by(|one, other| one.as_ref() == other.as_ref());
    compress(names)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn lists_expand_in_their_order() {
        for (list, names) in [
            ("", ""),
            ("n[08-10,7],gpu1", "n08 n09 n10 n7 gpu1"),
            ("n[9-10]", "n9 n10"),
            ("r[1-2]n[1,3]", "r1n1 r1n3 r2n1 r2n3"),
            ("n[1-2].example.org", "n1.example.org n2.example.org"),
            (" b a,,b\nn[1, 2],", "b a b n1 n2"),
        ] {
            assert_eq!(expand(list).unwrap().join(" "), names, "{list}");
        }
        assert_eq!(expand_all(["n[2-3]", "n[1-2],x"]).unwrap(), ["n2", "n3", "n1", "x"]);
    }

    #[test]
    fn a_malformed_list_is_refused_with_its_reason() {
        for (list, reason) in [
            ("n[1-3", "not closed"),
            ("n[]", "brackets hold"),
            ("n[1-]", "brackets hold"),
            ("n[+1]", "brackets hold"),
            ("n[a-c]", "brackets hold"),
            ("n[[1]]", "brackets hold"),
            ("n[1\u{2013}3]", "brackets hold"),
            ("n[3-1]", "backwards"),
            ("n1]", "is no name"),
            ("../n[1-2]", "is no name"),
            ("-n1", "is no name"),
        ] {
            let error = expand(list).unwrap_err().to_string();
            assert!(error.contains(reason), "{list}: {error}");
        }
    }

    #[test]
    fn a_list_past_the_limits_is_refused() {
        assert_eq!(expand("n[1-65536]").unwrap().len(), HOSTS_MAX);
        let huge = "[0-999999999999999999]";
        for list in ["n[0-65536]".into(), "n[1-65536],x".into(), huge.into(), huge.repeat(9)] {
            assert!(expand(&list).unwrap_err().to_string().ends_with("more than 65536 hosts"), "{list}");
        }
        assert!(expand("n[1-99999999999999999999]").is_err());
        assert!(expand_all(["a[1-40000]", "b[1-40000]"]).is_err());
        let error = expand(&format!("{}[1-60000]", "n".repeat(100_000))).unwrap_err().to_string();
        assert!(error.len() < 200 && error.ends_with("at most 64 characters"), "{error}");
    }

    #[test]
    fn compressing_loses_nothing() {
        for list in
            ["", "n1", "n[1-3,5]", "n[09-11]", "n[9-10]", "n[1,02]", "n[2,1],a,n3", "n[1,1]", "n,n1,n"]
        {
            assert_eq!(compress(expand(list).unwrap()), list);
        }
        let names = ["n", "n0", "n00", "n1", "n01", "n9", "n09", "n10", "n010", "7", "n12345678901234567890"];
        for a in names {
            for b in names {
                for c in names {
                    assert_eq!(expand(&compress([a, b, c])).unwrap(), [a, b, c]);
                }
            }
        }
        assert_eq!(compress_sorted(["n10", "b", "n9", "n10", "n2"]), "b,n[2,9-10]");
    }
}
