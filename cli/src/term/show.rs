//! Text for a terminal.

pub use files::words::{counted, path, plain};

/// A table with left-aligned text and right-aligned numbers. Two spaces separate the columns.
pub struct Table {
    rows: Vec<Vec<String>>,
    right: Vec<bool>,
}

impl Table {
    /// An empty table; a header that starts with `>` makes its column right-aligned.
    pub fn new(header: &[&str]) -> Self {
        let right = header.iter().map(|h| h.starts_with('>')).collect();
        let titles = header.iter().map(|h| h.trim_start_matches('>').to_owned()).collect();
        Self { rows: vec![titles], right }
    }

    /// Adds a row; cells beyond the header are not shown.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().take(self.right.len()).collect());
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let width: Vec<usize> = (0..self.right.len())
            .map(|c| self.rows.iter().filter_map(|r| r.get(c)).map(|s| s.chars().count()).max().unwrap_or(0))
            .collect();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, (width, right)) in row.iter().zip(width.iter().zip(&self.right)) {
                if !line.is_empty() {
                    line.push_str("  ");
                }
                let pad = " ".repeat(width.saturating_sub(cell.chars().count()));
                if *right {
                    line.push_str(&pad);
                    line.push_str(cell);
                } else {
                    line.push_str(cell);
                    line.push_str(&pad);
                }
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Prints each field that has a value on a line of its own.
pub fn print_fields(fields: impl IntoIterator<Item = (&'static str, Option<String>)>) {
    for (name, value) in fields {
        value.inspect(|value| println!("{:9} {}", format!("{name}:"), plain(value)));
    }
}

/// Formats a progress bar of constant width.
pub fn bar(done: usize, all: usize) -> String {
    const WIDTH: usize = 28;
    let part = (done.min(all) * WIDTH).checked_div(all).unwrap_or(WIDTH);
    let percent = (done.min(all) * 100).checked_div(all).unwrap_or(100);
    format!("[{}{}] {percent:3} %", "#".repeat(part), ".".repeat(WIDTH - part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_fill_up() {
        assert_eq!(bar(0, 4), format!("[{}]   0 %", ".".repeat(28)));
        assert_eq!(bar(1, 4), format!("[{}{}]  25 %", "#".repeat(7), ".".repeat(21)));
        assert_eq!(bar(9, 4), format!("[{}] 100 %", "#".repeat(28)));
        assert_eq!(bar(0, 0), bar(4, 4));
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!(counted(0_u8, "copy", "copies"), "0 copies");
        assert_eq!(counted(1_usize, "copy", "copies"), "1 copy");
        assert_eq!(counted(2_u64, "copy", "copies"), "2 copies");
    }

    #[test]
    fn tables_line_up() {
        let mut table = Table::new(&["brick", ">used"]);
        table.row(["0".to_owned(), "1023 B".to_owned()]);
        table.row(["10".to_owned(), "5.0 GiB".to_owned()]);
        assert_eq!(table.to_string(), "brick     used\n0       1023 B\n10     5.0 GiB\n");
    }
}
