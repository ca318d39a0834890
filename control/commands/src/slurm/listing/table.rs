//! The formats of `squeue` and `sinfo`, and the rule that keeps a user's text inside its column.
//!
//! 1. No value holds a control character, so each row is one line.
//! 2. A text that a user has typed holds none of the signs that separate the columns of the format. Blanks count as such a
//!    sign only where they alone separate, and not in the last column.
//!
//! `a_users_text_adds_no_column_and_no_row` tests both.

use std::cmp::Ordering;
use std::io::{self, Write};

use super::entries;
use crate::{Failure, warn};

/// The widest column.
pub(crate) const WIDTH_MAX: usize = 10_000;
/// The width of a column of `-O` that names none.
const NAMED_WIDTH: usize = 20;
/// The letter of a field that only `-O` has.
pub(crate) const NO_LETTER: char = '\0';
/// What stands in for a character that would break a row.
const STAND_IN: char = '_';

/// One value of a row.
#[derive(Debug, Default)]
pub(crate) struct Cell {
    pub text: String,
    /// What it is sorted by, if not by its text.
    order: Option<i128>,
    is_typed: bool,
}

impl Cell {
    pub fn text(text: impl Into<String>) -> Cell {
        Cell { text: text.into(), ..Cell::default() }
    }

    /// A text that a user has chosen.
    pub fn typed(text: impl Into<String>) -> Cell {
        Cell { is_typed: true, ..Cell::text(text) }
    }

    pub fn ordered(order: impl Into<i128>, text: impl Into<String>) -> Cell {
        Cell { order: Some(order.into()), ..Cell::text(text) }
    }

    pub fn number(number: impl Into<i128>) -> Cell {
        let number = number.into();
        Cell::ordered(number, number.to_string())
    }

    /// The text as a row may have it.
    pub fn guarded(self, is_separator: impl Fn(char) -> bool) -> String {
        let breaks = |char: char| {
            char.is_control()
                || matches!(char, '\u{2028}' | '\u{2029}')
                || (self.is_typed && is_separator(char))
        };
        if !self.text.contains(breaks) {
            return self.text;
        }
        self.text.chars().map(|char| if breaks(char) { STAND_IN } else { char }).collect()
    }

    fn compare(&self, other: &Cell) -> Ordering {
        self.order.zip(other.order).map_or_else(|| self.text.cmp(&other.text), |(own, other)| own.cmp(&other))
    }
}

/// What a format can show of a row.
pub(crate) struct Field<R> {
    /// For `-o` and `--sort`.
    letter: char,
    /// For `-O`.
    pub name: &'static str,
    title: &'static str,
    pub cell: fn(&R) -> Cell,
}

impl<R> Field<R> {
    pub fn new(letter: char, name: &'static str, title: &'static str, cell: fn(&R) -> Cell) -> Field<R> {
        Field { letter, name, title, cell }
    }
}

/// Appends a text with exactly `width` characters. The width 0 leaves it as it is.
pub(crate) fn fit(line: &mut String, text: &str, width: usize, is_right: bool) {
    let text = text.char_indices().nth(width).filter(|_| width > 0).map_or(text, |(end, _)| &text[..end]);
    let padding = width.saturating_sub(text.chars().count());
    let (before, after) = if is_right { (padding, 0) } else { (0, padding) };
    line.extend(std::iter::repeat_n(' ', before));
    line.push_str(text);
    line.extend(std::iter::repeat_n(' ', after));
}

/// Reads a width. No digits mean 0.
pub(crate) fn width(digits: &str) -> Result<usize, Failure> {
    let width = if digits.is_empty() { Some(0) } else { digits.parse().ok() };
    width.filter(|width| *width <= WIDTH_MAX).ok_or_else(|| {
        Failure::new(format!("a column's width is a number up to {WIDTH_MAX}, and not {digits:?}"))
    })
}

/// Splits `[.][WIDTH]REST` into whether the column is right-justified, its width and the rest.
fn justification(text: &str) -> Result<(bool, usize, &str), Failure> {
    let (is_right, text) = text.strip_prefix('.').map_or((false, text), |rest| (true, rest));
    let rest = text.trim_start_matches(|char: char| char.is_ascii_digit());
    Ok((is_right, width(&text[..text.len() - rest.len()])?, rest))
}

struct Column<'f, R> {
    field: &'f Field<R>,
    width: usize,
    is_right: bool,
    suffix: String,
}

/// A format.
pub(crate) struct Table<'f, R> {
    prefix: String,
    columns: Vec<Column<'f, R>>,
}

