//! Characters that word processors and web pages put in place of ASCII ones.

/// What a character is and what it replaces, if it is one of these.
pub fn describe(char: char) -> Option<String> {
    let (name, advice) = match char {
        '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{fe63}' | '\u{ff0d}' => {
            ("a dash, not a hyphen", "type - instead")
        }
        '\u{2018}'..='\u{201f}' | '«' | '»' => ("a typographic quote", "type \" or ' instead"),
        '\u{a0}' | '\u{202f}' => ("a no-break space", "type a blank instead"),
        '\u{ad}' | '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}' => {
            ("an invisible character", "delete it")
        }
        _ => return None,
    };
    Some(format!("\"{char}\" (U+{:04X}) is {name}: {advice}", u32::from(char)))
}

/// Adds the likely cause to an error about `line`, if the line has such a character.
pub fn explain(error: String, line: &str) -> String {
    match line.chars().find_map(describe) {
        Some(cause) if !error.contains(&cause) => format!("{error}; {cause}"),
        _ => error,
    }
}
