//! The results as text: a line for each measured row, and the generated part of `performance.md`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::counters::Cost;
use super::results::{Figure, Results};
use super::rows::{ROWS, Row, Unit};
use super::source_tree::SourceTree;
use super::system::Kind;
use super::{chart, commands, listing, load};

const PAGE: &str = "performance.md";
const CHART: &str = "pictures/peers.svg";
const BEGIN: &str = "<!-- peers: begin -->\n";
const END: &str = "<!-- peers: end -->";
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

/// The Markdown table of all measured rows.
pub fn comparison(results: &Results) -> String {
    let measured =
        ROWS.iter().filter(|row| Kind::ALL.iter().any(|&kind| results.figure(kind, row).is_some()));
    let lines = measured.map(|row| {
        let values = Kind::ALL.map(|kind| cell(results.figure(kind, row).map(|figure| figure.value)));
        let (label, unit, ratio) = (row.label, row.unit.symbol(), cell(results.ratio(row)));
        let ratio = if is_lost(results, row) { format!("**{ratio}**") } else { ratio };
        let lead = cell(results.lead_of_local_disk(row));
        format!("| {label}, {unit} | {} | {ratio} | {lead} |\n", values.join(" | "))
    });
    let names = Kind::ALL.map(Kind::name).join(" | ");
    let head = format!("| workload | {names} | ratio | lead of the disk |\n|---|--:|--:|--:|--:|--:|--:|\n");
    head + &lines.collect::<String>()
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
    page_with(docs, "").map(drop)
}

/// Rewrites the chart, and the part of the page between the markers.
pub fn write(results: &Results, docs: &Path) -> Result<()> {
    for (name, content) in [(CHART, chart::svg(results)), (PAGE, page_with(docs, &section(results))?)] {
        let path = docs.join(name);
        fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))?;
        println!("wrote {}", path.display());
    }
    Ok(())
}

fn page_with(docs: &Path, section: &str) -> Result<String> {
    let path = docs.join(PAGE);
    let page = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    replace_between_markers(&page, section).with_context(|| format!("cannot rewrite {}", path.display()))
}

fn replace_between_markers(page: &str, section: &str) -> Result<String> {
    let (before, rest) =
        page.split_once(BEGIN).with_context(|| format!("the line {} is missing", BEGIN.trim()))?;
    let (_, after) =
        rest.split_once(END).with_context(|| format!("no line {END} follows {}", BEGIN.trim()))?;
    ensure!(!rest.contains(BEGIN), "the line {} appears twice", BEGIN.trim());
    Ok(format!("{before}{BEGIN}{section}{END}{after}"))
}

fn section(results: &Results) -> String {
    let versions: Vec<String> =
        results.systems.iter().map(|(kind, system)| format!("{} {}", kind.name(), system.version)).collect();
    let tree = SourceTree::new(results.scale.tree_files);
    format!(
        "Versions: {versions}. Machine: {machine}.\n\n\
         The ratio says how many times better Brickyard is than the better peer. Below 1, Brickyard loses, and the ratio is bold.\n\
         The last column says how many times better the local disk is, which has one copy and no network.\n\
         The tree has {files} files and {megabytes:.0} MB. `git` and `make` work on {sources} sources. \
         A \"user\" does not own the files; other rows run as root.\n\
         `ls -l` lists {listed} files. The load is {streams} streams. Latencies are medians. \
         Links carry 1 Gbit/s unless a row says unlimited.\n\n\
         {losses}\n\n\
         ![Brickyard's ratio to the better peer, by workload]({CHART})\n\n\
         {comparison}\n\
         Costs are per operation, per file for the tree, and per GB for streams. \
         RPCs are Brickyard's, to the namespace + to bricks.\n\
         The other columns count the whole machine, for {names}. CPU time is in ms, and in s for streams.\n\n\
         {costs}\n",
        versions = versions.join(", "),
        machine = results.machine,
        files = tree.files.len(),
        megabytes = tree.bytes() as f64 / 1e6,
        sources = commands::sources(results.scale).files.len(),
        losses = losses(results),
        listed = listing::FILES,
        streams = load::STREAMS,
        comparison = comparison(results),
        names = Kind::ALL.map(Kind::name).join(" / "),
        costs = costs(results),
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

    /// The table shows a row that Brickyard loses, marks what was not measured, and omits rows without any figure.
    #[test]
    fn a_lost_row_is_reported() {
        let figures = [(Brickyard, 500.0), (MooseFs, 2000.0), (Kind::Local, 4000.0)];
        let results = Results::example(&figures.map(|(kind, value)| (kind, "mkdir-1", value)));
        let table = comparison(&results);
        let rows: Vec<&str> = table.lines().skip(2).collect();
        assert_eq!(rows, ["| mkdir, 1/s | 500 | 2000 | - | 4000 | **0.25** | 8.00 |"]);
        assert_eq!(losses(&results), "Brickyard loses 1 of the 1 rows: mkdir.");
    }

    /// The text outside the markers stays, and the markers stay for the next run.
    #[test]
    fn only_the_marked_part_is_replaced() -> Result<()> {
        let page = |section: &str| format!("before\n{BEGIN}{section}{END}\nafter\n");
        assert_eq!(replace_between_markers(&page("old\n"), "new\n")?, page("new\n"));
        assert_eq!(replace_between_markers(&page(""), "new\n")?, page("new\n"));
        Ok(())
    }

    /// Missing, reversed and repeated markers are errors.
    #[test]
    fn wrong_markers_are_rejected() {
        for page in [&[][..], &[BEGIN], &[END], &[END, BEGIN], &[BEGIN, BEGIN, END]] {
            assert!(replace_between_markers(&page.concat(), "").is_err(), "{page:?}");
        }
    }

    /// The generated part stays under 8 KB when every cell has a wide number.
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
        let figure = Figure { value: wide, cost: Some(cost) };
        let mut results = Results::example(&[]);
        for kind in Kind::ALL {
            results.merge(kind, "10.0.100", ROWS.iter().map(|row| (row.id.to_owned(), figure)).collect());
        }
        assert!(section(&results).len() < 8000, "{}", section(&results).len());
        COST_ROWS.iter().try_for_each(|id| find(id).map(drop))
    }
}
