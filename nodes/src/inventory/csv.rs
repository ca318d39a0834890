//! Nodes from a CSV file as a spreadsheet saves it.
//!
//! The separator is a comma, a semicolon or a tab. A row that has the titles `name` and `mac` gives the order of the
//! columns, and the rows above it are skipped. Without such a row the order is that of [`COLUMNS`].

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::{Change, Node};

/// The columns. The last one is optional.
pub const COLUMNS: [&str; 6] = ["name", "mac", "address", "group", "role", "image"];
/// The largest file, in bytes.
const FILE_MAX: u64 = 4 << 20;

/// The cells of a row, and the line that it begins on.
type Row = (usize, Vec<String>);

/// Decodes UTF-8, or UTF-16 with a byte order mark. Other bytes can only be in columns that are not used.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&rest.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    };
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// The rows that are neither empty nor comments.
fn split(text: &str, separator: u8) -> Result<Vec<Row>> {
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(separator)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let mut rows = Vec::new();
    for record in reader.records() {
        let record = record?;
        // The reader's position is in front of the empty lines that it has skipped.
        let (line, byte) = record.position().map_or((1, 0), |at| (at.line() as usize, at.byte() as usize));
        let skipped = text.bytes().skip(byte).take_while(|byte| *byte == b'\n').count();
        let cells: Vec<_> = record.iter().map(|cell| cell.trim().trim_matches('"').to_owned()).collect();
        if cells.iter().any(|cell| !cell.is_empty()) && !cells[0].starts_with('#') {
            rows.push((line + skipped, cells));
        }
    }
    Ok(rows)
}

/// The rows by the separator that gives the most rows with enough columns.
fn rows(text: &str) -> Result<Vec<Row>> {
    let readings = b",;\t".iter().map(|separator| split(text, *separator)).collect::<Result<Vec<_>>>()?;
    let cells = |rows: &Vec<Row>| rows.iter().map(|(_, cells)| cells.len().min(COLUMNS.len())).sum::<usize>();
    Ok(readings.into_iter().max_by_key(cells).unwrap_or_default())
}

/// The column that a title means.
fn column_of(title: &str) -> Option<&'static str> {
    let title = title.to_ascii_lowercase().replace(|char: char| !char.is_alphanumeric(), "");
    match title.as_str() {
        "host" | "hostname" | "node" | "nodename" => Some("name"),
        "macaddress" => Some("mac"),
        "ip" | "ipaddress" | "ipv4" => Some("address"),
        title => COLUMNS.into_iter().find(|column| *column == title),
    }
}

/// The place of each column, and the rows that describe nodes.
fn layout(rows: &[Row]) -> Result<(BTreeMap<&'static str, usize>, &[Row])> {
    let has = |cells: &[String], column| cells.iter().any(|cell| column_of(cell) == Some(column));
    let Some(at) = rows.iter().position(|(_, cells)| has(cells, "name") && has(cells, "mac")) else {
        return Ok((COLUMNS.into_iter().zip(0..).collect(), rows));
    };
    let ((line, titles), mut places) = (&rows[at], BTreeMap::new());
    for (place, column) in
        titles.iter().enumerate().filter_map(|(place, title)| Some((place, column_of(title)?)))
    {
        ensure!(places.insert(column, place).is_none(), "line {line}: two columns mean {column}");
    }
    if let Some(column) = COLUMNS[..5].iter().find(|column| !places.contains_key(*column)) {
        bail!("line {line}: there is no column {column}");
    }
    Ok((places, &rows[at + 1..]))
}

/// The node of a row. One that exists keeps the settings for which the file has no value.
fn node_of(change: &Change<'_>, places: &BTreeMap<&str, usize>, cells: &[String]) -> Result<Node> {
    let cell = |column: &str| cells.get(*places.get(column)?).filter(|cell| !cell.is_empty());
    let required = |column: &str| {
        cell(column)
            .ok_or_else(|| anyhow!("the {column} is missing (the columns are {})", COLUMNS.join(", ")))
    };
    let (name, mac, address) = (required("name")?.parse()?, required("mac")?.parse()?, required("address")?);
    let address = address.parse().map_err(|_| anyhow!("{address:?} is not an IPv4 address"))?;
    let new = Node::new(name, mac, address, required("group")?.parse()?, required("role")?.parse()?);
    let old = change.inventory().find(&new.name).unwrap_or(&new).clone();
    let image = cell("image").map(|name| name.parse()).transpose()?.or(old.image);
    // The permission to wipe was given for the old machine.
    let wipe = old.wipe && old.mac == new.mac;
    Ok(Node { image, disk: old.disk, domain: old.domain, bmc: old.bmc, wipe, ..new })
}

