//! With `--full`, a run reads each copy that it would keep, and compares it with its checksum.
//!
//! 1. A damaged copy is rewritten in place if the source has the content of its checksum. That repairs all links and
//!    versions that share the copy (`a_full_run_repairs_every_version_that_shares_a_copy`).
//! 2. A copy without a checksum gets that of its source (`copies_of_earlier_releases_gain_checksums`). If the two differ,
//!    the copy keeps its data for the older versions, whose restore names it.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rustix::fs::{self, Mode};
use trees::{Attributes, Node, sync_unless_local};

use super::stamp::stamp;
use crate::checksum::Checksum;
use crate::label::Label;

#[derive(Default)]
pub(super) struct Scrub {
    /// The result for each copy with several links, by its inode number.
    verdicts: RefCell<HashMap<u64, bool>>,
    /// The damaged copies that the run has not reported yet.
    pub damaged: RefCell<Vec<PathBuf>>,
}

impl Scrub {
    /// Whether the run can keep `copy`, which has the stamp of `source` and is at `path` in `current/`.
    pub fn keeps(&self, source: &Node, path: &Path, copy: &Node, has_overflow: bool) -> Result<bool> {
        if let Some(verdict) = self.verdicts.borrow().get(&copy.meta.ino()) {
            return Ok(*verdict);
        }
        let verdict = self.check(source, path, copy, has_overflow)?;
        if copy.meta.nlink() > 1 || !verdict {
            self.verdicts.borrow_mut().insert(copy.meta.ino(), verdict);
        }
        Ok(verdict)
    }

    /// A failure to change the copy is no error, because the run then makes a new one.
    fn check(&self, source: &Node, path: &Path, copy: &Node, has_overflow: bool) -> Result<bool> {
        let label = Label::read(copy)?;
        // An unreadable copy is a damaged one.
        let found = copy.open_for_reading().and_then(|file| Checksum::of(&file)).ok();
        if found.is_some() && found == label.checksum {
            return Ok(true);
        }
        let expected = Checksum::of(&source.open_for_reading()?)?;
        let attributes = Attributes::of_source(source)?;
        if stamp(&source.fd.metadata()?) != label.stamp {
            return Ok(false);
        }
        let is_sound = found == Some(expected);
        if !is_sound {
            self.damaged.borrow_mut().push(path.to_owned());
        }
        if label.checksum != Some(expected) {
            return Ok(Label::write(copy, &label.stamp, expected).is_ok() && is_sound);
        }
        let is_rewritten = rewrite(source, copy).is_ok_and(|written| written == expected);
        let has_attributes = attributes.store(copy).is_ok() || has_overflow;
        Ok(is_rewritten && has_attributes)
    }
}

/// An interruption leaves a copy that does not match its checksum, as before.
fn rewrite(source: &Node, copy: &Node) -> Result<Checksum> {
    fs::chmod(copy.handle(), Mode::RUSR | Mode::WUSR)?;
    let to = File::create(copy.handle())?;
    let (checksum, _) = Checksum::copy(&source.open_for_reading()?, &to, source.meta.len())?;
    sync_unless_local(&to)?;
    Ok(checksum)
}
