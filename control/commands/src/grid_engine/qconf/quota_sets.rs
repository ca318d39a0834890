//! Resource quota sets in Grid Engine's text form: the lines of each set between braces.

use plan::config::quota_sets::compact;
use queue::editor::forms::{self, Caveat, NONE, combine};
use queue::editor::kinds::QUOTA_SET;
use toml_edit::{Array, Table};

use super::lines::Line;
use super::sheet::{self, Sheet};
use crate::Failure;

fn rules(table: &Table) -> Vec<String> {
    table.get("rules").and_then(|rules| rules.as_array()).into_iter().flatten().map(forms::plain).collect()
}

/// Writes each rule on a line of its own.
fn put_rules(table: &mut Table, rules: Vec<String>) {
    let mut array = Array::from_iter(rules);
    array.iter_mut().for_each(|rule| rule.decor_mut().set_prefix("\n    "));
    array.set_trailing("\n");
    array.set_trailing_comma(true);
    let array = Some(array).filter(|array| !array.is_empty());
    forms::put(table, "rules", array.map(Into::into));
}

/// The set with its comments, and without anything that a file sets.
pub(super) fn emptied(mut table: Table) -> Table {
    table.retain(|key, _| key == "name");
    table
}

pub(super) fn show(name: &str, table: &Table) -> String {
    let attributes = QUOTA_SET.attributes.iter().map(|attribute| match forms::show(table, attribute) {
        text if attribute.name == "description" && text != NONE => (attribute.name, format!("\"{text}\"")),
        text => (attribute.name, text),
    });
    let lines = [("name", name.to_owned())]
        .into_iter()
        .chain(attributes)
        .chain(rules(table).into_iter().map(|rule| ("limit", rule)));
    format!("{{\n{}}}\n", lines.map(|(name, value)| format!("   {name:<12} {value}\n")).collect::<String>())
}

/// The sets of a file.
pub(super) fn split(lines: Vec<Line>) -> Result<Vec<Sheet>, Failure> {
    let (mut sets, mut open) = (Vec::<Sheet>::new(), None::<(String, Vec<Line>)>);
    for line in lines {
        match (line.name.as_str(), &mut open) {
            ("{", None) => {
                // The first attribute may follow the brace.
                let first = line.value.split_once(char::is_whitespace);
                let first = first.map(|(name, value)| Line {
                    name: name.into(),
                    value: value.trim().into(),
                    ..line.clone()
                });
                open = Some((line.place, Vec::from_iter(first)));
            }
            ("}", Some((place, own))) if line.value.is_empty() => {
                let set = Sheet::new(&QUOTA_SET, std::mem::take(own), &format!("the set at {place}"))?;
                if sets.iter().any(|other| other.name == set.name) {
                    return Err(Failure::new(format!("{place}: the set \"{}\" is there twice", set.name)));
                }
                sets.push(set);
                open = None;
            }
            ("{" | "}", _) | (_, None) => {
                return Err(Failure::new(format!(
                    "{}: each set stands between a line {{ and a line }}",
                    line.place
                )));
            }
            (_, Some((_, own))) => own.push(line),
        }
    }
    open.map_or(Ok(sets), |(place, _)| {
        Err(Failure::new(format!("{place}: this set does not end with a line }}")))
    })
}

/// Applies one line of a set.
pub(super) fn set(table: &mut Table, line: &Line) -> Result<Caveat, String> {
    if line.name != "limit" {
        return sheet::set(
            &QUOTA_SET,
            table,
            &Line { value: line.value.trim_matches('"').into(), ..line.clone() },
        );
    }
    let all = rules(table).into_iter().chain([compact(&line.value)]).collect();
    put_rules(table, all);
    Ok(None)
}

/// Changes the limits of the rule with this name or number, for `-mattr` and its kin.
pub(super) fn change_limits(table: &mut Table, rule: &str, option: &str, value: &str) -> Result<(), String> {
    let mut all: Vec<String> = rules(table).iter().map(|text| compact(text)).collect();
    let is_it = |(text, number): &(&mut String, usize)| {
        number.to_string() == rule || text.starts_with(&format!("name {rule} "))
    };
    let (text, _) = all
        .iter_mut()
        .zip(1..)
        .find(is_it)
        .ok_or_else(|| format!("there is no rule {rule:?}; write SET/RULE"))?;
    let (filters, old) = text.rsplit_once(' ').ok_or("the rule has no limits")?;
    *text = format!(
        "{filters} {}",
        if option == "-rattr" { value.to_owned() } else { combine(option, old, value) }
    );
    put_rules(table, all);
    Ok(())
}
