//! Prints the tables of Slurm's accounting commands: in columns below a ruled header, or parsable.

use std::io::{self, Write};

use super::Arguments;
use super::table::{Cell, fit};

/// How a field is printed.
pub(crate) struct Column {
    pub title: &'static str,
    /// 0 means as wide as each text.
    pub width: usize,
    pub is_right: bool,
}

pub(crate) struct Printer<'a> {
    columns: Vec<Column>,
    /// Set for parsable rows.
    delimiter: Option<&'a str>,
    /// The delimiter also ends the row.
    has_last_delimiter: bool,
}

impl<'a> Printer<'a> {
    pub fn new(asked: &'a Arguments, columns: Vec<Column>) -> Printer<'a> {
        let parsable = asked.last_of(&["parsable", "parsable2"]).map(|(option, _)| option);
        let delimiter = parsable.map(|_| asked.value("delimiter").unwrap_or("|"));
        Printer { columns, delimiter, has_last_delimiter: parsable == Some("parsable") }
    }

    pub fn is_parsable(&self) -> bool {
        self.delimiter.is_some()
    }

    fn write(&self, out: &mut dyn Write, texts: impl Iterator<Item = String>) -> io::Result<()> {
        let mut line = String::new();
        for (place, (column, text)) in self.columns.iter().zip(texts).enumerate() {
            match self.delimiter {
                Some(_) if !self.has_last_delimiter && place + 1 == self.columns.len() => line += &text,
                Some(delimiter) => line.extend([text.as_str(), delimiter]),
                None => {
                    fit(&mut line, &text, column.width, column.is_right);
                    line.push(' ');
                }
            }
        }
        writeln!(out, "{line}")
    }

    pub fn header(&self, out: &mut dyn Write) -> io::Result<()> {
        self.write(out, self.columns.iter().map(|column| column.title.to_owned()))?;
        if !self.is_parsable() {
            self.write(out, self.columns.iter().map(|column| "-".repeat(column.width)))?;
        }
        Ok(())
    }

    /// Prints one cell for each column. A text that is cut ends in `+`.
    pub fn row(&self, out: &mut dyn Write, cells: impl Iterator<Item = Cell>) -> io::Result<()> {
        let text_of = |(column, cell): (&Column, Cell)| {
            let text = cell.guarded(|char| self.delimiter.is_some_and(|delimiter| delimiter.contains(char)));
            if self.is_parsable() || column.width == 0 || text.chars().count() <= column.width {
                return text;
            }
            text.chars().take(column.width - 1).chain(['+']).collect()
        };
        self.write(out, self.columns.iter().zip(cells).map(text_of))
    }
}
