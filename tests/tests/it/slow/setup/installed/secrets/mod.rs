//! Ann and root give the product a secret in every kind of private input, and Bob looks for them everywhere.
//!
//! In the scripts, `SECRET-kind` stands for a secret, and `PUBLIC-kind` for a word that Bob has to find.

mod inputs;
mod search;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

use search::{Find, Place};

/// The words of this test. Other tests share the list of processes.
struct Words {
    secret: String,
    public: String,
    tokens: Vec<String>,
}

impl Words {
    fn fill_in(&self, script: &str) -> String {
        script.replace("SECRET", &self.secret).replace("PUBLIC", &self.public)
    }

    /// A pattern for `grep -E` that matches all of them.
    fn pattern(&self) -> String {
        format!("({}|{})-[a-z-]+|{}", self.secret, self.public, self.tokens.join("|"))
    }
}

#[test]
fn a_second_user_finds_no_secret() -> Result<()> {
    let id = std::process::id();
    let mut words =
        Words { secret: format!("secret{id}"), public: format!("public{id}"), tokens: Vec::new() };
    let mut hosts = Fresh::bare(1, 1)?;
    inputs::install(&mut hosts, &mut words)?;
    inputs::plant_and_copy(&mut hosts, &words)?;

    let mut finds = BTreeSet::new();
    for name in ["server1", "node1"] {
        search::host(&mut hosts, name, &words, &mut finds)?;
    }
    search::listings(&mut hosts, &words, &mut finds)?;
    search::dashboard(&mut hosts, &words, &mut finds)?;

    let (public, leaks): (Vec<Find>, Vec<Find>) =
        finds.into_iter().partition(|find| find.word.starts_with(&words.public));
    let mut faults =
        Vec::from_iter(leaks.iter().map(|find| format!("{:.50} is in {}", find.word, find.source)));
    for (place, kind) in [
        (Place::Content, "local"),
        (Place::Content, "shared"),
        (Place::Name, "local"),
        (Place::Name, "shared"),
        (Place::Attribute, "attribute"),
        (Place::CommandLine, "argument"),
        (Place::Listing, "running"),
        (Place::Listing, "ended"),
        (Place::Listing, "service"),
        (Place::Listing, "vm"),
        (Place::Page, "running"),
        (Place::Page, "service"),
        (Place::Page, "vm"),
    ] {
        let word = format!("{}-{kind}", words.public);
        if !public.iter().any(|find| find.place == place && find.word == word) {
            faults.push(format!("the search of each {place:?} has missed {word}"));
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}
