//! The fields of `sacctmgr`, `sshare` and `sreport`, and the table that shows them. The first are also the keys of changes.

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
pub(super) struct Field {
    title: &'static str,
    width: usize,
    /// Its other names, between blanks.
    aliases: &'static str,
}

const fn field(title: &'static str, width: usize, aliases: &'static str) -> Field {
    Field { title, width, aliases }
}

/// An abbreviation means the first field that it fits.
pub(super) const OF_SACCTMGR: &[Field] = &[
    field("Cluster", 10, "Clusters"),
    field("Account", 10, "Accounts Acct"),
    field("User", 10, "Users"),
    field("Partition", 10, ""),
    field("QOS", 20, "QOSLevel"),
    field("Share", 9, "Shares Fairshare"),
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

pub(super) const OF_SSHARE: &[Field] = &[
    field("Cluster", 10, ""),
    field("Account", 20, ""),
    field("User", 10, ""),
    field("Partition", 12, ""),
    field("RawShares", 10, "Shares"),
    field("NormShares", 11, ""),
    field("RawUsage", 11, ""),
    field("EffectvUsage", 13, ""),
    field("FairShare", 10, ""),
    field("LevelFS", 10, ""),
    field("GrpTRESMins", 30, ""),
    field("GrpTRESRaw", 20, ""),
];

pub(super) const OF_SREPORT: &[Field] = &[
    field("Cluster", 9, ""),
    field("Account", 15, "Accounts"),
    field("Login", 9, ""),
    field("Proper Name", 15, "Proper"),
    field("TRES Name", 14, "TRESName"),
    field("Used", 10, ""),
    field("Allocated", 12, ""),
    field("Idle", 12, ""),
    field("Reported", 12, ""),
];

fn find(fields: &'static [Field], name: &str) -> Option<&'static Field> {
    fields.iter().find(|field| abbreviates(name, field.title) || abbreviates(name, field.aliases))
}

/// The title of the field that a name or its beginning means. Empty if there is none.
pub(crate) fn title(name: &str) -> &'static str {
    find(OF_SACCTMGR, name).map_or("", |field| field.title)
}

/// Reads `NAME[%[-]WIDTH]`.
fn column(fields: &'static [Field], entry: &str) -> Result<Column, Failure> {
    let (name, size) = entry.split_once('%').unwrap_or((entry, ""));
    let Field { title, width: default, .. } =
        *find(fields, name).ok_or_else(|| Failure::new(format!("Unknown field '{name}'")))?;
    let given = width(size.strip_prefix('-').unwrap_or(size))?;
    Ok(Column { title, width: if given == 0 { default } else { given }, is_right: !size.starts_with('-') })
}

pub(super) fn print(
    fields: &'static [Field],
    asked: &Arguments,
    format: &[&str],
    rows: &[Row],
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let columns = format.iter().map(|entry| column(fields, entry)).collect::<Result<Vec<_>, _>>()?;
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
