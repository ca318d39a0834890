//! `brickyard import-slurm`: turns Slurm's configuration into the scheduler's settings.
//!
//! 1. Every setting of the files is honoured or is in the report. One that no module takes gets a remark from [`keys`]
//!    (`a_department_with_gpus_moves_in`).
//! 2. After a mistake in the files, nothing is written (`a_mistake_is_named_and_changes_nothing`).
//! 3. The report names each value of the cluster that is replaced, and a second run changes nothing
//!    (`the_sites_settings_are_kept_or_named`).

mod associations;
mod cluster;
mod conf;
mod dump;
mod gres;
mod keys;
mod merge;
mod nodes;
mod partitions;
mod priority;
mod qos;
mod source;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod wanted;

use std::path::{Path, PathBuf};

use files::layout::Layout;
use files::{Result, disk};
use plan::config::users;
use queue::editor::document::Files;

use conf::Conf;
use source::{Remark, Sources};
use wanted::Wanted;

/// The files to import.
#[derive(Debug, Clone, Default)]
pub struct SlurmFiles {
    /// `slurm.conf`.
    pub conf: PathBuf,
    /// `gres.conf`, if it is not beside `slurm.conf`.
    pub gres: Option<PathBuf>,
    /// `cgroup.conf`, if it is not beside `slurm.conf`.
    pub cgroup: Option<PathBuf>,
    /// The file that `sacctmgr dump` has written.
    pub accounts: Option<PathBuf>,
    /// The output of `sacctmgr -P show qos`.
    pub qos: Option<PathBuf>,
}

/// The outcome of an import, as lines for the administrator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportReport {
    /// The files that were read.
    pub read: Vec<String>,
    /// What is wrong in them. If there is any, nothing is changed.
    pub mistakes: Vec<String>,
    /// The settings that are not honoured, or not quite as in Slurm.
    pub remarks: Vec<String>,
    /// The keys that only Slurm needs.
    pub unneeded: Vec<String>,
    /// What changes in the cluster's settings.
    pub changes: Vec<String>,
    /// What the cluster has beyond Slurm's files, in the objects that are imported.
    pub kept: Vec<String>,
}

impl ImportReport {
    fn add_remarks(&mut self, sources: Sources) {
        self.read = sources.files;
        for setting in sources.settings {
            let mut remarks = setting.remarks.take();
            if !setting.is_taken.get() {
                remarks.extend(keys::remark(&setting));
            } else if remarks.is_empty() && setting.value.contains(char::REPLACEMENT_CHARACTER) {
                remarks.push(Remark::Mistake("it is not UTF-8 text".into()));
            }
            let about = || format!("{}: {}", setting.place(), setting.quoted());
            for remark in remarks {
                match remark {
                    Remark::Mistake(reason) => self.mistakes.push(format!("{}: {reason}", about())),
                    Remark::Refused(reason) => {
                        self.remarks.push(format!("{}: not honoured: {reason}", about()))
                    }
                    Remark::Differs(reason) => self.remarks.push(format!("{}: differs: {reason}", about())),
                    Remark::Unneeded => self.unneeded.push(setting.key.clone()),
                }
            }
        }
        self.unneeded.sort_by_key(|key| key.to_ascii_lowercase());
        self.unneeded.dedup_by(|one, other| one.eq_ignore_ascii_case(other));
    }
}

fn translate(wanted: &mut Wanted<'_>, sources: &mut Sources, conf: &Conf, given: &SlurmFiles) -> Result<()> {
    let mut beside = |named: &Option<PathBuf>, name: &str| {
        let path = named.clone().or(Some(given.conf.with_file_name(name)).filter(|path| path.exists()));
        path.map(|path| Conf::read(sources, &path)).transpose()
    };
    let gres = beside(&given.gres, "gres.conf")?.unwrap_or_default();
    let cgroup = beside(&given.cgroup, "cgroup.conf")?;
    let mut dump = Vec::new();
    if let Some(path) = &given.qos {
        dump.extend(dump::qos_table(sources, path)?);
    }
    if let Some(path) = &given.accounts {
        dump.extend(dump::associations(sources, path)?);
    }
    let nodes = nodes::import(wanted, conf, &gres);
    cluster::import(wanted, &conf.general, cgroup.as_ref());
    qos::import(wanted, &conf.general, &dump);
    let needs_account = associations::import(wanted, &conf.general, &dump);
    partitions::import(wanted, conf, &nodes, needs_account);
    Ok(())
}

/// Imports Slurm's files into the cluster whose control directory is `root`. A dry run only checks and reports.
///
/// # Errors
/// A file cannot be read, the caller may not change the settings, or they would be invalid.
pub fn import_slurm(root: &Path, given: &SlurmFiles, is_dry_run: bool) -> Result<ImportReport> {
    let layout = Layout::new(root);
    let files =
        if is_dry_run { Files::read(&layout, users::FILE)? } else { Files::lock(&layout, users::FILE)? };
    let site = files.check()?;
    let mut wanted = Wanted::new(&site);
    let mut sources = Sources::default();
    let conf = Conf::read(&mut sources, &given.conf)?;
    // Slurm's defaults would replace the cluster's settings.
    let is_empty = sources.settings.is_empty();
    translate(&mut wanted, &mut sources, &conf, given)?;
    let mut report = ImportReport::default();
    report.add_remarks(sources);
    if report.mistakes.is_empty() && is_empty {
        report.mistakes.push(format!("{}: it has no settings", files::shown(&given.conf).display()));
    }
    if !report.mistakes.is_empty() {
        return Ok(report);
    }
    let files = merge::settings(files, &wanted, &mut report)?;
    if is_dry_run || report.changes.is_empty() {
        files.check()?;
    }
    let has_changes = !report.changes.is_empty();
    let path = layout.config().join(merge::REQUESTS);
    let old = disk::optional(files::saved::read(&path))?.unwrap_or_default();
    let requests = merge::requests(&old, &wanted.requests, &mut report);
    if has_changes && !is_dry_run {
        files.commit()?;
    }
    if let Some(text) = requests.filter(|_| !is_dry_run) {
        files::access::replace(&path, text.as_bytes(), 0o644)?;
    }
    Ok(report)
}
