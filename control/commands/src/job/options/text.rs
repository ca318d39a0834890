//! Scripts and files of options as editors save them.

use files::typography;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Splits a line as a shell would, as far as quotes and backslashes go. A `#` outside quotes ends the line.
///
/// # Errors
/// When a quote isn't closed.
pub(crate) fn split(line: &str) -> Result<Vec<String>, String> {
    let mut words: Vec<String> = Vec::new();
    let mut word: Option<String> = None;
    let (mut quote, mut is_value) = (None, false);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (Some('"') | None, '\\') => word.get_or_insert_default().extend(chars.next()),
            (Some(_), ',') if is_value => word.get_or_insert_default().push_str("\\,"),
            (Some(_), c) => word.get_or_insert_default().push(c),
            (None, '"' | '\'') => {
                // The commas of `-v LIST="a,b"` must not separate variables when the quotes are gone.
                let takes_variables =
                    words.last().is_some_and(|option| ["-v", "-ac", "-sc"].contains(&option.as_str()));
                (quote, is_value) = (Some(c), word.get_or_insert_default().ends_with('=') && takes_variables);
            }
            (None, '#') => break,
            (None, c) if c.is_whitespace() => words.extend(word.take()),
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err(format!("a quote isn't closed in {line:?}"));
    }
    words.extend(word);
    // A dash may be part of a file name, but these cannot be meant.
    let pasted = words.iter().flat_map(|word| {
        word.char_indices().filter(|(at, char)| *at == 0 || !('\u{2010}'..='\u{2019}').contains(char))
    });
    pasted.filter_map(|(_, char)| typography::describe(char)).next().map_or(Ok(()), Err)?;
    Ok(words)
}

/// Removes a byte order mark, and converts the line ends of Windows and old Macs. No interpreter copes with those.
///
/// # Errors
/// The file is no script.
pub(crate) fn clean_script(bytes: &[u8], warnings: &mut Vec<String>) -> Result<Vec<u8>, String> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err("the script is UTF-16 text: save it as UTF-8".into());
    }
    if bytes.starts_with(b"\x7fELF") {
        return Err("the script is a compiled program: submit it with -b y".into());
    }
    let bytes = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
    if bytes.trim_ascii().is_empty() {
        warnings.push("the script is empty".into());
    }
    let lines = || bytes.split_inclusive(|byte| *byte == b'\n');
    // A CR elsewhere may be data: a here-document, or an archive after the script's end.
    let shows_style = |(number, line): &(usize, &[u8])| *number == 0 || line.starts_with(b"#");
    let has_crlf = lines().enumerate().filter(shows_style).any(|(_, line)| line.ends_with(b"\r\n"));
    let has_only_cr = bytes.contains(&b'\r') && !bytes.contains(&b'\n');
    if bytes.contains(&0) || !(has_crlf || has_only_cr) {
        return Ok(bytes.to_vec());
    }
    warnings.push("the script's lines end in CR LF or CR; the job gets them with LF".into());
    let before_lf = |at: usize| bytes.get(at + 1) == Some(&b'\n');
    let kept = bytes.iter().enumerate().filter(|(at, byte)| **byte != b'\r' || !before_lf(*at));
    Ok(kept.map(|(_, byte)| if has_only_cr && *byte == b'\r' { b'\n' } else { *byte }).collect())
}
