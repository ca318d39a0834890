//! Nodes in a CSV file as a spreadsheet saves it.
//!
//! The separator is a comma, a semicolon or a tab. A row of titles gives the order of the columns, and the rows above it
//! are skipped. Without such a row the columns are the first `UNTITLED` of `COLUMNS`.
//!
//! 1. No column is dropped silently: the import names those that it has not read (`every_setting_is_a_column`).
//! 2. Importing an export gives the same nodes, except that it allows no wipe (`an_export_is_imported_unchanged`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::{Change, Node};
use crate::values::{Label, Mac};

/// The columns. A new node needs the first [`REQUIRED`].
const COLUMNS: [&str; 10] =
    ["name", "mac", "address", "group", "role", "image", "disk", "domain", "bmc", "wipe"];
const REQUIRED: usize = 5;
/// The columns of a file without titles. Its further cells are ignored, so they may hold anything.
const UNTITLED: usize = 6;
/// The largest file, in bytes.
const FILE_MAX: u64 = 4 << 20;

/// The cells of a row, and the line that it begins on.
type Row = (usize, Vec<String>);

/// Decodes UTF-8, or UTF-16 with a byte order mark. Other bytes can only be in columns that are not used.
fn decode(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    text.replace("\r\n", "\n").replace('\r', "\n")
}

fn is_comment((_, cells): &Row) -> bool {
    cells[0].starts_with('#')
}

/// The rows that are not empty.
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
        if cells.iter().any(|cell| !cell.is_empty()) {
            rows.push((line + skipped, cells));
        }
    }
    Ok(rows)
}

/// The rows by the separator that gives the most rows with enough columns.
fn rows(text: &str) -> Result<Vec<Row>> {
    let readings = b",;\t".iter().map(|separator| split(text, *separator)).collect::<Result<Vec<_>>>()?;
    let cells = |rows: &Vec<Row>| {
        rows.iter().filter(|row| !is_comment(row)).map(|(_, cells)| cells.len().min(UNTITLED)).sum::<usize>()
    };
    Ok(readings.into_iter().max_by_key(cells).unwrap_or_default())
}

/// The column that a title means.
fn column_of(title: &str) -> Option<&'static str> {
    let title = title.to_ascii_lowercase().replace(|char: char| !char.is_alphanumeric(), "");
    match title.as_str() {
        "host" | "hostname" | "node" | "nodename" => Some("name"),
        "macaddress" => Some("mac"),
        "ip" | "ipaddress" | "ipv4" => Some("address"),
        "failuredomain" => Some("domain"),
        "bmcaddress" => Some("bmc"),
        title => COLUMNS.into_iter().find(|column| *column == title),
    }
}

/// The place of the row of titles. The surer kinds of such a row come first.
fn title_row(rows: &[Row]) -> Option<usize> {
    let columns = |(_, cells): &Row| cells.iter().filter_map(|cell| column_of(cell)).collect::<BTreeSet<_>>();
    let has =
        |row: &Row, wanted: &[&'static str]| columns(row).is_superset(&wanted.iter().copied().collect());
    // A sheet with numbered rows has `#` as its first title.
    let is_text = |row: &Row| !is_comment(row) || row.1[0] == "#";
    // In a file without titles, a node can be called `node` and have the role `disk`.
    let is_untitled = |(_, cells): &Row| matches!(&cells[..], [_, mac, address, ..] if mac.parse::<Mac>().is_ok() && address.parse::<IpAddr>().is_ok());
    let first = |is_it: &dyn Fn(&Row) -> bool| rows.iter().position(is_it);
    first(&|row| is_text(row) && has(row, &["name", "mac"]))
        .or_else(|| first(&|row| has(row, &COLUMNS[..REQUIRED])))
        .or_else(|| {
            first(&|row| is_text(row) && has(row, &["name"]) && columns(row).len() > 1)
                .filter(|_| !rows.iter().any(is_untitled))
        })
}

/// Where the values are.
struct Layout<'a> {
    places: BTreeMap<&'static str, usize>,
    titles: &'a [String],
    /// The rows that describe nodes.
    rows: Vec<&'a Row>,
}

