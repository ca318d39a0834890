//! Reads one accounting file, which may be compressed.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::Path;
use std::process::{Command, Stdio};
use std::string::FromUtf8Error;

pub(super) const BLOCK: u64 = 256 << 10;
/// No line is this long, so a file with one is no accounting file.
pub const LINE_MAX: u64 = 16 << 20;
/// The endings of compressed files, and the programs that read them.
const DECOMPRESSORS: [(&str, &str); 4] = [("gz", "gzip"), ("xz", "xz"), ("zst", "zstd"), ("bz2", "bzip2")];

/// The program that reads a compressed file.
pub(super) fn decompressor(path: &Path) -> Option<&'static str> {
    DECOMPRESSORS
        .into_iter()
        .find(|(ending, _)| path.extension().is_some_and(|own| own == *ending))
        .map(|(_, program)| program)
}

/// Opens a file, or a temporary one with the text of a compressed file.
///
/// # Errors
/// The file cannot be read, or its program fails.
pub fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let Some(program) = decompressor(path) else { return Ok(file) };
    let mut text = tempfile::tempfile()?;
    let status =
        Command::new(program).arg("-dc").stdin(file).stdout(text.try_clone()?).stderr(Stdio::null()).status();
    if !status.map_err(|error| io::Error::other(format!("{program}: {error}")))?.success() {
        return Err(io::Error::other(format!(
            "{program} has failed: the file is damaged, or the temporary directory is full"
        )));
    }
    text.rewind()?;
    Ok(text)
}

/// Gives the lines before the offset `end` to `take`, the last one first. That one may lack its newline. `end` moves back
/// as they are read, and stops where the file has been truncated meanwhile.
pub(super) fn read_backwards(
    file: &mut (impl Read + Seek),
    end: &mut u64,
    mut take: impl FnMut(&str) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    let mut size = BLOCK;
    while *end > 0 && size <= LINE_MAX {
        let start = end.saturating_sub(size);
        let mut block = Vec::with_capacity((*end - start) as usize);
        file.seek(SeekFrom::Start(start))?;
        if (file.by_ref().take(*end - start).read_to_end(&mut block)? as u64) < *end - start {
            break;
        }
        let after_break = block.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
        let first = if start == 0 { Some(0) } else { after_break.filter(|first| *first < block.len()) };
        let Some(first) = first else {
            size *= 2;
            continue;
        };
        block.drain(..first);
        if text_of(block).split_inclusive('\n').rev().try_for_each(&mut take).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        *end = start + first as u64;
    }
    Ok(ControlFlow::Continue(()))
}

/// Several times as fast as `from_utf8_lossy`.
fn text_of(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(FromUtf8Error::into_utf8_lossy)
}

fn line_of(file: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut bytes = Vec::new();
    file.take(LINE_MAX).read_until(b'\n', &mut bytes)?;
    Ok((!bytes.is_empty()).then(|| text_of(bytes)))
}

/// The lines of a file with their newlines, the oldest first.
pub fn lines(file: impl Read) -> impl Iterator<Item = io::Result<String>> {
    let mut file = BufReader::with_capacity(BLOCK as usize, file);
    std::iter::from_fn(move || line_of(&mut file).transpose())
}

/// Reads files backwards, the newest first, and gives a line that two of them have once.
///
/// A rotation by copy makes a file that begins with the same line as its original, so an offset stands for those lines.
/// A master that has crashed can repeat the end of a file at the start of the next.
#[derive(Default)]
pub(super) struct Sequence {
    /// By the first line of a file: the offset from which on it has been read.
    read_from: HashMap<String, u64>,
    /// The last file that was read to its start.
    newer: Option<File>,
}

impl Sequence {
    pub fn read(
        &mut self,
        mut file: File,
        mut take: impl FnMut(&str) -> ControlFlow<()>,
    ) -> io::Result<ControlFlow<()>> {
        let length = file.metadata()?.len();
        let Some(first) = lines(&file).next().transpose()? else { return Ok(ControlFlow::Continue(())) };
        let end = self.read_from.entry(first).or_insert(length);
        *end = length.min(*end);
        if *end == 0 {
            return Ok(ControlFlow::Continue(()));
        }
        let mut beginning = HashSet::new();
        if let Some(newer) = &mut self.newer {
            newer.rewind()?;
            beginning = lines(newer.take(2 * BLOCK)).collect::<io::Result<_>>()?;
        }
        let mut is_repeated = true;
        let flow = read_backwards(&mut file, end, |line| {
            is_repeated = is_repeated && beginning.contains(line);
            if is_repeated { ControlFlow::Continue(()) } else { take(line) }
        })?;
        if *end == 0 {
            self.newer = Some(file);
        }
        Ok(flow)
    }
}
