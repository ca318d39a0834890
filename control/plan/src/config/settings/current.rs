//! A short copy of the configuration files, with which a command need not open them.
//!
//! The master publishes the copy with each file's inode, size and times. A command uses it only while all files still have
//! these. A mount answers that from the kernel's cache, and each open file would cost it four requests.
//!
//! 1. Any change of a file ends the use of the copy (`a_changed_file_ends_the_use_of_the_copy`).
//! 2. The copy has only what the files themselves hold (`the_previous_version_gets_no_copy`).

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::{At, Result, message, sealed, text_file};
use serde::{Deserialize, Serialize};

use super::Texts;

/// The name of the message in `master/`.
const NAME: &str = "settings.current";
const KIND: sealed::Kind = sealed::Kind { name: "current-settings", version: 1 };

/// What differs after any change of a file. The times have seconds and nanoseconds.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    inode: u64,
    size: u64,
    mtime: [i64; 2],
    ctime: [i64; 2],
}

/// `None` for a missing file.
fn stamp(path: &Path) -> Result<Option<Stamp>> {
    let found = disk::optional(path.metadata().at("stat", path))?;
    Ok(found.map(|meta| Stamp {
        inode: meta.ino(),
        size: meta.size(),
        mtime: [meta.mtime(), meta.mtime_nsec()],
        ctime: [meta.ctime(), meta.ctime_nsec()],
    }))
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    stamp: Option<Stamp>,
    /// It has no comments, so that the copy of a usual cluster fits into a link.
    text: String,
}

/// The valid `texts` as a message. `None` unless the files hold just these.
fn encode(layout: &Layout, texts: &Texts) -> Result<Option<Vec<u8>>> {
    let mut entries = BTreeMap::new();
    for (name, text) in texts {
        let path = layout.config().join(name);
        // In this order, a change in between leaves a stamp that is out of date.
        let stamp = stamp(&path)?;
        if disk::optional(text_file::read(&path))?.unwrap_or_default() != *text {
            return Ok(None);
        }
        entries.insert(name, Entry { stamp, text: text_file::without_comments(text, &path)? });
    }
    sealed::seal_json(KIND, &entries).map(Some)
}

/// Brings the copy up to date with the valid `texts`, or removes it while the files hold something else.
pub(super) fn publish(layout: &Layout, texts: &Texts) -> Result<()> {
    let path = layout.master().join(NAME);
    let published = message::read(&path);
    // A file that cannot be read holds something else. Its reader reports the error.
    let wanted = encode(layout, texts).unwrap_or(None);
    if published.is_ok_and(|published| published == wanted) {
        return Ok(());
    }
    match wanted {
        Some(bytes) => message::replace(&Disk::default(), &layout.master(), NAME, &bytes),
        None => Disk::default().remove(&path),
    }
}

/// The texts of the files. `None` if the copy is missing, damaged or out of date, so that the files must be read.
pub(super) fn read(layout: &Layout) -> Option<Texts> {
    let path = layout.master().join(NAME);
    let bytes = message::read(&path).ok()??;
    let entries: BTreeMap<String, Entry> = sealed::open_json(KIND, &bytes, &path).ok()?;
    let if_unchanged = |(name, entry): (String, Entry)| {
        (stamp(&layout.config().join(&name)).ok()? == entry.stamp).then_some((name, entry.text))
    };
    entries.into_iter().map(if_unchanged).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};

    use super::super::{InForce, Settings, create};
    use super::*;
    use crate::config::{policy, queues, users};

    /// A new cluster whose master has accepted the settings.
    fn cluster() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[create]).unwrap();
        let layout = Layout::new(dir.path());
        accept(&layout);
        (dir, layout)
    }

    fn accept(layout: &Layout) {
        InForce::load(layout).unwrap().accept(layout).unwrap();
    }

    #[test]
    fn the_copy_is_a_link_with_the_same_settings() {
        let (_dir, layout) = cluster();
        let queues = "[[queue]]\nname = 'b.q' # first\nlimits = { h_rt = 60 }\n[[queue]]\nname = 'a.q'\n\
            [[reservation]]\nname = 'r'\nhosts = ['n']\nstart = 2030-01-01T08:00:00Z\nend = 2030-01-02T08:00:00Z\n";
        let path = layout.config().join(queues::FILE);
        for text in [fs::read_to_string(&path).unwrap(), queues.to_owned()] {
            files::publish(&path, text.as_bytes(), 0o644).unwrap();
            files::saved::mark(&path, text.as_bytes());
            let in_force = InForce::load(&layout).unwrap();
            assert!(in_force.mistake.is_none(), "{:?}", in_force.mistake);
            in_force.accept(&layout).unwrap();
            assert!(layout.master().join(NAME).is_symlink());
            assert_eq!(Settings::parse(&read(&layout).unwrap(), &path).unwrap(), in_force.settings);
        }
    }

    #[test]
    fn a_changed_file_ends_the_use_of_the_copy() {
        fn overwrite_and_restore_the_time(path: &Path) {
            let before = path.metadata().unwrap();
            // A local filesystem's clock moves in steps of some milliseconds.
            while path.metadata().unwrap().ctime_nsec() == before.ctime_nsec() {
                fs::write(path, "#".repeat(before.len() as usize)).unwrap();
            }
            File::open(path).unwrap().set_modified(before.modified().unwrap()).unwrap();
        }
        let changes: [fn(&Path); 4] = [
            |path| fs::write(path, "operators = ['ann']").unwrap(),
            |path| files::publish(path, &fs::read(path).unwrap(), 0o644).unwrap(),
            |path| fs::remove_file(path).unwrap(),
            overwrite_and_restore_the_time,
        ];
        for change in changes {
            let (_dir, layout) = cluster();
            assert!(read(&layout).is_some());
            change(&layout.config().join(users::FILE));
            assert_eq!(read(&layout), None);
        }
    }

    #[test]
    fn a_new_file_and_a_damaged_copy_end_its_use() {
        let (_dir, layout) = cluster();
        let path = layout.config().join(policy::FILE);
        let mut texts = read(&layout).unwrap();
        texts.retain(|name, _| name == policy::FILE);
        texts.values_mut().for_each(String::clear);
        fs::remove_file(&path).unwrap();
        publish(&layout, &texts).unwrap();
        assert_eq!(read(&layout), Some(texts.clone()));
        fs::write(&path, "").unwrap();
        assert_eq!(read(&layout), None);
        message::replace(&Disk::default(), &layout.master(), NAME, b"damaged").unwrap();
        assert_eq!(read(&layout), None);
        publish(&layout, &texts).unwrap();
        assert_eq!(read(&layout), Some(texts));
    }

    #[test]
    fn the_previous_version_gets_no_copy() {
        let (_dir, layout) = cluster();
        let path = layout.config().join(queues::FILE);
        fs::write(&path, "[[queue]").unwrap();
        files::saved::mark(&path, b"[[queue]");
        accept(&layout);
        assert_eq!(read(&layout), None);
        assert!(InForce::for_command(&layout).unwrap().mistake.is_some());
    }
}
