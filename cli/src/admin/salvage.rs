//! `brickyard salvage`: extracts files from a brick directory without a running cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use store::salvage::{Partial, Report, salvage};

use crate::dirs;
use crate::term::progress::ProgressLine;
use crate::term::show::counted;

/// Options of `brickyard salvage`.
#[derive(Debug, Clone, Args)]
pub struct SalvageOptions {
    /// Brick directory to read; it is not changed
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Output directory, empty before the first brick; salvage several bricks into it one after another, in any order
    #[arg(long, value_name = "DIR2")]
    pub out: PathBuf,
    /// Chunk size of the files, in MiB
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub chunk_mib: u32,
}

/// The most files that are listed only because they have chunks on other bricks. The rest are counted.
const NAMED: usize = 1000;

/// Exit code 0: everything on this brick was salvaged; 1: some data is lost or undecoded, or its newest version is unknown.
///
/// # Errors
/// The salvage could not run.
pub fn run(options: &SalvageOptions) -> Result<ExitCode> {
    dirs::ensure_directory(&options.dir)?;
    dirs::ensure_directory(&options.out).context("--out")?;
    let line = ProgressLine::new("salvaging");
    let report = salvage(&options.dir, &options.out, options.chunk_mib << 20, &mut |progress| {
        line.show_text(|| format!("{} chunks, {} MiB", progress.chunks, progress.bytes >> 20));
    })
    .with_context(|| format!("salvaging {}", options.dir.display()))?;
    drop(line);
    print!("{}", text(&report));
    let is_incomplete = |partial: &Partial| is_wrong(partial) || partial.undecoded_bytes > 0;
    Ok(if report.notes.is_empty() && !report.partial.values().any(is_incomplete) {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}

/// Whether a file has a problem other than data on other bricks.
fn is_wrong(partial: &Partial) -> bool {
    Partial { absent_chunks: 0, undecoded_bytes: 0, ..partial.clone() } != Partial::default()
}

fn text(report: &Report) -> String {
    let mut out = String::new();
    for note in &report.notes {
        out += &format!("note: {note}\n");
    }
    let mut more = 0;
    for (n, (path, partial)) in report.partial.iter().enumerate() {
        if n >= NAMED && !is_wrong(partial) {
            more += 1;
            continue;
        }
        out += &format!("{}:", path.display());
        if partial.absent_chunks > 0 {
            out += &format!(
                " {} not on this brick (on others, or holes)",
                counted(partial.absent_chunks, "chunk", "chunks")
            );
        }
        if partial.undecoded_bytes > 0 {
            out += &format!(
                " erasure-coded, and {} cannot be decoded from the bricks so far",
                counted(partial.undecoded_bytes, "byte", "bytes")
            );
        }
        if let Some(first) = partial.bad_blocks.first() {
            out += &format!(
                " {} of 4 KiB lost, the first at byte {first}",
                counted(partial.bad_blocks.len(), "block", "blocks")
            );
        }
        if !partial.kept.is_empty() {
            let kept: Vec<String> = partial.kept.iter().map(|path| path.display().to_string()).collect();
            out += &format!(" the newest version is unknown, see also {}", kept.join(", "));
        }
        if !partial.removed_on.is_empty() {
            let bricks: Vec<&str> = partial.removed_on.iter().map(String::as_str).collect();
            out += &format!(
                " {} had a part of it and has deleted that, so the file may have been removed",
                bricks.join(", ")
            );
        }
        if partial.older {
            out += " may be older than what was acknowledged (a part of a brick's journal or index is lost)";
        }
        out.push('\n');
    }
    if more > 0 {
        out += &format!("... and {more} more with chunks that are not on this brick\n");
    }
    if report.bricks > 1 {
        out += "files that were deleted while one of the bricks was down may have reappeared: not all of them can be detected\n";
    }
    out += &format!(
        "{}, {} of them whole; {}, {} bytes, found by {}; {} lost\n",
        counted(report.files, "file", "files"),
        report.whole,
        counted(report.done.chunks, "chunk", "chunks"),
        report.done.bytes,
        if report.by_index { "the index" } else { "the table of owners" },
        counted(report.bad_blocks(), "block", "blocks"),
    );
    out
}