impl Layout<'_> {
    fn of(rows: &[Row]) -> Result<Layout<'_>> {
        let at = title_row(rows);
        let below = rows[at.map_or(0, |at| at + 1)..].iter().filter(|row| !is_comment(row)).collect();
        let Some((line, titles)) = at.map(|at| &rows[at]) else {
            let has_mac = |(_, cells): &Row| cells.get(1).is_some_and(|cell| cell.parse::<Mac>().is_ok());
            let titles = rows.first().filter(|(_, cells)| column_of(&cells[0]) == Some("name"));
            if let Some((line, _)) = titles.filter(|_| !rows.iter().any(has_mac)) {
                bail!("line {line}: no title means a setting; the columns are {}", COLUMNS.join(", "));
            }
            let places = COLUMNS.into_iter().zip(0..UNTITLED).collect();
            return Ok(Layout { places, titles: &[], rows: below });
        };
        let mut places = BTreeMap::new();
        for (place, column) in
            titles.iter().enumerate().filter_map(|(place, title)| Some((place, column_of(title)?)))
        {
            ensure!(places.insert(column, place).is_none(), "line {line}: two columns mean {column}");
        }
        Ok(Layout { places, titles, rows: below })
    }

    /// The columns that have values and are not read, by their titles or else their numbers.
    fn ignored(&self) -> Vec<String> {
        let filled = self
            .rows
            .iter()
            .flat_map(|(_, cells)| cells.iter().enumerate().filter(|(_, cell)| !cell.is_empty()));
        let mut places: BTreeSet<usize> = filled.map(|(place, _)| place).collect();
        self.places.values().for_each(|place| _ = places.remove(place));
        let title = |place: usize| self.titles.get(place).filter(|title| !title.is_empty()).cloned();
        let names =
            places.into_iter().map(|place| title(place).unwrap_or_else(|| format!("number {}", place + 1)));
        names.filter(|title| title != "#").collect()
    }
}

/// The cells of one node.
struct Cells<'a> {
    places: &'a BTreeMap<&'static str, usize>,
    cells: &'a [String],
}

impl Cells<'_> {
    fn text(&self, column: &str) -> Option<&str> {
        self.cells.get(*self.places.get(column)?).map(String::as_str).filter(|cell| !cell.is_empty())
    }

    /// `old` counts only if the file lacks the whole column.
    fn required<T>(&self, column: &str, old: Option<T>, parse: fn(&str) -> Result<T>) -> Result<T> {
        let old = old.filter(|_| !self.places.contains_key(column));
        self.text(column).map(parse).or(old.map(Ok)).unwrap_or_else(|| {
            Err(anyhow!("the {column} is missing (a new node needs {})", COLUMNS[..REQUIRED].join(", ")))
        })
    }

    /// An empty cell keeps the old value, and `none` removes it.
    fn optional<T: FromStr<Err = anyhow::Error>>(&self, column: &str, old: Option<T>) -> Result<Option<T>> {
        match self.text(column) {
            None => Ok(old),
            Some(text) if text.eq_ignore_ascii_case("none") => Ok(None),
            Some(text) => text.parse::<T>().map(Some).with_context(|| format!("the column {column}")),
        }
    }

    fn wipe(&self) -> Result<Option<bool>> {
        match self.text("wipe").map(str::to_ascii_lowercase).as_deref() {
            None => Ok(None),
            Some("yes" | "true") => Ok(Some(true)),
            Some("no" | "false" | "none") => Ok(Some(false)),
            Some(other) => bail!("the column wipe takes yes or no, and not {other:?}"),
        }
    }
}

/// Whether a cell holds a disk's size, as in an inventory of hardware. It would pass for a serial number.
fn is_size(text: &str) -> bool {
    let unit = text.trim_start_matches(|char: char| char.is_ascii_digit() || "., x".contains(char));
    let word = unit.split(' ').next().unwrap_or_default().to_ascii_lowercase();
    unit.len() < text.len() && ["g", "gb", "gib", "t", "tb", "tib"].contains(&word.as_str())
}

fn address(text: &str) -> Result<IpAddr> {
    text.parse().map_err(|_| anyhow!("{text:?} is not an IP address"))
}

/// The node of a row. One that exists keeps the settings for which the file has no value.
fn node_of(change: &Change<'_>, cells: &Cells<'_>) -> Result<Node> {
    let name: Label = cells.required("name", None, str::parse)?;
    let old = change.inventory().find(&name);
    let new = Node::new(
        name,
        cells.required("mac", old.map(|old| old.mac.clone()), str::parse)?,
        cells.required("address", old.map(|old| old.address), address)?,
        cells.required("group", old.map(|old| old.group.clone()), str::parse)?,
        cells.required("role", old.map(|old| old.role), str::parse)?,
    );
    if let Some(size) = cells.text("disk").filter(|text| is_size(text)) {
        bail!(
            "{size:?} is a size, but the column disk names the disk to install on; give that column another title"
        );
    }
    let old = old.unwrap_or(&new).clone();
    let disk = cells.optional("disk", old.disk.clone())?;
    Ok(Node {
        // The permission to wipe was given for the old machine and the old disk.
        wipe: cells.wipe()?.unwrap_or(old.wipe && old.mac == new.mac && old.disk == disk),
        image: cells.optional("image", old.image)?,
        domain: cells.optional("domain", old.domain)?,
        bmc: cells.optional("bmc", old.bmc)?,
        disk,
        ..new
    })
}

/// What an import has read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// The number of nodes in the file.
    pub nodes: usize,
    /// The columns that have values and mean no setting.
    pub ignored: Vec<String>,
    /// The nodes on which the file allows a wipe.
    pub wiped: Vec<String>,
}

