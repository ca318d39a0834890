//! Options as `getopt_long` reads them, which is how all of Slurm's commands do.

use std::fmt;

/// Whether an option has a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Takes {
    Value,
    Nothing,
    /// A value only in the same word.
    Optional,
}

/// An option's name and letter.
pub(crate) type Known = (&'static str, Option<char>, Takes);
/// An option by its whole name, with its value. That is empty if it has none.
pub(crate) type Given = (&'static str, String);

/// What is wrong with a word. Each has the option as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Mistake {
    NoOption(String),
    Unknown(String),
    /// With the options that begin alike.
    Ambiguous(String, Vec<&'static str>),
    LacksValue(String),
    HasValue(String),
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Mistake::NoOption(word) => write!(f, "{word:?} isn't an option"),
            Mistake::Unknown(option) => write!(f, "unrecognized option '{}'", option.escape_debug()),
            Mistake::Ambiguous(option, names) => {
                write!(f, "option '{option}' is ambiguous; possibilities: --{}", names.join(" --"))
            }
            Mistake::LacksValue(option) => write!(f, "option '{option}' requires an argument"),
            Mistake::HasValue(option) => write!(f, "option '{option}' doesn't allow an argument"),
        }
    }
}

/// Finds an option by its name, or by a beginning that is unambiguous in the first table that has it.
fn by_name(tables: &[&[Known]], name: &str) -> Result<Known, Mistake> {
    if let Some(exact) = tables.iter().copied().flatten().find(|(known, ..)| *known == name) {
        return Ok(*exact);
    }
    let begun = |table: &&[Known]| -> Vec<Known> {
        table.iter().copied().filter(|(known, ..)| !name.is_empty() && known.starts_with(name)).collect()
    };
    match tables.iter().map(begun).find(|found| !found.is_empty()).as_deref() {
        None => Err(Mistake::Unknown(format!("--{name}"))),
        Some([only]) => Ok(*only),
        Some(several) => {
            Err(Mistake::Ambiguous(format!("--{name}"), several.iter().map(|known| known.0).collect()))
        }
    }
}

/// Reads the options in one word. The last of them takes its value from `words` if the word has none.
pub(crate) fn read(
    tables: &[&[Known]],
    word: &str,
    words: &mut dyn Iterator<Item = String>,
) -> Result<Vec<Given>, Mistake> {
    let mut value = |written: String, takes: Takes, attached: Option<&str>| match (takes, attached) {
        (Takes::Nothing, Some(_)) => Err(Mistake::HasValue(written)),
        (Takes::Value, None) => words.next().ok_or(Mistake::LacksValue(written)),
        (_, attached) => Ok(attached.unwrap_or_default().to_owned()),
    };
    if let Some(long) = word.strip_prefix("--") {
        let (written, attached) =
            long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        let (name, _, takes) = by_name(tables, written)?;
        return Ok(vec![(name, value(format!("--{written}"), takes, attached)?)]);
    }
    let letters = word.strip_prefix('-').filter(|letters| !letters.is_empty());
    let (mut letters, mut given) =
        (letters.ok_or_else(|| Mistake::NoOption(word.into()))?.chars(), Vec::new());
    while let Some(letter) = letters.next() {
        let known = tables.iter().copied().flatten().find(|(_, known, _)| *known == Some(letter));
        let (name, _, takes) = *known.ok_or_else(|| Mistake::Unknown(format!("-{letter}")))?;
        let attached = Some(letters.as_str()).filter(|rest| !rest.is_empty() && takes != Takes::Nothing);
        given.push((name, value(format!("-{letter}"), takes, attached)?));
        if takes != Takes::Nothing {
            break;
        }
    }
    Ok(given)
}

/// Reads a command line, and also returns the words that are no options. With `stops_at_word`, the first such word ends the
/// options. The first table that has a name or a letter decides what it means.
pub(crate) fn parse(
    tables: &[&[Known]],
    args: Vec<String>,
    stops_at_word: bool,
) -> Result<(Vec<Given>, Vec<String>), String> {
    let (mut args, mut given, mut rest) = (args.into_iter(), Vec::new(), Vec::new());
    while let Some(word) = args.next().filter(|word| word != "--") {
        match read(tables, &word, &mut args) {
            Ok(options) => given.extend(options),
            Err(Mistake::NoOption(word)) => {
                rest.push(word);
                if stops_at_word {
                    break;
                }
            }
            Err(mistake) => return Err(files::typography::explain(mistake.to_string(), &word)),
        }
    }
    rest.extend(args);
    Ok((given, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &[Known] = &[("label", Some('l'), Takes::Nothing), ("time", Some('t'), Takes::Value)];
    const MORE: &[Known] = &[
        ("time-min", None, Takes::Value),
        ("nice", Some('l'), Takes::Optional),
        ("nodes", None, Takes::Value),
    ];

    fn gist(line: &str, stops_at_word: bool) -> String {
        let parsed = parse(&[OWN, MORE], line.split(' ').map(str::to_owned).collect(), stops_at_word);
        parsed.map_or_else(|error| error, |(given, rest)| format!("{given:?} {rest:?}").replace('"', ""))
    }

    #[test]
    fn options_have_the_forms_of_getopt_long() {
        for (line, stops_at_word, expected) in [
            (
                "-lt5 -t -1 --ti=2 --time-m 3",
                true,
                "[(label, ), (time, 5), (time, -1), (time, 2), (time-min, 3)] []",
            ),
            ("--nice 5 -l", true, "[(nice, )] [5, -l]"),
            ("a --nice=5 - -- -l", false, "[(nice, 5)] [a, -, -l]"),
            ("--n", true, "option '--n' is ambiguous; possibilities: --nice --nodes"),
            ("-lx", true, "unrecognized option '-x'"),
            ("--label=1", true, "option '--label' doesn't allow an argument"),
            ("-t", true, "option '-t' requires an argument"),
        ] {
            assert_eq!(gist(line, stops_at_word), expected);
        }
    }
}
