//! An object in Grid Engine's text form: one `attribute value` on each line.

use std::collections::BTreeMap;

use queue::editor::document::Files;
use queue::editor::forms::{self, Caveat, Form, NONE};
use queue::editor::kinds::{self, Kind};
use toml_edit::Table;

use super::lines::{Findings, Line};
use crate::Failure;

/// The width of the names in the editor.
const WIDTH: usize = 21;

/// The keys whose lists keep users or jobs out.
const ACCESS_KEYS: [&str; 4] = ["user_lists", "xuser_lists", "projects", "xprojects"];

/// What is shown for some attributes in place of their values in the file, by their names.
pub(super) type Resolved = BTreeMap<&'static str, String>;

/// Shows the attributes that have an effect, with their values as the file has them.
pub(super) fn show_for_editing(kind: &Kind, name: &str, table: &Table) -> String {
    let attributes =
        kind.attributes.iter().filter(|attribute| !matches!(attribute.form, Form::Unsupported { .. }));
    let lines = attributes.map(|attribute| (attribute.name, forms::show(table, attribute)));
    [(kind.name, kind.spell(name))]
        .into_iter()
        .chain(lines)
        .map(|(name, value)| format!("{name:<WIDTH$} {value}\n"))
        .collect()
}

/// Shows Grid Engine's attributes, and the others that are set.
pub(super) fn show(kind: &Kind, name: &str, table: &Table, resolved: &Resolved) -> String {
    let lines = kind.attributes.iter().filter_map(|attribute| {
        let value = resolved.get(attribute.name).cloned().unwrap_or_else(|| forms::show(table, attribute));
        let value = if kind.table == kinds::ACCESS_LIST.table { value.replace(' ', ",") } else { value };
        (!attribute.is_own || value != attribute.default).then_some((attribute.name, value))
    });
    let line = |(name, value): (&str, String)| format!("{name:<width$} {value}\n", width = kind.width);
    [(kind.name, kind.spell(name))].into_iter().chain(lines).map(line).collect()
}

/// What a file says about an object.
#[derive(Debug)]
pub(super) struct Sheet {
    pub name: String,
    pub lines: Vec<Line>,
}

impl Sheet {
    /// `source` names the file in a message.
    pub fn new(kind: &Kind, mut lines: Vec<Line>, source: &str) -> Result<Sheet, Failure> {
        lines.iter_mut().for_each(|line| line.name.make_ascii_lowercase());
        let mut names = lines.extract_if(.., |line| line.name == kind.name).collect::<Vec<_>>().into_iter();
        let name = names
            .next()
            .ok_or_else(|| Failure::new(format!("{source} has no line with {}", kind.name)))?
            .value;
        match names.find(|line| line.value != name) {
            Some(other) => Err(Failure::new(format!(
                "{}: a second {} begins here; give each a file of its own",
                other.place, kind.noun
            ))),
            None => Ok(Sheet { name, lines }),
        }
    }

    /// Puts the object into `files`: `base` with the attributes that the sheet has. `set` applies one line.
    pub fn load(
        &self,
        files: &mut Files,
        kind: &Kind,
        base: &Table,
        findings: &mut Findings,
        set: impl Fn(&mut Table, &Line) -> Result<Caveat, String>,
    ) {
        let put = |files: &mut Files, table: &Table| files.put(kind, &self.name, Some(table.clone()));
        let is_valid = |files: &mut Files, table: &Table| {
            put(files, table);
            files.check().is_ok()
        };
        let mut table = base.clone();
        // A line that is refused changes nothing, and is named below.
        self.lines.iter().for_each(|line| _ = try_on(&mut table, |table| set(table, line)));
        // Checking after each line takes time, so it is done only to find the lines that make the result invalid.
        let checks_each = !is_valid(files, &table) && is_valid(files, base);
        table = base.clone();
        for (place, line) in self.lines.iter().enumerate() {
            let outcome = try_on(&mut table, |table| {
                let caveat = set(table, line)?;
                if checks_each {
                    put(files, table);
                    files.check().map_err(|error| error.to_string())?;
                }
                Ok(caveat.or_else(|| replaced(kind, line, &self.lines[place + 1..])))
            });
            findings
                .note(line, outcome.map_err(|why| why + &without(kind, &table, line).unwrap_or_default()));
        }
        put(files, &table);
    }
}

/// Names a later line that gives the same attribute another value.
fn replaced(kind: &Kind, line: &Line, later: &[Line]) -> Caveat {
    let name = |line: &Line| kind.attribute(&line.name).ok().map(|attribute| attribute.name);
    let own = name(line)?;
    let last =
        later.iter().rfind(|other| name(other) == Some(own)).filter(|last| last.value != line.value)?;
    Some(format!("{} has no effect: {} sets it again", line.value, last.place))
}

/// What a list is if its line is left out. The default of most lists admits more than the line would.
fn without(kind: &Kind, table: &Table, line: &Line) -> Option<String> {
    let attribute = kind.attribute(&line.name).ok()?;
    match (forms::show(table, attribute), ACCESS_KEYS.contains(&attribute.key)) {
        (value, true) if value == NONE => {
            Some(format!("; without the line it is {NONE}, which keeps nobody out"))
        }
        (value, _) => (attribute.form == Form::List).then(|| format!("; without the line it is {value}")),
    }
}

/// Changes a table, unless the change fails.
fn try_on(
    table: &mut Table,
    change: impl FnOnce(&mut Table) -> Result<Caveat, String>,
) -> Result<Caveat, String> {
    let mut changed = table.clone();
    change(&mut changed).inspect(|_| *table = changed)
}

/// Sets the attribute of a line.
pub(super) fn set(kind: &Kind, table: &mut Table, line: &Line) -> Result<Caveat, String> {
    match kind.attribute(&line.name) {
        _ if line.value.is_empty() => Err("it has no value".into()),
        Ok(attribute) => forms::set(table, attribute, &line.value),
        // Later Grid Engines have more attributes.
        Err(why) if [NONE, "INFINITY"].contains(&line.value.as_str()) => Ok(Some(why)),
        Err(why) => Err(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_a_later_one_replaces_is_named() {
        let line =
            |name: &str, value: &str| Line { place: "line 9".into(), name: name.into(), value: value.into() };
        let caveat = |later| replaced(&kinds::QUEUE, &line("h_rt", "60"), &[later]);
        assert_eq!(caveat(line("h_rt", "90")).as_deref(), Some("60 has no effect: line 9 sets it again"));
        assert_eq!([caveat(line("h_rt", "60")), caveat(line("s_rt", "90"))], [None, None]);
    }
}
