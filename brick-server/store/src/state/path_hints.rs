//! The paths of files. Only salvage uses them: a brick otherwise knows only inodes.
//!
//! ```text
//! DIR/hints   one line for each path: crc32c of the rest as 8 hexadecimal digits | inode, decimal | path
//! ```
//! In a path, backslash and line feed are escaped as `\\` and `\n`. The last line for an inode wins. A line with a
//! wrong checksum is ignored.
//!
//! For the top [layer](wire::layer) of a file, the number is the layer's data number, and the path has a suffix:
//!
//! ```text
//! NUL | the file's inode | for each layer from the top: space, data number, space, limit
//! ```
//!
//! 1. A rewrite goes to `hints.new`, which replaces the file once it is durable. It includes the paths that were
//!    recorded meanwhile (`paths_recorded_during_a_rewrite_stay`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use wire::id::Ino;
use wire::layer::{Layer, LayeredFile};
use wire::layout::FileLayout;

use crate::disk::watchdog::Watchdog;

/// Name of the file.
pub const HINTS_FILE: &str = "hints";
/// The file that a rewrite fills.
pub(super) const NEW_FILE: &str = "hints.new";
/// The most new inodes to remember. The next rewrite finds any others.
const MAX_NEW_INODES: usize = 65_536;

/// See [`crate::ChunkStore::rewrite_paths`].
#[derive(Debug, Clone, Copy)]
pub enum PathRewrite<'a> {
    /// Starts a rewrite, and discards an unfinished one.
    Begin,
    /// Continues the rewrite of an earlier incarnation.
    Resume,
    /// Adds these paths to it, durably.
    Add(&'a [(Ino, Bytes)]),
    /// Completes it.
    End,
}

/// The file of paths, and the new inodes whose paths it may lack.
#[derive(Debug, Default)]
pub struct PathHints {
    files: Option<Mutex<Files>>,
    dirty: AtomicBool,
    watchdog: Watchdog,
    new_inodes: Mutex<BTreeSet<Ino>>,
}

#[derive(Debug)]
struct Files {
    dir: PathBuf,
    now: File,
    /// Whether a crash may have torn the last line.
    is_torn: bool,
    next: Option<File>,
}

/// The hint for the top layer of a file.
pub fn hint_with_layers(path: &[u8], file: &LayeredFile) -> Bytes {
    let layers = file.layers.iter().flat_map(|layer| [layer.data.0, layer.limit]);
    let numbers: Vec<String> =
        [file.ino.0].into_iter().chain(layers).map(|number| number.to_string()).collect();
    [path, b"\0", numbers.join(" ").as_bytes()].concat().into()
}

/// The path in a hint, and the file's layers if it has valid ones. A hint has no placements.
pub fn split(hint: &[u8]) -> (&[u8], Option<LayeredFile>) {
    let Some(end) = hint.iter().position(|byte| *byte == 0) else { return (hint, None) };
    let parse = |text: &[u8]| {
        let numbers: Vec<u64> = std::str::from_utf8(text)
            .ok()?
            .split(' ')
            .map(|word| word.parse().ok())
            .collect::<Option<_>>()?;
        let (ino, rest) = numbers.split_first()?;
        let (pairs @ [_, ..], []) = rest.as_chunks::<2>() else { return None };
        let layers = pairs
            .iter()
            .map(|&[data, limit]| Layer { limit, ..Layer::base(Ino(data), FileLayout::default()) })
            .collect();
        Some(LayeredFile { ino: Ino(*ino), layers })
    };
    (&hint[..end], parse(&hint[end + 1..]))
}

fn line(ino: Ino, path: &[u8]) -> Vec<u8> {
    let mut rest = format!("{} ", ino.0).into_bytes();
    for byte in path {
        match byte {
            b'\\' => rest.extend(b"\\\\"),
            b'\n' => rest.extend(b"\\n"),
            other => rest.push(*other),
        }
    }
    let mut out = format!("{:08x} ", crc32c::crc32c(&rest)).into_bytes();
    out.append(&mut rest);
    out.push(b'\n');
    out
}