fn apply(change: &mut Change<'_>, text: &str) -> Result<Imported> {
    let rows = rows(text)?;
    let layout = Layout::of(&rows)?;
    ensure!(!layout.rows.is_empty(), "it has no nodes");
    let (mut nodes, mut lines, mut wiped) = (Vec::new(), BTreeMap::new(), Vec::new());
    for (line, cells) in layout.rows.iter().copied() {
        let cells = Cells { places: &layout.places, cells };
        let node = node_of(change, &cells).with_context(|| format!("line {line}"))?;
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
        wiped.extend((cells.wipe()? == Some(true)).then(|| node.name.to_string()));
        nodes.push((format!("line {line}"), node));
    }
    change.put_all(nodes)?;
    Ok(Imported { nodes: layout.rows.len(), ignored: layout.ignored(), wiped })
}

/// Puts the nodes of a file into a change.
///
/// # Errors
/// The first mistake, with its line. The change must be dropped then.
pub fn import(change: &mut Change<'_>, path: &Path) -> Result<Imported> {
    let mut attempt = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= FILE_MAX, "it is larger than 4 MiB");
        ensure!(!bytes.starts_with(b"PK\x03\x04"), "it is a workbook; save it as CSV");
        apply(change, &decode(&bytes))
    };
    attempt().with_context(|| path.display().to_string())
}

/// The text of a file with all settings of some nodes. It lacks the column `wipe`, because that permission is for one
/// installation and an old file would renew it. No value can hold a separator or a quote.
#[must_use]
pub fn export(nodes: &[Node]) -> String {
    let row = |Node { name, mac, address, group, role, image, disk, domain, bmc, wipe: _ }: &Node| {
        let optional = [image.as_deref(), disk.as_deref(), domain.as_deref(), bmc.as_deref()];
        format!(
            "{name},{mac},{address},{group},{role},{}\n",
            optional.map(Option::unwrap_or_default).join(",")
        )
    };
    nodes.iter().map(row).fold(COLUMNS[..COLUMNS.len() - 1].join(",") + "\n", |text, row| text + &row)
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
    fn a_row_of_titles_may_begin_with_a_number_sign() {
        let numbered = "#,Hostname,MAC,IP,Group,Role\n1,n1,2:0:0:0:0:1,10.0.0.1,batch,compute\n# spare\n\
                        2,n2,2:0:0:0:0:2,10.0.0.2,batch,compute\n";
        let comments = ["# name, mac, address, group, role\n", "# host, mac\n", "#,host,group\n"];
        for file in
            comments.map(|comment| format!("{comment}{PLAIN}")).into_iter().chain([numbered.to_owned()])
        {
            assert_eq!(read(&[], file.as_bytes()), Ok(vec![node(1), node(2)]), "{file}");
        }
    }

    fn with_settings() -> Node {
        Node {
            disk: "sdb".parse().ok(),
            domain: "rack1".parse().ok(),
            bmc: "10.1.0.1".parse().ok(),
            ..node(1)
        }
    }

    #[test]
    fn every_setting_is_a_column() {
        let file = "Name,MAC,Address,Group,Role,Domain,Disk,BMC,Wipe,Owner,Empty\n\
                    n1,2:0:0:0:0:1,10.0.0.1,batch,compute,Rack1,/dev/sdb,10.1.0.1,Yes,ann,,x\n";
        let (_dir, site) = site();
        let mut change = Change::begin(&site).unwrap();
        let (ignored, wiped) = (vec!["Owner".to_owned(), "number 12".to_owned()], vec!["n1".to_owned()]);
        assert_eq!(apply(&mut change, file).unwrap(), Imported { nodes: 1, ignored, wiped });
        assert_eq!(change.inventory().nodes, [Node { wipe: true, ..with_settings() }]);
        for size in ["500 GB", "2x1TB", "960G", "1.92 TB SSD"] {
            let error = read(&[], file.replace("/dev/sdb", size).as_bytes()).unwrap_err();
            assert!(error.contains("is a size"), "{error}");
        }
    }

    #[test]
    fn a_sheet_may_have_only_some_settings_of_existing_nodes() {
        let old = [Node { wipe: true, ..with_settings() }];
        let changed = Node { disk: "sdc".parse().ok(), domain: None, ..with_settings() };
        assert_eq!(read(&old, b"Node;Disk;Domain;BMC\nn1;sdc;none;\n"), Ok(vec![changed]));
        assert!(read(&old, b"Node;Disk\nn2;sdc\n").unwrap_err().starts_with("line 2: the mac is missing"));
        assert!(read(&old, b"Node;Dsik\nn1;sdc\n").unwrap_err().starts_with("line 1: no title means"));
    }

    #[test]
    fn an_export_is_imported_unchanged() {
        let text = export(&[Node { wipe: true, ..with_settings() }, node(2)]);
        assert_eq!(read(&[], text.as_bytes()), Ok(vec![with_settings(), node(2)]));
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
