//! The rules for names that become part of a path, and the one rule that compares host names.
//!
//! An agent's name is an identifier: files and records keep its spelling, and are compared exactly. A name from a
//! person, a configuration file or another kind of daemon is compared with it only by the functions here.
//!
//! 1. Two names mean one host if they differ only in case, or if one is the other without its domain. An address has
//!    no domain. `a_domain_counts_only_if_both_names_have_one`
//! 2. A pattern means a host if it matches the name with or without its domain. `patterns_follow_the_same_rule`
//! 3. Where a name must mean one host, the closest spelling wins, and a tie is an error.
//!    `an_ambiguous_name_is_an_error`

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::iter::Flatten;

use crate::layout::Layout;
use crate::pattern::{self, WILDCARDS};
use crate::{Error, Result, disk, refuse};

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

/// No domain ends in a number, so an IP address stays whole.
fn without_domain(name: &str) -> &str {
    match (name.split_once('.'), name.rsplit_once('.')) {
        (Some((first, _)), Some((_, last))) if !last.bytes().all(|byte| byte.is_ascii_digit()) => first,
        _ => name,
    }
}

/// A host's name in lower case and without its domain, which is how a node is called.
#[must_use]
pub fn short_name(name: &str) -> String {
    without_domain(name).to_ascii_lowercase()
}

/// Whether two names can mean the same host. `n1` can be `n1.a.org` or `n1.b.org`, but those two differ.
#[must_use]
pub fn same_host(one: &str, other: &str) -> bool {
    let (shorter, longer) = if one.len() <= other.len() { (one, other) } else { (other, one) };
    shorter.eq_ignore_ascii_case(longer) || shorter.eq_ignore_ascii_case(without_domain(longer))
}

/// Whether a name or a shell pattern means a host.
#[must_use]
pub fn host_matches(wanted: &str, host: &str) -> bool {
    if wanted == "*" || !wanted.contains(WILDCARDS) {
        return wanted == "*" || same_host(wanted, host);
    }
    let (wanted, host) = (wanted.to_ascii_lowercase(), host.to_ascii_lowercase());
    let short = without_domain(&host);
    pattern::matches(&wanted, &host) || (short != host && pattern::matches(&wanted, short))
}

/// The one of `hosts` that a name means.
///
/// # Errors
/// The name means several, and is the full name of none.
pub fn find_host<'a, S: AsRef<str> + ?Sized + 'a>(
    name: &str,
    hosts: impl IntoIterator<Item = &'a S>,
) -> Result<Option<&'a str>> {
    let distance = |host: &str| (!host.eq_ignore_ascii_case(name), host != name);
    let mut found: Vec<&str> =
        hosts.into_iter().map(S::as_ref).filter(|host| same_host(name, host)).collect();
    let least = found.iter().map(|host| distance(host)).min();
    found.retain(|host| Some(distance(host)) == least);
    found.sort_unstable();
    found.dedup();
    match found[..] {
        [] => Ok(None),
        [only] => Ok(Some(only)),
        _ => refuse(format!("the host name {name} is ambiguous: it can mean {}", found.join(" or "))),
    }
}

/// Host names as they were spelt, with an index for [`same_host`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames {
    by_short_name: BTreeMap<String, BTreeSet<String>>,
}

impl HostNames {
    /// The hosts that have had an agent.
    ///
    /// # Errors
    /// The control directory cannot be read.
    pub fn of_agents(layout: &Layout) -> Result<HostNames> {
        let names = disk::optional(disk::names(&layout.status()))?.into_iter().flatten();
        Ok(names.filter(|name| plain_name(name)).collect())
    }

    /// Adds a name, also if another spelling of it is there.
    pub fn insert(&mut self, name: String) {
        self.by_short_name.entry(short_name(&name)).or_default().insert(name);
    }

    /// All names, ordered by their short names.
    pub fn iter(&self) -> Flatten<btree_map::Values<'_, String, BTreeSet<String>>> {
        self.by_short_name.values().flatten()
    }

    fn candidates(&self, name: &str) -> impl Iterator<Item = &String> + use<'_> {
        self.by_short_name.get(&short_name(name)).into_iter().flatten()
    }

    /// The names that can mean the same host as `name`.
    pub fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a String> {
        self.candidates(name).filter(move |host| same_host(name, host))
    }

    /// Whether one of the names can mean the same host as `name`.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        !self.by_short_name.is_empty() && self.matching(name).next().is_some()
    }

    /// The one that a name means.
    ///
    /// # Errors
    /// As for [`find_host`].
    pub fn find(&self, name: &str) -> Result<Option<&str>> {
        find_host(name, self.candidates(name))
    }
}

impl<S: Into<String>> FromIterator<S> for HostNames {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> HostNames {
        let mut all = HostNames::default();
        names.into_iter().for_each(|name| all.insert(name.into()));
        all
    }
}

impl<'a> IntoIterator for &'a HostNames {
    type Item = &'a String;
    type IntoIter = Flatten<btree_map::Values<'a, String, BTreeSet<String>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_counts_only_if_both_names_have_one() {
        for (one, other, is_same) in [
            ("n1", "N1", true),
            ("n1", "N1.Example.org", true),
            ("n1.example.org", "N1.EXAMPLE.ORG", true),
            ("n1.a.org", "n1.b.org", false),
            ("n1.a", "n1.a.org", false),
            ("n1", "n10.a.org", false),
            ("10", "10.0.0.1", false),
            ("10.0.0.1", "10.0.0.2", false),
            ("10.0.0.1", "10.0.0.1", true),
            ("10", "10.a.org", true),
            ("", "n1", false),
        ] {
            assert_eq!([same_host(one, other), same_host(other, one)], [is_same; 2], "{one} {other}");
            assert_eq!(HostNames::from_iter([one]).contains(other), is_same, "{one} {other}");
        }
        assert_eq!(["N1.Example.org", "10.0.0.1"].map(short_name), ["n1", "10.0.0.1"]);
    }

    #[test]
    fn patterns_follow_the_same_rule() {
        for (wanted, host, is_meant) in [
            ("n[1-4]", "N2.example.org", true),
            ("N?", "n2", true),
            ("*.a.org", "n1.A.org", true),
            ("*.a.org", "n1.b.org", false),
            ("*.a.org", "n1", false),
            ("1?", "10.0.0.1", false),
            ("10.0.*", "10.0.0.1", true),
            ("n1.a.org", "n1", true),
        ] {
            assert_eq!(host_matches(wanted, host), is_meant, "{wanted} {host}");
        }
    }

    #[test]
    fn an_ambiguous_name_is_an_error() {
        let hosts = HostNames::from_iter(["n1.a.org", "n1.b.org", "n2.a.org", "n3", "n3.a.org", "n4", "N4"]);
        assert_eq!(
            ["N1.B.org", "n2", "N3", "n3.a.org", "N4", "n2.b.org"].map(|name| hosts.find(name).unwrap()),
            [Some("n1.b.org"), Some("n2.a.org"), Some("n3"), Some("n3.a.org"), Some("N4"), None]
        );
        assert!(hosts.find("n1").unwrap_err().to_string().ends_with("n1.a.org or n1.b.org"));
        assert_eq!(hosts.matching("n1").count(), 2);
    }
}
