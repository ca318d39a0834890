//! The results as text: a line for each measured row, and the generated parts of `performance.md`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::hardware::Hardware;

use super::counters::Cost;
use super::results::{Figure, Results};
use super::rows::{ROWS, Row, SHUFFLE_ROWS, Unit};
use super::source_tree::SourceTree;
use super::system::Kind;
use super::{chart, commands, listing, load, shuffle};
use crate::floor;

const PAGE: &str = "performance.md";
const CHART: &str = "pictures/peers.svg";
/// The names in the markers around the generated parts of the page.
const PEERS_PART: &str = "peers";
const SHUFFLE_PART: &str = "shuffle";
/// The cell for a figure that was not measured.
const MISSING: &str = "-";
/// The rows whose costs the page shows. The results file has the costs of all rows.
const COST_ROWS: [&str; 12] = [
    "tree-unpack",
    "tree-read",
    "tree-remove",
    "import-warm",
    "git-warm",
    "list-idle",
    "create-1",
    "stat-1",
    "randread-1",
    "randwrite-1",
    "unlimited-1-write",
    "unlimited-1-read",
];

/// The line that the benchmark prints when it has measured a row.
pub fn progress_line(row: &Row, figure: &Figure) -> String {
    let line = format!("  {:<28} {:>7} {:<4}", row.label, number(figure.value), row.unit.symbol());
    let Some(cost) = figure.cost else { return line };
    let (per, cpu_unit) = if row.unit == Unit::MegabytesPerS { ("GB", "s") } else { ("op", "ms") };
    let rpcs = cost.namespace_rpcs.zip(cost.brick_rpcs);
    let rpcs = rpcs.map(|(namespace, brick)| {
        format!(", RPCs {} namespace + {} brick", number(namespace), number(brick))
    });
    format!(
        "{line}  per {per}: {} {cpu_unit} CPU, {} switches, {} flushes{}",
        number(cpu(row, &cost)),
        number(cost.context_switches),
        cell(cost.flushes),
        rpcs.unwrap_or_default()
    )
}

/// The Markdown table of those rows that were measured.
pub fn comparison(results: &Results, rows: impl Iterator<Item = &'static Row>) -> String {
    let lines = rows.filter(|row| results.has(row)).map(|row| {
        let values =
            Kind::ALL.map(|kind| results.figure(kind, row).map_or_else(|| MISSING.to_owned(), with_spread));
        let (label, unit, ratio) = (row.label, row.unit.symbol(), cell(results.ratio(row)));
        let ratio = if is_lost(results, row) { format!("**{ratio}**") } else { ratio };
        let lead = cell(results.lead_of_local_disk(row));
        format!("| {label}, {unit} | {} | {ratio} | {lead} |\n", values.join(" | "))
    });
    let names = Kind::ALL.map(Kind::name).join(" | ");
    let head =
        format!("| workload | {names} | ratio | lead of the disk |\n|---|--:|--:|--:|--:|--:|--:|--:|\n");
    head + &lines.collect::<String>()
}

fn with_spread(figure: &Figure) -> String {
    let spread = figure.spread.map(|spread| format!(" ±{:.0}%", spread * 100.0));
    number(figure.value) + &spread.unwrap_or_default()
}

fn is_lost(results: &Results, row: &Row) -> bool {
    results.ratio(row).is_some_and(|ratio| ratio < 1.0)
}

/// The sentence that names each row in which a peer is better.
fn losses(results: &Results) -> String {
    let compared = ROWS.iter().filter(|row| results.ratio(row).is_some()).count();
    let lost: Vec<&str> = ROWS.iter().filter(|row| is_lost(results, row)).map(|row| row.label).collect();
    match lost.len() {
        0 => format!("Brickyard loses none of the {compared} rows."),
        count => format!("Brickyard loses {count} of the {compared} rows: {}.", lost.join("; ")),
    }
}

/// Fails unless the page in `docs` has the markers, so that a long run does not end with that error.
pub fn check_markers(docs: &Path) -> Result<()> {
    [PEERS_PART, SHUFFLE_PART].iter().try_for_each(|part| page_with(docs, part, "").map(drop))
}

/// Rewrites each part of the page that has figures. The main table and its chart take no figures from model hardware.
pub fn write(results: &Results, hardware: Hardware, docs: &Path) -> Result<()> {
    let has_peers = !hardware.has_models() && ROWS.iter().any(|row| results.has(row));
    let has_shuffle = SHUFFLE_ROWS.iter().any(|row| results.has(row));
    ensure!(has_peers || has_shuffle, "the results have no figures for {PAGE}");
    if has_peers {
        write_file(&docs.join(CHART), &chart::svg(results))?;
        write_file(&docs.join(PAGE), &page_with(docs, PEERS_PART, &section(results))?)?;
    }
    if has_shuffle {
        write_file(&docs.join(PAGE), &page_with(docs, SHUFFLE_PART, &shuffle_section(results))?)?;
    }
    Ok(())
}

