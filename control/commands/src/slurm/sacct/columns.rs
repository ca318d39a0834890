//! The columns and the rows of `sacct` and `sstat`.

use std::io::Write;

use super::fields::{Field, Line};
use crate::slurm::listing::printer::{Column, Printer};
use crate::slurm::listing::table::width;
use crate::slurm::listing::{Arguments, entries};
use crate::{Failure, Output, warn};

/// Reads `NAME[%[-]WIDTH]`. As in Slurm, the beginning of a name is enough.
fn columns_of(entry: &str, known: &[Field]) -> Result<Vec<Field>, Failure> {
    let (name, size) = entry.split_once('%').map_or((entry, None), |(name, size)| (name, Some(size)));
    let begins =
        |field: &&Field| field.name.get(..name.len()).is_some_and(|own| own.eq_ignore_ascii_case(name));
    let found = known.iter().filter(begins).min_by_key(|field| field.name.len() != name.len());
    let mut columns = match found.filter(|_| !name.is_empty()) {
        _ if name.eq_ignore_ascii_case("all") => known.to_vec(),
        Some(field) => vec![*field],
        None => return Err(Failure::new(format!("Invalid field requested: \"{name}\""))),
    };
    if let Some(size) = size {
        let (sign, digits) = size.strip_prefix('-').map_or((1, size), |digits| (-1, digits));
        let size = width(digits)?.cast_signed() * sign;
        columns.iter_mut().for_each(|column| column.width = size);
    }
    Ok(columns)
}

/// Answers `--helpformat`.
pub(crate) fn list_fields(out: &mut Output, known: &[Field]) -> Result<(), Failure> {
    for line in known.chunks(4) {
        let names: Vec<String> = line.iter().map(|field| format!("{:<19}", field.name)).collect();
        writeln!(out, "{}", names.join(" "))?;
    }
    Ok(())
}

/// The fields that a command shows, and their printer.
pub(crate) struct Columns<'a> {
    fields: Vec<Field>,
    printer: Printer<'a>,
}

impl<'a> Columns<'a> {
    /// The columns that `formats` name among the `known` ones.
    pub fn new(asked: &'a Arguments, formats: &[&str], known: &[Field]) -> Result<Columns<'a>, Failure> {
        let each =
            formats.iter().flat_map(|format| entries(format)).map(|entry| columns_of(entry.trim(), known));
        let fields = each.collect::<Result<Vec<_>, _>>()?.concat();
        let column = |field: &Field| Column {
            title: field.name,
            width: field.width.unsigned_abs(),
            is_right: field.width > 0,
        };
        let printer = Printer::new(asked, fields.iter().map(column).collect());
        if !printer.is_parsable() && asked.has("delimiter") {
            warn("--delimiter has no effect without -p or -P");
        }
        Ok(Columns { fields, printer })
    }

    /// Whether it has a column with one of these names.
    pub fn shows(&self, names: &[&str]) -> bool {
        self.fields.iter().any(|field| names.contains(&field.name))
    }

    pub fn header(&self, out: &mut Output) -> Result<(), Failure> {
        Ok(self.printer.header(out)?)
    }

    pub fn row(&self, out: &mut Output, line: &Line<'_>) -> Result<(), Failure> {
        Ok(self.printer.row(out, self.fields.iter().map(|field| (field.cell)(line)))?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::slurm::sacct::fields::ALL;

    #[test]
    fn a_field_is_named_in_any_case_or_by_its_beginning() {
        let read =
            |entry: &str| columns_of(entry, ALL).ok().map(|columns| (columns[0].name, columns[0].width));
        assert_eq!(read("jobid"), Some(("JobID", -12)));
        assert_eq!(read("JobIdRaw%20"), Some(("JobIDRaw", 20)));
        assert_eq!(read("state%-32"), Some(("State", -32)));
        assert_eq!(read("comm"), Some(("Comment", 14)));
        assert_eq!(columns_of("ALL", ALL).unwrap().len(), ALL.len());
        for wrong in ["nosuch", "%5", "state%x", "state%99999", "é"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
