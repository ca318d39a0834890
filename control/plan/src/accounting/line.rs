//! The fields of an accounting line.

use super::{FIELDS, FROM_ZERO};
use crate::JobId;

/// Splits at the colons. `str::split` is slow for such short fields.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    let ends = memchr::memchr_iter(b':', text.as_bytes()).chain([text.len()]);
    ends.map(move |end| &text[std::mem::replace(&mut start, end + 1)..end])
}

/// A whole line.
#[derive(Debug)]
pub struct Line<'a>(Vec<&'a str>);

impl<'a> Line<'a> {
    /// Splits a line, with or without its newline. `None` for other text.
    pub fn parse(text: &'a str) -> Option<Line<'a>> {
        let mut fields = Vec::with_capacity(FIELDS + 1);
        fields.extend(split(text.trim_end_matches('\n')));
        (fields.len() >= FIELDS && !text.starts_with('#')).then_some(Line(fields))
    }

    /// A field by its number in accounting(5), from 1. Empty if the line lacks it.
    pub fn field(&self, number: usize) -> &'a str {
        self.0.get(number - 1).copied().unwrap_or_default()
    }

    /// The same as a number, or 0.
    pub fn number(&self, number: usize) -> f64 {
        self.field(number).parse().unwrap_or(0.0)
    }

    /// `None` for a job that is no array.
    pub fn task(&self) -> Option<u64> {
        self.field(36).parse().ok().filter(|task| *task > 0 || self.field(40).ends_with(FROM_ZERO))
    }
}

/// The fields by which a search selects lines. They are quicker to read than a [`Line`].
#[derive(Debug)]
pub struct Head<'a> {
    /// The owner's name.
    pub owner: &'a str,
    /// The job.
    pub job: JobId,
    /// Seconds since 1970.
    pub submitted_s: i64,
    /// Seconds since 1970.
    pub ended_s: i64,
}

impl<'a> Head<'a> {
    /// `None` for other text.
    pub fn parse(text: &'a str) -> Option<Head<'a>> {
        let mut fields = split(text);
        Some(Head {
            owner: fields.nth(3)?,
            job: JobId(fields.nth(1)?.parse().ok()?),
            submitted_s: fields.nth(2)?.parse().ok()?,
            ended_s: fields.nth(1)?.parse().ok()?,
        })
    }
}
