//! Settings for tests.

use std::path::Path;

use files::Result;

use crate::config::settings::{STOCK, Settings};

/// The stock files, with some replaced.
pub fn parse(files: &[(&str, &str)]) -> Result<Settings> {
    let texts = STOCK.iter().chain(files).map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
    Settings::parse(&texts.collect(), Path::new("config"))
}