impl<'f, R> Table<'f, R> {
    /// Reads the value of `-o`. As in Slurm, an unknown letter gets a warning and stays in the output.
    pub fn of_letters(format: &str, fields: &'f [Field<R>]) -> Result<Table<'f, R>, Failure> {
        if format == "%all" {
            let mut letters: Vec<char> = fields.iter().map(|field| field.letter).collect();
            letters.retain(|letter| *letter != NO_LETTER);
            letters.sort_by_key(|letter| (letter.is_uppercase(), *letter));
            let all: Vec<String> = letters.iter().map(|letter| format!("%{letter}")).collect();
            return Table::of_letters(&all.join("|"), fields);
        }
        let (mut table, mut rest) = (Table { prefix: String::new(), columns: Vec::new() }, format);
        while let Some((before, after)) = rest.split_once('%') {
            table.add_text(before);
            let (is_right, width, tail) = justification(after)?;
            let mut chars = tail.chars();
            let letter = chars.next();
            rest = chars.as_str();
            match fields.iter().find(|field| Some(field.letter) == letter) {
                Some(field) => table.columns.push(Column { field, width, is_right, suffix: String::new() }),
                None if after.starts_with('%') => table.add_text("%"),
                None => {
                    let written = format!("%{}", &after[..after.len() - rest.len()]);
                    warn(&format!("Invalid format specification: {written}"));
                    table.add_text(&written);
                }
            }
        }
        table.add_text(rest);
        Ok(table)
    }

    /// Reads the value of `-O`. As in Slurm, an unknown name gets a warning and no column.
    pub fn of_names(format: &str, fields: &'f [Field<R>]) -> Result<Table<'f, R>, Failure> {
        if format.eq_ignore_ascii_case("all") {
            return Table::of_letters("%all", fields);
        }
        let mut columns = Vec::new();
        for entry in entries(format) {
            let (name, (is_right, width, suffix)) = match entry.split_once(':') {
                Some((name, layout)) => (name, justification(layout)?),
                None => (entry, (false, NAMED_WIDTH, "")),
            };
            match fields.iter().find(|field| field.name.eq_ignore_ascii_case(name)) {
                Some(field) => columns.push(Column { field, width, is_right, suffix: suffix.to_owned() }),
                None => warn(&format!("Invalid format specification: {name}")),
            }
        }
        Ok(Table { prefix: String::new(), columns })
    }

    fn add_text(&mut self, text: &str) {
        self.columns.last_mut().map_or(&mut self.prefix, |column| &mut column.suffix).push_str(text);
    }

    /// The field of each column.
    pub fn fields(&self) -> impl Iterator<Item = &'f Field<R>> {
        self.columns.iter().map(|column| column.field)
    }

    pub fn write(&self, out: &mut impl Write, has_header: bool, rows: &[R]) -> io::Result<()> {
        let between = self.columns.split_last().map_or(&[][..], |(_, others)| others);
        let has_blanks = between.iter().any(|column| column.suffix.chars().all(|char| char == ' '));
        // These four are part of ordinary names and paths, so no parser can rely on them.
        let is_sign = |char: &char| char.is_ascii_punctuation() && !"/-_.".contains(*char);
        let signs: Vec<char> =
            self.columns.iter().flat_map(|column| column.suffix.chars()).filter(is_sign).collect();
        let mut line = String::new();
        for row in has_header.then_some(None).into_iter().chain(rows.iter().map(Some)) {
            line.clone_from(&self.prefix);
            for (place, Column { field, width, is_right, suffix }) in self.columns.iter().enumerate() {
                let is_separator = |char: char| {
                    signs.contains(&char) || (has_blanks && place < between.len() && char.is_whitespace())
                };
                let cell = row.map_or_else(|| Cell::text(field.title), field.cell);
                fit(&mut line, &cell.guarded(is_separator), *width, *is_right);
                line.push_str(suffix);
            }
            line.push('\n');
            out.write_all(line.as_bytes())?;
        }
        Ok(())
    }
}

struct Key<'f, R> {
    field: &'f Field<R>,
    is_descending: bool,
}

/// The value of `--sort`, such as `P,t,-p`.
pub(crate) struct Order<'f, R>(Vec<Key<'f, R>>);

impl<'f, R> Order<'f, R> {
    pub fn parse(keys: &str, fields: &'f [Field<R>]) -> Result<Order<'f, R>, Failure> {
        let mut by = Vec::new();
        for key in entries(keys) {
            let name = key.trim_start_matches(['+', '-', '#']);
            let is_meant =
                |field: &&Field<R>| name.chars().eq([field.letter]) || field.name.eq_ignore_ascii_case(name);
            let field = fields.iter().find(is_meant);
            let field = field.ok_or_else(|| Failure::new(format!("Invalid sort specification: {key}")))?;
            by.push(Key { field, is_descending: key.starts_with('-') });
        }
        Ok(Order(by))
    }

    /// The field of each key.
    pub fn fields(&self) -> impl Iterator<Item = &'f Field<R>> {
        self.0.iter().map(|key| key.field)
    }