fn apply(change: &mut Change<'_>, text: &str) -> Result<usize> {
    let rows = rows(text)?;
    let (places, rows) = layout(&rows)?;
    ensure!(!rows.is_empty(), "it has no nodes");
    let (mut nodes, mut lines) = (Vec::new(), BTreeMap::new());
    for (line, cells) in rows {
        let node = node_of(change, &places, cells).with_context(|| format!("line {line}"))?;
        let unique = [
            ("name", node.name.to_string()),
            ("MAC address", node.mac.to_string()),
            ("address", node.address.to_string()),
        ];
        for (what, value) in unique {
            if let Some(first) = lines.insert((what, value.clone()), line) {
                bail!("line {line}: the {what} {value} is on line {first} already");
            }
        }
        nodes.push((line, node));
    }
    // All are removed first, so that two nodes can swap their addresses.
    nodes.iter().for_each(|(_, node)| change.remove(&node.name));
    nodes
        .into_iter()
        .try_for_each(|(line, node)| change.put(node).with_context(|| format!("line {line}")))?;
    Ok(rows.len())
}

/// Puts the nodes of a file into a change, and returns their number.
///
/// # Errors
/// The first mistake, with its line. The change must be dropped then.
pub fn import(change: &mut Change<'_>, path: &Path) -> Result<usize> {
    let mut attempt = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= FILE_MAX, "it is larger than 4 MiB");
        ensure!(!bytes.starts_with(b"PK\x03\x04"), "it is a workbook; save it as CSV");
        apply(change, &decode(&bytes))
    };
    attempt().with_context(|| path.display().to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::inventory::tests::{add, node};
    use crate::site::tests::site;

    const PLAIN: &str =
        "n1,02:00:00:00:00:01,10.0.0.1,batch,compute\nn2,02:00:00:00:00:02,10.0.0.2,batch,compute\n";

    fn read(existing: &[Node], bytes: &[u8]) -> Result<Vec<Node>, String> {
        let (_dir, site) = site();
        add(&site, existing.to_vec());
        let mut change = Change::begin(&site).unwrap();
        apply(&mut change, &decode(bytes)).map_err(|error| format!("{error:#}"))?;
        Ok(change.inventory().nodes.clone())
    }

    #[test]
    fn what_spreadsheets_save_gives_the_same_nodes() {
        let utf16: Vec<u8> = format!("\u{feff}{}", PLAIN.replace(',', "\t"))
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        let files: [&[u8]; 5] = [
            PLAIN.as_bytes(),
            &utf16,
            b"\xef\xbb\xbfName;MAC;Address;Group;Role;Image\r\nN1;02-00-00-00-00-01;10.0.0.1;Batch;Compute;\r\n\
              ;;;;;\r\nn2;0200.0000.0002;10.0.0.2;batch;compute;\r\n",
            b"Rack 3, left, top, new, 2026;;\rRole;Note;IP address;Host name;Group;MAC address\r\
              compute;\"Gr\xfcn; a, b\";10.0.0.1;n1;batch;020000000001\rcompute;;10.0.0.2;n2;batch;2:0:0:0:0:2",
            b"# spare: n9\n\"n1\", \"02:00:00:00:00:01\", 10.0.0.1 ,batch,compute\n\nn2,02:00:00:00:00:02,10.0.0.2,batch,compute",
        ];
        for file in files {
            assert_eq!(read(&[], file), Ok(vec![node(1), node(2)]), "{}", String::from_utf8_lossy(file));
        }
    }

    #[test]
    fn a_mistake_is_refused_with_its_line() {
        let cases = [
            (
                "n3,02-00-00-00-00-01,10.0.0.3,batch,disk",
                "the MAC address 02:00:00:00:00:01 is on line 1 already",
            ),
            ("n3,02:00:00:00:00:03,10.0.0.2,batch,disk", "the address 10.0.0.2 is on line 2 already"),
            ("N1,02:00:00:00:00:03,10.0.0.3,batch,disk", "the name n1 is on line 1 already"),
            ("n3,02:00:00:00:00:03,10.0.0.9,batch,disk", "n9 has the address 10.0.0.9 already"),
            ("n3,02:00:00:00:00:03,10.0.0.3,batch", "the role is missing"),
            (
                "\"n3\ndhcp-script=x\",02:00:00:00:00:03,10.0.0.3,batch,disk",
                "\"n3\\ndhcp-script=x\" is not a name",
            ),
            ("n3,02:00:00:00:00:03,10.0.0.3,batch,disk,none-1", "there is no image"),
        ];
        for (row, expected) in cases {
            let error = read(&[node(9)], format!("{PLAIN}\r\n{row}\r\n").as_bytes()).unwrap_err();
            assert!(error.starts_with(&format!("line 4: {expected}")), "{error}");
        }
    }

    #[test]
    fn a_second_import_changes_nodes_and_keeps_their_other_settings() {
        let bmc = Some("bmc1".parse().unwrap());
        let old = [
            Node { address: node(2).address, bmc: bmc.clone(), ..node(1) },
            Node { address: node(1).address, ..node(2) },
        ];
        assert_eq!(read(&old, PLAIN.as_bytes()), Ok(vec![Node { bmc, ..node(1) }, node(2)]));
    }
}
