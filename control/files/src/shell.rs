//! Text for a shell.

/// Makes one word for a POSIX shell. A NUL, which no word can have, becomes U+FFFD.
pub fn quote(text: &str) -> String {
    shlex::try_quote(&text.replace('\0', "\u{fffd}")).unwrap_or_default().into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_the_word_back() {
        for text in ["", "plain", "a b", "it's", "$(x) `y` \\ \"", "~ * #", "a=b", "two\nlines", "é!^"] {
            let script = format!("printf '<%s>' {}", quote(text));
            let printed = std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
            assert_eq!(printed, format!("<{text}>").as_bytes());
        }
    }
}
