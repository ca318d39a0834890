//! Gives the same input to each task, at that task's own pace.
//!
//! Input that a task has not read waits in a file, because in memory it would count against the job's limit.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};

use rustix::fs::{Mode, OFlags};

use crate::process::END_OF_INPUT;
use ha::stream::{CHUNK_BYTES, Frame};

/// The most pieces of input that a client sends ahead of a host's slowest task.
pub const INPUT_WINDOW: usize = 256;
/// The most pieces that wait in memory.
const IN_MEMORY_MAX: usize = 8;

enum Content {
    Memory { data: Vec<u8>, _counted: Arc<()> },
    File { file: Arc<File>, offset: u64, length: usize },
}

/// A piece of input. It is acknowledged when the last task has got it.
struct Piece {
    content: Content,
    reports: SyncSender<Frame>,
}

impl Piece {
    fn write_to(&self, task: &mut File) -> io::Result<()> {
        match &self.content {
            Content::Memory { data, .. } => task.write_all(data),
            Content::File { file, offset, length } => {
                let mut buffer = [0; 16 << 10];
                for done in (0..*length).step_by(buffer.len()) {
                    let size = buffer.len().min(length - done);
                    file.read_exact_at(&mut buffer[..size], offset + done as u64)?;
                    task.write_all(&buffer[..size])?;
                }
                Ok(())
            }
        }
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let _client_is_gone = self.reports.send(Frame::InputTaken);
    }
}

pub(super) struct Feeder {
    tasks: Vec<mpsc::Sender<Arc<Piece>>>,
    reports: SyncSender<Frame>,
    tmpdir: PathBuf,
    /// Has room for one window of pieces, and no name.
    file: Option<Arc<File>>,
    /// Each piece in memory has a copy.
    in_memory: Arc<()>,
    pieces: usize,
}

impl Feeder {
    pub fn new(tmpdir: PathBuf, reports: SyncSender<Frame>) -> Feeder {
        Feeder { tasks: Vec::new(), reports, tmpdir, file: None, in_memory: Arc::new(()), pieces: 0 }
    }

    /// Writes a task's input on a thread of its own.
    pub fn add(&mut self, mut input: File, has_terminal: bool) {
        let (sender, pieces) = mpsc::channel::<Arc<Piece>>();
        std::thread::spawn(move || {
            // A task that has closed its input gets no more.
            if pieces.iter().try_for_each(|piece| piece.write_to(&mut input)).is_ok() && has_terminal {
                let _task_is_over = input.write_all(&[END_OF_INPUT]);
            }
        });
        self.tasks.push(sender);
    }

    fn store(&mut self, data: &[u8]) -> io::Result<Content> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = match self.file.clone() {
            Some(file) => file,
            None => Arc::new(rustix::fs::open(&self.tmpdir, flags, Mode::RUSR | Mode::WUSR)?.into()),
        };
        self.file = Some(file.clone());
        let offset = (self.pieces % INPUT_WINDOW * CHUNK_BYTES) as u64;
        file.write_all_at(data, offset)?;
        Ok(Content::File { file, offset, length: data.len() })
    }

    pub fn pass(&mut self, data: Vec<u8>) {
        self.pieces += 1;
        let is_behind = Arc::strong_count(&self.in_memory) > IN_MEMORY_MAX && data.len() <= CHUNK_BYTES;
        // With a full disk the piece stays in memory.
        let stored = if is_behind { self.store(&data).ok() } else { None };
        let content = stored.unwrap_or_else(|| Content::Memory { data, _counted: self.in_memory.clone() });
        // This thread keeps no copy, because dropping the last one can block.
        let piece = Arc::new(Piece { content, reports: self.reports.clone() });
        let copies = std::iter::repeat_n(piece, self.tasks.len());
        self.tasks.iter().zip(copies).for_each(|(task, copy)| _ = task.send(copy));
    }

    pub fn end(&mut self) {
        self.tasks.clear();
    }
}
