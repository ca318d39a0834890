//! Slurm's `--constraint` with alternatives.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::config::ENTRY_MAX;
pub use crate::config::resources::is_feature_name;

/// The deepest nesting of parentheses.
const DEPTH_MAX: usize = 8;

/// Features joined by `&`, `,` and `|`. As in Slurm, no operator binds more tightly than another: `a|b&c` is `(a|b)&c`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Constraint {
    terms: Vec<Term>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Term {
    /// It follows a `|`.
    is_alternative: bool,
    operand: Operand,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Operand {
    Feature(String),
    Group(Constraint),
}

/// Reads terms up to the end of the text or to a `)`, which stays in `rest`.
fn read_terms(rest: &mut &str, depth: usize) -> Option<Constraint> {
    let mut terms = Vec::new();
    let mut is_alternative = false;
    loop {
        let operand = if let Some(inside) = rest.strip_prefix('(') {
            *rest = inside;
            let group = read_terms(rest, depth.checked_sub(1)?)?;
            *rest = rest.strip_prefix(')')?;
            Operand::Group(group)
        } else {
            let (name, after) = rest.split_at(rest.find(['&', ',', '|', '(', ')']).unwrap_or(rest.len()));
            *rest = after;
            Operand::Feature(is_feature_name(name).then(|| name.to_owned())?)
        };
        terms.push(Term { is_alternative, operand });
        is_alternative = rest.starts_with('|');
        match rest.strip_prefix(['&', ',', '|']) {
            Some(after) => *rest = after,
            None => return Some(Constraint { terms }),
        }
    }
}

impl Constraint {
    /// Reads the value of `--constraint`.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(text: &str) -> Result<Constraint, String> {
        if text.len() > ENTRY_MAX {
            return Err(format!("a constraint may have {ENTRY_MAX} bytes"));
        }
        if text.contains(['[', '*']) {
            return Err(format!(
                "the constraint {text:?} cannot be honoured: brackets and counts are not supported"
            ));
        }
        let mut rest = text;
        read_terms(&mut rest, DEPTH_MAX).filter(|_| rest.is_empty()).ok_or_else(|| {
            format!(
                "{text:?} is not a list of features with &, | and up to {DEPTH_MAX} levels of parentheses"
            )
        })
    }

    /// The features that it names.
    pub fn names(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for term in &self.terms {
            match &term.operand {
                Operand::Feature(name) => names.push(name.as_str()),
                Operand::Group(group) => names.extend(group.names()),
            }
        }
        names
    }

    /// Whether it has a `|`. Otherwise a host needs all of its features.
    pub fn has_alternatives(&self) -> bool {
        let has_one = |term: &Term| {
            term.is_alternative || matches!(&term.operand, Operand::Group(group) if group.has_alternatives())
        };
        self.terms.iter().any(has_one)
    }

    /// Whether a host with some features meets it.
    pub fn is_met(&self, has: &impl Fn(&str) -> bool) -> bool {
        self.terms.iter().fold(true, |so_far, term| {
            let own = match &term.operand {
                Operand::Feature(name) => has(name),
                Operand::Group(group) => group.is_met(has),
            };
            if term.is_alternative { so_far || own } else { so_far && own }
        })
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, term) in self.terms.iter().enumerate() {
            if place > 0 {
                f.write_str(if term.is_alternative { "|" } else { "&" })?;
            }
            match &term.operand {
                Operand::Feature(name) => f.write_str(name)?,
                Operand::Group(group) => write!(f, "({group})")?,
            }
        }
        Ok(())
    }
}

impl TryFrom<String> for Constraint {
    type Error = String;

    fn try_from(text: String) -> Result<Constraint, String> {
        Constraint::parse(&text)
    }
}

impl From<Constraint> for String {
    fn from(constraint: Constraint) -> String {
        constraint.to_string()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn operators_apply_from_left_to_right() {
        for (text, is_met) in
            [("a|b", true), ("a|b&c", false), ("a|(b&c)", true), ("b&c|a", true), ("GEN:x&a", true)]
        {
            let constraint = Constraint::parse(text).unwrap();
            assert_eq!(constraint.is_met(&|name| ["a", "GEN:x"].contains(&name)), is_met, "{text}");
            assert_eq!(constraint.to_string(), text);
        }
        let deep = format!("{}a{}", "(".repeat(9), ")".repeat(9));
        for text in ["", "a|", "|a", "(a", "a)", "a(b)", "()", "a b", "[a|b]", "a*2", &deep] {
            assert!(Constraint::parse(text).is_err(), "{text}");
        }
    }
}
