//! The syntax of `sacctmgr dump` and of `sacctmgr -P show qos`.

use std::path::Path;

use files::{Result, text_file};

use super::source::{Record, Sources, is_among};

/// Splits a line at the colons between its settings, and drops its comment. `None` if a quote is open.
fn pieces(line: &str) -> Option<Vec<String>> {
    let mut pieces = Vec::new();
    let mut piece = String::new();
    let mut quote = None;
    for (at, char) in line.char_indices() {
        let rest = line[at + char.len_utf8()..].trim_start();
        match (char, quote) {
            // Slurm does not escape the apostrophe in a description.
            (_, Some(open)) if char == open && (rest.is_empty() || rest.starts_with([':', '#'])) => {
                quote = None
            }
            ('\'' | '"', None) => quote = Some(char),
            ('#', None) => break,
            // The colons of `gres/gpu:a100=2` and of `1:00:00` separate nothing.
            (':', None)
                if !piece.rsplit([',', '=']).next().is_some_and(|last| last.starts_with("gres/"))
                    && !rest.starts_with(|char: char| char.is_ascii_digit()) =>
            {
                pieces.push(std::mem::take(&mut piece));
            }
            _ => piece.push(char),
        }
    }
    pieces.push(piece);
    pieces.retain(|piece| !piece.trim().is_empty());
    quote.is_none().then_some(pieces)
}

/// Reads lines such as `User - 'ann':DefaultAccount='physics'`. The first setting of this one is `User=ann`.
pub(super) fn associations(sources: &mut Sources, path: &Path) -> Result<Vec<Record>> {
    let text = sources.open(path)?;
    let mut records = Vec::new();
    for (line, number) in text.content.lines().zip(1..) {
        let mut record = Record::default();
        let Some(pieces) = pieces(line) else {
            sources.add(&text, number, line.trim(), "").mistake("a quote is open");
            continue;
        };
        for (place, piece) in pieces.iter().enumerate() {
            let pair = piece.split_once(if place == 0 { '-' } else { '=' });
            let is_known = |key: &str| place > 0 || is_among(key.trim(), "Cluster Parent Account User QOS");
            let Some((key, value)) = pair.filter(|(key, _)| is_known(key)) else {
                let reason = "a line of `sacctmgr dump` is such as User - 'ann':Fairshare=1";
                sources.add(&text, number, piece.trim(), "").mistake(reason);
                break;
            };
            record.own.push(sources.add(&text, number, key.trim(), value.trim()));
        }
        if !record.own.is_empty() {
            records.push(record);
        }
    }
    Ok(records)
}

/// Reads a table with a header. Each row becomes `QOS=NAME` and a setting for each other column that is not empty.
pub(super) fn qos_table(sources: &mut Sources, path: &Path) -> Result<Vec<Record>> {
    let text = sources.open(path)?;
    let is_row = |(line, _): &(&str, usize)| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let mut rows = text.content.lines().zip(1..).filter(is_row);
    let header = rows.next().map_or("", |(line, _)| line);
    let titles: Vec<&str> = header.split('|').map(str::trim).collect();
    let Some(name) = titles.iter().position(|title| is_among(title, "Name")) else {
        let reason = "it has no header with the column Name: save the output of `sacctmgr -P show qos`";
        return Err(text_file::refuse(path, None, reason));
    };
    let mut records = Vec::new();
    for (line, number) in rows {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        if cells.len() != titles.len() {
            let reason = format!("it has {} columns, and the header has {}", cells.len(), titles.len());
            sources.add(&text, number, line, "").mistake(reason);
            continue;
        }
        let mut own = vec![sources.add(&text, number, "QOS", cells[name])];
        for place in (0..cells.len()).filter(|place| *place != name && !cells[*place].is_empty()) {
            own.push(sources.add(&text, number, titles[place], cells[place]));
        }
        records.push(Record { defaults: Vec::new(), own });
    }
    Ok(records)
}
