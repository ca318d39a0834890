//! The lines that `qacct` reads.

use std::collections::BTreeSet;
use std::path::Path;

use files::layout::Layout;
use files::{At, disk};
use plan::JobId;
use plan::accounting::Line;
use queue::accounting::{self, Wanted};
use queue::{ledger, recover};

use crate::Failure;

/// The lines that the journal has and no file has yet. Their jobs have left `qstat` already.
pub(super) fn unwritten(layout: &Layout) -> Result<Vec<String>, Failure> {
    let recovered = recover::view(layout)?;
    let unwritten = ledger::unwritten(layout, recovered.ledgers.iter().map(|(_, ledger)| ledger).collect())?;
    Ok(unwritten.into_iter().map(|ledger| ledger.line.clone()).collect())
}

/// Gives every line of one file to `take`, and then the `unwritten` ones that the file has not gained meanwhile. Returns
/// whether the file exists.
pub(super) fn each(
    path: &Path,
    unwritten: &[String],
    mut take: impl FnMut(&Line<'_>) -> Result<(), Failure>,
) -> Result<bool, Failure> {
    let file = disk::optional(accounting::open(path).at("read", path))?;
    let mut missing: BTreeSet<&str> = unwritten.iter().map(String::as_str).collect();
    for text in file.iter().flat_map(accounting::lines) {
        let text = text.at("read", path)?;
        // The master is still writing a line that lacks its end.
        if text.ends_with('\n') || !missing.iter().any(|line| line.starts_with(text.as_str())) {
            missing.remove(text.as_str());
            Line::parse(&text).iter().try_for_each(&mut take)?;
        }
    }
    let rest = unwritten.iter().filter(|line| missing.contains(line.as_str()));
    rest.filter_map(|text| Line::parse(text)).try_for_each(|line| take(&line))?;
    Ok(file.is_some())
}

/// Gives `take` the lines of all files that `wants` accepts, the oldest first. `job` is the job of all those lines, if they
/// have one. Returns whether there was any.
pub(super) fn search(
    layout: &Layout,
    job: Option<JobId>,
    wants: impl Fn(&Line<'_>) -> bool,
    mut take: impl FnMut(&Line<'_>) -> Result<(), Failure>,
) -> Result<bool, Failure> {
    let recovered = recover::view(layout)?;
    let recent = Vec::from_iter(recovered.ledgers.into_iter().map(|(_, ledger)| ledger.line));
    let wanted = Wanted { jobs: job.into_iter().collect(), ..Wanted::default() };
    let is_found = accounting::in_order(layout, &recent, &wanted, &wants, &mut take)?;
    // The numbers in the lines of another scheduler are not in the order of time.
    if is_found || job.is_none_or(|job| recovered.queue.jobs.contains_key(&job)) {
        return Ok(is_found);
    }
    accounting::in_order(layout, &recent, &Wanted { is_exhaustive: true, ..wanted }, wants, take)
}