    /// Equal rows keep their order.
    pub fn sort(&self, mut rows: Vec<R>) -> Vec<R> {
        // A row is large, so only its place moves during the sort, and the rows get no second vector.
        let width = self.0.len();
        let mut cells: Vec<Cell> = Vec::with_capacity(rows.len() * width);
        for row in &rows {
            cells.extend(self.fields().map(|field| (field.cell)(row)));
        }
        let cells_of = |place: usize| cells[place * width..][..width].iter();
        let mut places = Vec::from_iter(0..rows.len());
        places.sort_by(|one, other| {
            let mut each = cells_of(*one).zip(cells_of(*other)).zip(&self.0).map(|((one, other), key)| {
                if key.is_descending { other.compare(one) } else { one.compare(other) }
            });
            each.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
        rearrange(&mut rows, places);
        rows
    }
}

/// Moves the item at `sources[N]` to the place N, for each N.
fn rearrange<T>(items: &mut [T], mut sources: Vec<usize>) {
    for start in 0..items.len() {
        // This follows one cycle. A place that has its item becomes its own source.
        let mut place = start;
        while sources[place] != start {
            let source = std::mem::replace(&mut sources[place], place);
            items.swap(place, source);
            place = source;
        }
        sources[place] = place;
    }
}

/// Sorts by the value of `--sort`.
pub(crate) fn sort<R>(rows: Vec<R>, keys: &str, fields: &[Field<R>]) -> Result<Vec<R>, Failure> {
    Ok(Order::parse(keys, fields)?.sort(rows))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    type Row = (u32, &'static str);

    #[test]
    fn every_permutation_is_carried_out() {
        let lists =
            (0..5usize.pow(5)).map(|code| Vec::from_iter((0..5).map(|digit| code / 5usize.pow(digit) % 5)));
        for sources in lists.filter(|list| (0..5).all(|place| list.contains(&place))) {
            let mut items = Vec::from_iter(0..5usize);
            rearrange(&mut items, sources.clone());
            assert_eq!(items, sources);
        }
    }

    fn fields() -> [Field<Row>; 2] {
        let field = Field::<Row>::new;
        [
            field('i', "JobID", "JOBID", |row| Cell::number(row.0)),
            field('j', "Name", "NAME", |row| Cell::typed(row.1)),
        ]
    }

    fn text(format: &str, name: &'static str) -> String {
        let (fields, mut out) = (fields(), Vec::new());
        let table = if format.contains('%') {
            Table::of_letters(format, &fields)
        } else {
            Table::of_names(format, &fields)
        };
        table.unwrap().write(&mut out, true, &[(7, name)]).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn widths_pad_and_truncate_as_in_slurm() {
        for (format, expected) in [
            ("[%5j][%.5j][%2j][%.j]", "[NAME ][ NAME][NA][NAME]\n[jöb  ][  jöb][jö][jöb]\n"),
            ("%i 100%% %!", "JOBID 100% %!\n7 100% %!\n"),
            ("%all", "JOBID|NAME\n7|jöb\n"),
            (
                "jobid,NAME:.5|,nosuch,name:",
                "JOBID                NAME|NAME\n7                     jöb|jöb\n",
            ),
        ] {
            assert_eq!(text(format, "jöb"), expected);
        }
        assert!(Table::of_letters("%99999999999999999999j", &fields()).is_err());
        assert!(Table::of_names("name:10001", &fields()).is_err());
    }

    #[test]
    fn a_users_text_adds_no_column_and_no_row() {
        for (format, expected) in [
            ("%j", "a b|c_d^_"),
            ("%j|%i", "a b_c_d^_|7"),
            ("%i|%j", "7|a b_c_d^_"),
            ("%j %i", "a_b|c_d^_ 7"),
            ("%i %j", "7 a b|c_d^_"),
            ("%j^^^%i", "a b|c_d__^^^7"),
            ("name:10,jobid:1", "a_b|c_d^_ 7"),
        ] {
            assert_eq!(text(format, "a b|c\nd^\u{2028}").lines().skip(1).collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn numbers_sort_as_numbers() {
        let sorted = |keys: &str| sort(vec![(10, "a"), (9, "b"), (8, "a")], keys, &fields()).ok();
        assert_eq!(sorted("i"), Some(vec![(8, "a"), (9, "b"), (10, "a")]));
        assert_eq!(sorted("-j"), Some(vec![(9, "b"), (10, "a"), (8, "a")]));
        assert_eq!(sorted("name,+i"), Some(vec![(8, "a"), (10, "a"), (9, "b")]));
        assert_eq!(sorted("x"), None);
    }
}
