//! The file on the local disk that gets a service's standard output and error.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use files::disk::Disk;
use files::{At, Result};
use ha::hook;

/// At this size the file is copied to `NAME.log.1` and emptied.
const BYTES_MAX: u64 = 16 << 20;

/// The output of one start of the command.
#[derive(Debug)]
pub(crate) struct Output {
    path: PathBuf,
    file: File,
    /// Where the output of this start begins.
    from: u64,
}

impl Output {
    pub fn open(spool: &Path, service: &str) -> Result<Output> {
        let dir = spool.join("services");
        Disk::default().make_dir(&dir, 0o755)?;
        let path = dir.join(format!("{service}.log"));
        let file =
            File::options().read(true).append(true).create(true).mode(0o600).open(&path).at("open", &path)?;
        Ok(Output { from: file.metadata().at("stat", &path)?.len(), path, file })
    }

    pub fn stream(&self) -> Result<Stdio> {
        Ok(self.file.try_clone().at("open", &self.path)?.into())
    }

    pub fn last_line(&self) -> Option<String> {
        hook::last_line(&self.file, self.from)
    }

    pub fn rotate(&self) -> Result<()> {
        if self.file.metadata().at("stat", &self.path)?.len() < BYTES_MAX {
            return Ok(());
        }
        // Emptied even if the copy fails, because that happens on a full disk.
        let copied = std::fs::copy(&self.path, self.path.with_extension("log.1")).at("copy", &self.path);
        self.file.set_len(0).at("empty", &self.path).and(copied.map(drop))
    }
}