fn write_file(path: &Path, content: &str) -> Result<()> {
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))?;
    println!("wrote {}", path.display());
    Ok(())
}

fn page_with(docs: &Path, part: &str, section: &str) -> Result<String> {
    let path = docs.join(PAGE);
    let page = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    replace_between_markers(&page, part, section)
        .with_context(|| format!("cannot rewrite {}", path.display()))
}

fn replace_between_markers(page: &str, part: &str, section: &str) -> Result<String> {
    let begin = format!("<!-- {part}: begin -->\n");
    let end = format!("<!-- {part}: end -->");
    let (before, rest) =
        page.split_once(&begin).with_context(|| format!("the line {} is missing", begin.trim()))?;
    let (_, after) =
        rest.split_once(&end).with_context(|| format!("no line {end} follows {}", begin.trim()))?;
    ensure!(!rest.contains(&begin), "the line {} appears twice", begin.trim());
    Ok(format!("{before}{begin}{section}{end}{after}"))
}

/// The sentences that name the software and the hardware.
fn setting(results: &Results) -> String {
    let versions: Vec<String> =
        results.systems.iter().map(|(kind, system)| format!("{} {}", kind.name(), system.version)).collect();
    format!("Versions: {}. Machine: {}.", versions.join(", "), results.machine)
}

fn shuffle_section(results: &Results) -> String {
    format!(
        "{setting}\n\n\
         One client reads {files} files of {kilobytes} KB with {workers} threads. A directory has {per_dir} files. \
         A pass stops after {limit} s.\n\n\
         {comparison}\n",
        setting = setting(results),
        files = results.scale.shuffle_files,
        kilobytes = shuffle::FILE_BYTES / 1000,
        workers = shuffle::WORKERS,
        per_dir = shuffle::FILES_PER_DIR,
        limit = shuffle::PASS_LIMIT.as_secs(),
        comparison = comparison(results, SHUFFLE_ROWS.iter()),
    )
}

fn section(results: &Results) -> String {
    let tree = SourceTree::new(results.scale.tree_files);
    format!(
        "{setting}\n\n\
         The ratio says how many times better Brickyard is than the best peer. Below 1, Brickyard loses, and the ratio is bold.\n\
         The last column says how many times better the local disk is, which has one copy and no network.\n\
         The tree has {files} files and {megabytes:.0} MB. `git` and `make` work on {sources} sources. \
         A \"user\" does not own the files; other rows run as root.\n\
         A listing has {listed} files. The load is {streams} streams, and none is on the \"quiet\" mount. Latencies are medians. \
         Links carry 1 Gbit/s unless a row says unlimited.\n\n\
         {losses}\n\n\
         ![Brickyard's ratio to the best peer, by workload]({CHART})\n\n\
         {comparison}\n\
         Costs are per operation, per file for the tree, and per GB for streams. \
         RPCs are Brickyard's, to the namespace + to bricks.\n\
         The other columns count the whole machine, for {names}. CPU time is in ms, and in s for streams.\n\n\
         {costs}\n\
         The floors are those of a minimal filesystem on this host, with two copies and no namespace.\n\n\
         {floors}\n",
        setting = setting(results),
        files = tree.files.len(),
        megabytes = tree.bytes() as f64 / 1e6,
        sources = commands::sources(results.scale).files.len(),
        losses = losses(results),
        listed = listing::FILES,
        streams = load::STREAMS,
        comparison = comparison(results, ROWS.iter()),
        names = Kind::ALL.map(Kind::name).join(" / "),
        costs = costs(results),
        floors = floor::table(&results.floors),
    )
}

fn costs(results: &Results) -> String {
    let lines = ROWS.iter().filter(|row| COST_ROWS.contains(&row.id)).filter_map(|row| {
        let costs = Kind::ALL.map(|kind| results.figure(kind, row).and_then(|figure| figure.cost));
        let ours = costs[0]?;
        let column = |of: &dyn Fn(Cost) -> Option<f64>| costs.map(|cost| cell(cost.and_then(of))).join(" / ");
        Some(format!(
            "| {} | {} + {} | {} | {} | {} |\n",
            row.label,
            cell(ours.namespace_rpcs),
            cell(ours.brick_rpcs),
            column(&|cost| cost.flushes),
            column(&|cost| Some(cost.context_switches)),
            column(&|cost| Some(cpu(row, &cost))),
        ))
    });
    format!(
        "| workload | RPCs | disk flushes | context switches | CPU |\n|---|---|---|---|---|\n{}",
        lines.collect::<String>()
    )
}