fn parse(line: &[u8]) -> Option<(Ino, Vec<u8>)> {
    let (crc, rest) = line.split_at_checked(9)?;
    let crc = u32::from_str_radix(std::str::from_utf8(crc).ok()?.trim_end(), 16).ok()?;
    if crc != crc32c::crc32c(rest) {
        return None;
    }
    let space = rest.iter().position(|byte| *byte == b' ')?;
    let (ino, path) = (std::str::from_utf8(&rest[..space]).ok()?, &rest[space + 1..]);
    let mut out = Vec::with_capacity(path.len());
    let mut bytes = path.iter();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'\\' => match bytes.next()? {
                b'n' => b'\n',
                other => *other,
            },
            other => *other,
        });
    }
    Some((Ino(ino.parse().ok()?), out))
}

/// All paths in a file. A missing file has none.
///
/// # Errors
/// Any I/O error.
pub fn read(path: &Path) -> io::Result<BTreeMap<Ino, Vec<u8>>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(e) => return Err(e),
    };
    let mut out = BTreeMap::new();
    for bytes in BufReader::new(file).split(b'\n') {
        out.extend(parse(&bytes?));
    }
    Ok(out)
}

impl PathHints {
    /// Opens or creates the file in a brick directory.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(dir: &Path, watchdog: Watchdog) -> io::Result<PathHints> {
        let now = OpenOptions::new().append(true).create(true).open(dir.join(HINTS_FILE))?;
        let files = Files { dir: dir.to_owned(), now, is_torn: true, next: None };
        Ok(PathHints { files: Some(Mutex::new(files)), watchdog, ..PathHints::default() })
    }

    /// Records that an inode has a new chunk.
    pub fn mark_new(&self, ino: Ino) {
        let mut new_inodes = self.new_inodes.lock();
        if new_inodes.len() < MAX_NEW_INODES {
            new_inodes.insert(ino);
        }
    }

    /// Takes up to `max` of the new inodes.
    pub fn new_inodes(&self, max: usize) -> Vec<Ino> {
        let mut new_inodes = self.new_inodes.lock();
        let rest = new_inodes.iter().nth(max).copied().map(|first| new_inodes.split_off(&first));
        std::mem::replace(&mut *new_inodes, rest.unwrap_or_default()).into_iter().collect()
    }

    /// Appends paths. They become durable with the next commit.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn note(&self, names: &[(Ino, Bytes)]) -> io::Result<()> {
        let Some(files) = self.files.as_ref().filter(|_| !names.is_empty()) else { return Ok(()) };
        let text: Vec<u8> = names.iter().flat_map(|(ino, path)| line(*ino, path)).collect();
        let _pending = self.watchdog.write();
        let mut files = files.lock();
        self.dirty.store(true, Ordering::Release);
        if files.is_torn {
            // End a torn line, so that it does not spoil the next one.
            files.now.write_all(b"\n")?;
            files.is_torn = false;
        }
        append(&mut files.now, &text)?;
        files.next.as_mut().map_or(Ok(()), |next| append(next, &text))
    }

    /// Performs one step of a rewrite.
    ///
    /// # Errors
    /// Any I/O error. The earlier paths stay.
    pub fn rewrite(&self, step: PathRewrite<'_>) -> io::Result<()> {
        let Some(files) = &self.files else { return Ok(()) };
        let mut files = files.lock();
        match step {
            PathRewrite::Begin => files.next = Some(File::create(files.dir.join(NEW_FILE))?),
            PathRewrite::Resume => {
                let mut next = OpenOptions::new().append(true).create(true).open(files.dir.join(NEW_FILE))?;
                // The last line may be torn.
                append(&mut next, b"\n")?;
                files.next = Some(next);
            }
            PathRewrite::Add(names) => {
                let text: Vec<u8> = names.iter().flat_map(|(ino, path)| line(*ino, path)).collect();
                if let Some(next) = &mut files.next {
                    append(next, &text)?;
                    next.sync_data()?;
                }
            }
            PathRewrite::End => {
                if let Some(next) = files.next.take() {
                    next.sync_all()?;
                    fs::rename(files.dir.join(NEW_FILE), files.dir.join(HINTS_FILE))?;
                    files.now = next;
                    files.is_torn = false;
                    File::open(&files.dir)?.sync_all()?;
                }
            }
        }
        Ok(())
    }

    /// Makes the appended paths durable.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn sync(&self) -> io::Result<()> {
        match &self.files {
            Some(files) if self.dirty.swap(false, Ordering::AcqRel) => {
                let _pending = self.watchdog.write();
                files.lock().now.sync_data()
            }
            _ => Ok(()),
        }
    }
}

