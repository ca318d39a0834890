//! The rules for names that become part of a path or of a host name.

use crate::{Error, Result, refuse};

/// True for a name that is safe as one component of a path and in the accounting file.
pub fn plain_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 64
        && !name.starts_with(['.', '-'])
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

/// Refuses a name that cannot be a host's.
pub fn check_host_name(name: &str) -> Result<()> {
    if plain_name(name) {
        return Ok(());
    }
    Err(Error::Config(format!(
        "host name {name:?} may only have up to 64 letters, digits, \".\", \"_\" and \"-\""
    )))
}

/// Refuses a name that cannot be one label of a host name.
pub fn check_label(kind: &str, name: &str) -> Result<()> {
    let is_label = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_label && (1..=63).contains(&name.len()) && !name.starts_with('-') && !name.ends_with('-') {
        return Ok(());
    }
    refuse(format!("the {kind} cannot be called {name:?}: use up to 63 letters, digits and inner hyphens"))
}

/// This machine's name, reduced to what a path component may hold.
#[must_use]
pub fn hostname() -> String {
    let full = nix::unistd::gethostname().map(|h| h.to_string_lossy().into_owned()).unwrap_or_default();
    if plain_name(&full) { full } else { "localhost".into() }
}