/// CPU time in seconds per GB, or in milliseconds per operation.
fn cpu(row: &Row, cost: &Cost) -> f64 {
    if row.unit == Unit::MegabytesPerS { cost.cpu_s } else { cost.cpu_s * 1e3 }
}

fn cell(value: Option<f64>) -> String {
    value.map_or_else(|| MISSING.to_owned(), number)
}

/// A number with two decimals below 10, one below 100, and none above.
pub fn number(value: f64) -> String {
    match value {
        ..0.005 => "0".to_owned(),
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Brickyard, MooseFs};
    use super::*;
    use crate::peers::rows::find;

    const BEGIN: &str = "<!-- peers: begin -->\n";
    const END: &str = "<!-- peers: end -->";

    /// The table shows a row that Brickyard loses, marks what was not measured, and omits rows without any figure.
    #[test]
    fn a_lost_row_is_reported() {
        let figures = [(Brickyard, 500.0), (MooseFs, 2000.0), (Kind::Local, 4000.0)];
        let results = Results::example(&figures.map(|(kind, value)| (kind, "mkdir-1", value)));
        let table = comparison(&results, ROWS.iter());
        let rows: Vec<&str> = table.lines().skip(2).collect();
        assert_eq!(rows, ["| mkdir, 1/s | 500 | 2000 | - | - | 4000 | **0.25** | 8.00 |"]);
        assert_eq!(losses(&results), "Brickyard loses 1 of the 1 rows: mkdir.");
    }

    /// The text outside the markers stays, and the markers stay for the next run.
    #[test]
    fn only_the_marked_part_is_replaced() -> Result<()> {
        let page = |section: &str| format!("before\n{BEGIN}{section}{END}\nafter\n");
        assert_eq!(replace_between_markers(&page("old\n"), PEERS_PART, "new\n")?, page("new\n"));
        assert_eq!(replace_between_markers(&page(""), PEERS_PART, "new\n")?, page("new\n"));
        Ok(())
    }

    /// Figures from model hardware change only the table of the shuffled pass.
    #[test]
    fn model_hardware_leaves_the_main_table() -> Result<()> {
        let docs = tempfile::tempdir()?;
        let main = format!("{BEGIN}old\n{END}\n");
        fs::write(docs.path().join(PAGE), format!("{main}<!-- shuffle: begin -->\n<!-- shuffle: end -->\n"))?;
        let hardware = Hardware { hard_disks: true, ..Hardware::default() };
        let mkdir = (Brickyard, "mkdir-1", 1.0);
        assert!(write(&Results::example(&[mkdir]), hardware, docs.path()).is_err());
        write(&Results::example(&[mkdir, (Brickyard, "shuffle-cold", 300.0)]), hardware, docs.path())?;
        let page = fs::read_to_string(docs.path().join(PAGE))?;
        assert!(page.starts_with(&main) && !page.contains("mkdir"), "{page}");
        assert!(page.contains("| shuffled pass, cold, 1/s | 300 |"), "{page}");
        Ok(())
    }

    /// Missing, reversed and repeated markers are errors.
    #[test]
    fn wrong_markers_are_rejected() {
        for page in [&[][..], &[BEGIN], &[END], &[END, BEGIN], &[BEGIN, BEGIN, END]] {
            assert!(replace_between_markers(&page.concat(), PEERS_PART, "").is_err(), "{page:?}");
        }
    }

    /// The generated part stays under 12 KB when every cell has a wide number.
    #[test]
    fn a_complete_section_is_small() -> Result<()> {
        let wide = 12_345.0;
        let rpcs = Some(wide);
        let cost = Cost {
            namespace_rpcs: rpcs,
            brick_rpcs: rpcs,
            flushes: rpcs,
            context_switches: wide,
            cpu_s: 1.0,
        };
        let figure = Figure { value: wide, spread: Some(0.5), cost: Some(cost) };
        let mut results = Results::example(&[]);
        for kind in Kind::ALL {
            results.merge(kind, "10.0.100", ROWS.iter().map(|row| (row.id.to_owned(), figure)).collect());
        }
        assert!(section(&results).len() < 12_000, "{}", section(&results).len());
        COST_ROWS.iter().try_for_each(|id| find(id).map(drop))
    }
}
