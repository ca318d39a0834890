//! `backup --alert-after`: the record by which the cluster knows that a backup is late.

use std::path::PathBuf;

use anyhow::{Context, Result};
use files::shell::quote;
use health::backups::Backup;

use super::BackupOptions;

/// A run whose end is recorded.
pub(super) struct Watch {
    root: PathBuf,
    backup: Backup,
}

impl Watch {
    /// The first run is recorded at its start, so that a backup that never succeeds becomes late too.
    pub fn begin(options: &BackupOptions) -> Result<Option<Watch>> {
        let Some(limit) = options.alert_after else { return Ok(None) };
        let source =
            options.dir.canonicalize().with_context(|| format!("cannot find {}", options.dir.display()))?;
        let mounts = files::mounts::read()?
            .into_iter()
            .filter(|mount| mount.is_brickyard() && source.starts_with(&mount.path));
        let root = mounts.map(|mount| mount.path.join(".cluster")).find(|root| root.is_dir());
        let root = root.context("--alert-after needs a mount that has the directory .cluster")?;
        let words = std::env::args_os().skip(1).map(|word| quote(&word.to_string_lossy()));
        let here = quote(&std::env::current_dir()?.to_string_lossy());
        let backup = Backup {
            host: files::names::hostname(),
            source: source.display().to_string(),
            destination: std::path::absolute(&options.destination)?
                .components()
                .collect::<PathBuf>()
                .display()
                .to_string(),
            command: format!("(cd {here} && brickyard {})", Vec::from_iter(words).join(" ")),
            ended_s: monitor::now_s(),
            late_after_s: limit.as_secs(),
        };
        backup.clone().record(&root, true).context("--alert-after")?;
        Ok(Some(Watch { root, backup }))
    }

    /// Records a complete run.
    pub fn end(self) -> Result<()> {
        Backup { ended_s: monitor::now_s(), ..self.backup }.record(&self.root, false).context("--alert-after")
    }
}
