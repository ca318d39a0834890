//! Overwrites join tokens and other secrets in this process's command line, which every user of the host can read.
//!
//! 1. A token is hidden in any argument of any command, and also if it is damaged (`only_tokens_are_hidden`).

use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result};
use wire::host_token::HOST_TOKEN_PREFIX;

/// The beginnings of the token for one role, and of that for a host.
const PREFIXES: [&str; 2] = ["by1-", HOST_TOKEN_PREFIX];
/// A token with fewer digits ends before its secret.
const FEWEST_DIGITS: usize = 64;

/// Afterwards, `std::env::args` lacks the tokens too.
///
/// # Errors
/// There is a token, and `/proc` does not let this process overwrite it.
pub fn hide_tokens() -> Result<()> {
    hide(without_tokens)
        .context("cannot remove the token from the command line; give it with --token-file FILE")
}

/// Replaces the command line by the result of `mask`, which has the same length. A zero byte follows each argument.
///
/// # Errors
/// The result differs, and `/proc` does not let this process overwrite the line.
pub fn hide(mask: fn(&[u8]) -> Vec<u8>) -> Result<()> {
    let own: Vec<u8> = std::env::args_os().flat_map(|arg| arg.into_vec().into_iter().chain([0])).collect();
    if mask(&own) == own {
        return Ok(());
    }
    // The kernel's line can be longer than the program's, if a loader has started that.
    let line = std::fs::read("/proc/self/cmdline")?;
    let start = procfs::process::Process::myself()?.stat()?.arg_start.context("its address is unknown")?;
    let memory = File::options().write(true).open("/proc/self/mem")?;
    Ok(memory.write_all_at(&mask(&line), start)?)
}

fn without_tokens(line: &[u8]) -> Vec<u8> {
    let mut line = line.to_vec();
    for at in 0..line.len() {
        let (before, rest) = line.split_at_mut(at);
        if PREFIXES.iter().any(|prefix| before.ends_with(prefix.as_bytes())) {
            let digits = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
            if digits >= FEWEST_DIGITS {
                rest[..digits].fill(b'x');
            }
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tokens_are_hidden() {
        let whole = "0123456789abcdef".repeat(9);
        for digits in [&whole[..], &whole[..130], &whole.replacen('7', "Z", 1)] {
            for form in ["join\0byh1-@\0--format\0", "--token=by1-@\0", "-o\0token=by1-@,ro\0 byh1-@\n\0"] {
                let hidden = without_tokens(form.replace('@', digits).as_bytes());
                assert_eq!(hidden, form.replace('@', &"x".repeat(digits.len())).as_bytes());
            }
        }
        let plain = format!("--dir\0/srv/by1-cafe\0{whole}\0");
        assert_eq!(without_tokens(plain.as_bytes()), plain.as_bytes());
    }
}
