//! Names and counts in messages.

/// Formats a path on one line, with escapes for invalid UTF-8 and control characters.
pub fn path(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() { out.extend(c.escape_default()) } else { out.push(c) }
        }
        out.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    out
}

/// Text from a file or a guest, made safe for a terminal.
pub fn plain(text: &str) -> String {
    path(text.as_bytes())
}

/// Formats a count with the singular or plural noun.
pub fn counted<N: PartialEq + From<bool> + std::fmt::Display>(n: N, one: &str, many: &str) -> String {
    let what = if n == N::from(true) { one } else { many };
    format!("{n} {what}")
}
