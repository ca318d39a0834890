//! What a user waits for with short jobs, on Brickyard and on its peers.
//!
//! Each [`Column`] gets a new made-up host with four slots, where this program runs again with `--column`.

mod client;
mod column;
mod fifos;
mod rows;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use clap::ValueEnum;

pub use column::Column;
pub use rows::Row;

use super::{Options, made_up, name_of};

const SLOTS: usize = 4;

type Figures = BTreeMap<Row, f64>;

/// The chosen values in the table's order, or all if none is chosen.
fn selected<T: ValueEnum + Copy + PartialEq>(chosen: &[T]) -> impl Iterator<Item = T> {
    T::value_variants().iter().copied().filter(|value| chosen.is_empty() || chosen.contains(value))
}

fn rows_of(options: &Options, column: Column) -> impl Iterator<Item = Row> {
    selected(&options.rows).filter(move |row| column.has(*row))
}

/// Measures one column on its made-up host, and prints its figures as JSON.
pub fn measure(options: &Options, column: Column) -> Result<()> {
    if column.needs_python() {
        client::share_python(options)?;
    }
    let figures = made_up::as_user(|| {
        let mut session = rows::Session::start(options, column)?;
        let measure = |row| {
            let figure = session.measure(row)?;
            eprintln!("{} {}: {figure:.1}", name_of(&column), name_of(&row));
            Ok((row, figure))
        };
        rows_of(options, column).map(measure).collect::<Result<Figures>>()
    })?;
    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}

fn print_line(cells: impl Iterator<Item = String>, label: &str) {
    println!("{}  {label}", String::from_iter(cells.map(|cell| format!("{cell:>12}"))));
}

/// Measures the columns one after the other, and prints the table. `scripts` is `tests/schedulers`.
pub fn compare(options: &Options, scripts: &Path) -> Result<()> {
    let mut table: Vec<(Column, Figures)> = Vec::new();
    for column in selected(&options.only).filter(|column| rows_of(options, *column).next().is_some()) {
        let side = format!("--column={}", name_of(&column));
        table.push((column, made_up::on_hosts(options, &scripts.join(column.script()), SLOTS, &side)?));
    }
    for line in 0..2 {
        print_line(table.iter().map(|(column, _)| column.heading()[line].to_owned()), "");
    }
    for row in selected(&options.rows) {
        let cell = |figures: &Figures| figures.get(&row).map(|figure| format!("{figure:.1}"));
        print_line(table.iter().map(|(_, figures)| cell(figures).unwrap_or_default()), &row.label(options));
    }
    Ok(())
}