/// Writes whole lines. After a partial write, it ends the torn line.
fn append(file: &mut File, text: &[u8]) -> io::Result<()> {
    file.write_all(text).inspect_err(|_| {
        // If this fails too, the next line is lost with the torn one.
        let _ = file.write_all(b"\n");
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn named(names: &[(u64, &[u8])]) -> Vec<(Ino, Bytes)> {
        names.iter().map(|(ino, path)| (Ino(*ino), Bytes::copy_from_slice(path))).collect()
    }

    /// The last path of an inode is read back, whatever its bytes. Damaged lines are skipped.
    #[test]
    fn paths_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let hints = PathHints::open(dir.path(), Watchdog::default()).unwrap();
        let odd = b"/a b/c\\n\nd \xfc\xff";
        hints.note(&named(&[(7, b"old")])).unwrap();
        hints.note(&named(&[(7, odd), (8, b"rotten")])).unwrap();
        hints.sync().unwrap();
        let path = dir.path().join(HINTS_FILE);
        let mut text = fs::read(&path).unwrap();
        assert!(text.starts_with(format!("\n{:08x} 7 old\n", crc32c::crc32c(b"7 old")).as_bytes()));
        let at = text.windows(6).position(|bytes| bytes == b"rotten").unwrap();
        text[at + 1] = b'0';
        // A torn line, and one that is written after it.
        text.extend(b"12345678 9 /cut");
        fs::write(&path, text).unwrap();
        PathHints::open(dir.path(), Watchdog::default()).unwrap().note(&named(&[(9, b"/whole")])).unwrap();
        assert_eq!(
            read(&path).unwrap(),
            BTreeMap::from([(Ino(7), odd.to_vec()), (Ino(9), b"/whole".to_vec())])
        );
        assert_eq!(read(&dir.path().join("none")).unwrap(), BTreeMap::new());
    }

    /// The bytes are a disk format.
    #[test]
    fn layers_round_trip() {
        let base = Layer::base(Ino(7), FileLayout::default());
        let layers = vec![Layer { data: Ino(9), limit: 5000, ..base }, base];
        let file = LayeredFile { ino: Ino(7), layers };
        let hint = hint_with_layers(b"/a b", &file);
        assert_eq!(&hint[..], b"/a b\x007 9 5000 7 0");
        assert_eq!(split(&hint), (&b"/a b"[..], Some(file)));
        for hint in [&b"/a"[..], b"/a\0", b"/a\x007", b"/a\x007 9", b"/a\x007 9 x"] {
            assert_eq!(split(hint), (&b"/a"[..], None));
        }
    }

    /// The old paths stay until the rewrite ends.
    #[test]
    fn paths_recorded_during_a_rewrite_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(HINTS_FILE);
        let known = || read(&path).unwrap().keys().map(|ino| ino.0).collect::<Vec<_>>();
        let hints = PathHints::open(dir.path(), Watchdog::default()).unwrap();
        hints.note(&named(&[(1, b"/1"), (2, b"/2")])).unwrap();
        hints.rewrite(PathRewrite::Begin).unwrap();
        hints.rewrite(PathRewrite::Add(&named(&[(9, b"/9")]))).unwrap();
        hints.rewrite(PathRewrite::Begin).unwrap();
        hints.rewrite(PathRewrite::Add(&named(&[(2, b"/2")]))).unwrap();
        hints.note(&named(&[(3, b"/3")])).unwrap();
        assert_eq!(known(), [1, 2, 3]);
        hints.rewrite(PathRewrite::End).unwrap();
        assert_eq!(known(), [2, 3]);
        hints.note(&named(&[(4, b"/4")])).unwrap();
        assert_eq!(known(), [2, 3, 4]);
        drop(hints);
        PathHints::open(dir.path(), Watchdog::default()).unwrap().note(&named(&[(5, b"/5")])).unwrap();
        assert_eq!(known(), [2, 3, 4, 5]);
    }

    /// The lowest inodes come first.
    #[test]
    fn new_inode_is_returned_once() {
        let hints = PathHints::default();
        for ino in [3, 1, 2, 3] {
            hints.mark_new(Ino(ino));
        }
        assert_eq!(hints.new_inodes(2), [Ino(1), Ino(2)]);
        assert_eq!(hints.new_inodes(2), [Ino(3)]);
        assert_eq!(hints.new_inodes(2), []);
    }
}
