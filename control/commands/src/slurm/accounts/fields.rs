//! The fields of `sacctmgr`, which are also the keys of its changes, and the table that shows them.

use std::collections::BTreeMap;
use std::io::Write;

use super::words::abbreviates;
use crate::Failure;
use crate::slurm::listing::Arguments;
use crate::slurm::listing::printer::{Column, Printer};
use crate::slurm::listing::table::{Cell, width};

/// The values of a row by the titles of their fields. The other fields are empty.
pub(super) type Row = BTreeMap<&'static str, String>;

#[derive(Clone, Copy)]
struct Field {
    title: &'static str,
    width: usize,
    /// Its other names, between blanks.
    aliases: &'static str,
}

const fn field(title: &'static str, width: usize, aliases: &'static str) -> Field {
    Field { title, width, aliases }
}

/// An abbreviation means the first field that it fits.
const FIELDS: &[Field] = &[
    field("Cluster", 10, "Clusters"),
    field("Account", 10, "Accounts Acct"),
    field("User", 10, "Users"),
    field("Partition", 10, ""),
    field("QOS", 20, "QOSLevel"),
    field("Share", 9, "Shares Fairshare"),
    field("RawShares", 10, ""),
    field("Name", 10, ""),
    field("Admin", 9, "AdminLevel"),
    field("Def Acct", 10, "DefaultAccount DefAcct"),
    field("Def QOS", 9, "DefaultQOS DefQOS"),
    field("Descr", 20, "Description"),
    field("Org", 20, "Organization"),
    field("ParentName", 10, ""),
    field("ControlHost", 15, ""),
    field("ControlPort", 12, ""),
    field("RPC", 5, ""),
    field("Priority", 10, ""),
    field("Preempt", 10, ""),
    field("PreemptMode", 11, ""),
    field("PreemptExemptTime", 19, ""),
    field("GraceTime", 10, ""),
    field("Flags", 20, ""),
    field("UsageFactor", 11, ""),
    field("UsageThres", 10, "UsageThreshold"),
    field("GrpTRES", 13, ""),
    field("GrpTRESMins", 13, ""),
    field("GrpTRESRunMins", 13, ""),
    field("GrpCPUs", 8, ""),
    field("GrpCPUMins", 11, ""),
    field("GrpJobs", 7, ""),
    field("GrpMem", 7, "GrpMemory"),
    field("GrpNodes", 8, ""),
    field("GrpSubmit", 9, "GrpSubmitJobs"),
    field("GrpWall", 11, ""),
    field("MaxTRES", 13, "MaxTRESPerJob"),
    field("MaxTRESPerNode", 14, ""),
    field("MaxTRESMins", 13, "MaxTRESMinsPerJob"),
    field("MaxTRESPU", 13, "MaxTRESPerUser"),
    field("MaxTRESPA", 13, "MaxTRESPerAccount MaxTRESPerAcct"),
    field("MaxCPUs", 8, "MaxCPUsPerJob"),
    field("MaxCPUsPU", 9, "MaxCPUsPerUser"),
    field("MaxCPUMins", 11, "MaxCPUMinsPerJob"),
    field("MaxJobs", 7, ""),
    field("MaxJobsPU", 9, "MaxJobsPerUser"),
    field("MaxJobsPA", 9, "MaxJobsPerAccount MaxJobsPerAcct"),
    field("MaxNodes", 8, "MaxNodesPerJob"),
    field("MaxNodesPU", 10, "MaxNodesPerUser"),
    field("MaxSubmit", 9, "MaxSubmitJobs"),
    field("MaxSubmitPU", 11, "MaxSubmitJobsPerUser MaxSubmitJobsPU"),
    field("MaxSubmitPA", 11, "MaxSubmitJobsPerAccount MaxSubmitJobsPerAcct MaxSubmitJobsPA"),
    field("MaxWall", 11, "MaxWallDurationPerJob"),
    field("MinTRES", 13, "MinTRESPerJob"),
];

fn find(name: &str) -> Option<&'static Field> {
    FIELDS.iter().find(|field| abbreviates(name, field.title) || abbreviates(name, field.aliases))
}

/// The title of the field that a name or its beginning means. Empty if there is none.
pub(crate) fn title(name: &str) -> &'static str {
    find(name).map_or("", |field| field.title)
}

/// Reads `NAME[%[-]WIDTH]`.
fn column(entry: &str) -> Result<Column, Failure> {
    let (name, size) = entry.split_once('%').unwrap_or((entry, ""));
    let Field { title, width: default, .. } =
        *find(name).ok_or_else(|| Failure::new(format!("Unknown field '{name}'")))?;
    let given = width(size.strip_prefix('-').unwrap_or(size))?;
    Ok(Column { title, width: if given == 0 { default } else { given }, is_right: !size.starts_with('-') })
}

pub(super) fn print(
    asked: &Arguments,
    format: &[&str],
    rows: &[Row],
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let columns = format.iter().copied().map(column).collect::<Result<Vec<_>, _>>()?;
    let titles: Vec<&str> = columns.iter().map(|column| column.title).collect();
    let printer = Printer::new(asked, columns);
    if !asked.has("noheader") {
        printer.header(out)?;
    }
    for row in rows {
        printer
            .row(out, titles.iter().map(|title| Cell::typed(row.get(title).cloned().unwrap_or_default())))?;
    }
    Ok(())
}
