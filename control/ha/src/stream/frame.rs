//! The frames of a stream.
//!
//! ```text
//! length of the rest (u32, little-endian) | CRC32C of the rest (u32) | kind (u8) | content
//! ```
//!
//! The content is data for the kinds 1 to 3, and a [`Frame`] in JSON for the kind 0. The kind 4 has a task's rank (u32), and
//! then another kind with its content. The kind 5 has the number of an X connection (u32), and then data.
//!
//! A program ignores an unknown field, and fails at an unknown frame. So a field of [`Step`] has to ask for a new frame.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use files::{Error, Result, shown};
use serde::{Deserialize, Serialize};

use super::direct::Offer;
use super::terminal::Size;

/// The largest frame. The first one holds a command and an environment.
pub(super) const FRAME_MAX: u64 = 4 << 20;

/// What the server end is to run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// Empty for a login shell.
    pub words: Vec<String>,
    /// The words are a program and its arguments, and not text for a shell.
    pub no_shell: bool,
    /// Variables for the command.
    pub environment: BTreeMap<String, String>,
    /// The working directory, if the client names one.
    pub directory: Option<String>,
    /// The command gets a terminal of this size.
    pub terminal: Option<Size>,
    /// Set by `srun`: the command runs once for each task. Only the task of rank 0 gets the terminal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<Step>,
}

/// The part of one call of `srun` that runs on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Variables for all tasks. They replace the job's.
    pub variables: BTreeMap<String, String>,
    /// The client's umask.
    pub umask: u32,
    /// Output files keep their content.
    pub appends: bool,
    /// The tasks on this host.
    pub tasks: Vec<Task>,
    /// The step's CPUs and GPUs. The task server turns them into those of each task.
    #[serde(default)]
    pub placement: Option<String>,
    /// The most memory of all tasks on this host; 0 means no limit.
    #[serde(default)]
    pub memory_bytes: u64,
    /// The client wants [`Frame::Usage`].
    #[serde(default)]
    pub reports_usage: bool,
    /// What MPI programs are told.
    #[serde(default)]
    pub mpi: Option<Box<pmi::Plan>>,
    /// The tasks get a display that leads to the client's.
    #[serde(default)]
    pub forwards_x11: bool,
    /// A connection for the further frames. The server answers in its segment if it does not take it.
    #[serde(default)]
    pub offer: Option<Box<Offer>>,
}

/// One copy of a step's command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Its number among the tasks on all hosts.
    pub rank: u32,
    /// Its own variables.
    pub variables: BTreeMap<String, String>,
    /// The files of its standard input, output and error. `None` connects one to the client.
    pub files: [Option<String>; 3],
    /// Its own command, in a step that has none for all tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub words: Vec<String>,
    /// The host's CPUs to which it is bound. Empty means no binding.
    #[serde(skip)]
    pub cpus: Vec<u32>,
    /// Lines for the client's standard error.
    #[serde(skip)]
    pub notice: String,
}

/// What the tasks on one host have used so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// CPU time in user mode.
    pub user_ms: u64,
    /// CPU time in the kernel.
    pub system_ms: u64,
    /// The peak memory of the largest task.
    pub max_rss_bytes: u64,
    /// The rank of that task.
    pub max_rss_task: u32,
    /// The sum of the peak memory of each task.
    pub total_rss_bytes: u64,
    /// The bytes that they have read.
    pub read_bytes: u64,
    /// The bytes that they have written.
    pub written_bytes: u64,
    /// They have reached a memory limit.
    pub is_out_of_memory: bool,
}

/// One message of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Frame {
    /// The client's first frame.
    Start(Start),
    /// Bytes for the command's standard input.
    Input(Vec<u8>),
    /// The end of the standard input.
    InputEnd,
    /// The new size of the client's terminal.
    Resize(Size),
    /// The server's first frame.
    Started,
    /// Bytes from the command's standard output.
    Output(Vec<u8>),
    /// Bytes from the command's standard error.
    Errors(Vec<u8>),
    /// The server's last frame: the exit status, or 128 + signal.
    Exit(i32),
    /// A frame about the task of this rank: its output, and last [`Frame::Exit`] or [`Frame::Killed`].
    Of(u32, Box<Frame>),
    /// This signal has ended a task.
    Killed(i32),
    /// A signal for all tasks.
    Signal(i32),
    /// All tasks have been given one more [`Frame::Input`].
    InputTaken,
    /// The variables of a job that only holds an allocation. The client ends that job with [`Frame::Exit`].
    Granted(BTreeMap<String, String>),
    /// The usage of a step's tasks. The last one comes before the end of the last task.
    Usage(Usage),
    /// A message between the host's server for MPI programs and the client.
    Mpi(pmi::Message),
    /// A task has made the X connection of this number. The bytes are its byte order and its protocol version.
    X11Open(u32, [u8; 6]),
    /// Bytes of the X connection of this number. No bytes are its end.
    X11(u32, Vec<u8>),
}

impl Frame {
    /// Its kind and its content.
    fn body(&self) -> serde_json::Result<Vec<u8>> {
        Ok(match self {
            Frame::Input(data) => [&[1], &data[..]].concat(),
            Frame::Output(data) => [&[2], &data[..]].concat(),
            Frame::Errors(data) => [&[3], &data[..]].concat(),
            Frame::Of(rank, frame) => [&[4], &rank.to_le_bytes()[..], &frame.body()?[..]].concat(),
            Frame::X11(number, data) => [&[5], &number.to_le_bytes()[..], &data[..]].concat(),
            other => [vec![0], serde_json::to_vec(other)?].concat(),
        })
    }

    fn from_body(kind: u8, content: &[u8]) -> serde_json::Result<Frame> {
        Ok(match (kind, content.split_first_chunk::<4>()) {
            (1, _) => Frame::Input(content.to_vec()),
            (2, _) => Frame::Output(content.to_vec()),
            (3, _) => Frame::Errors(content.to_vec()),
            (4, Some((rank, [kind @ 0..=3, content @ ..]))) => {
                Frame::Of(u32::from_le_bytes(*rank), Box::new(Frame::from_body(*kind, content)?))
            }
            (5, Some((number, data))) => Frame::X11(u32::from_le_bytes(*number), data.to_vec()),
            _ => serde_json::from_slice(content)?,
        })
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let rest = self.body().map_err(|error| Error::Config(error.to_string()))?;
        if rest.len() as u64 + 8 > FRAME_MAX {
            return Err(Error::Config(format!(
                "the command and its environment have more than {} MiB",
                FRAME_MAX >> 20
            )));
        }
        Ok([&(rest.len() as u32).to_le_bytes(), &crc32c::crc32c(&rest).to_le_bytes(), &rest[..]].concat())
    }

    /// Adds the whole frames in `bytes` to `frames`, and returns their length.
    pub(super) fn decode_all(bytes: &[u8], path: &Path, frames: &mut VecDeque<Frame>) -> Result<usize> {
        let mut taken = 0;
        while let Some((frame, length)) = Frame::decode(&bytes[taken..], path)? {
            frames.push_back(frame);
            taken += length;
        }
        Ok(taken)
    }

    /// The first frame in `bytes`, with its length. `None` if it has not arrived whole.
    fn decode(bytes: &[u8], path: &Path) -> Result<Option<(Frame, usize)>> {
        let whole = || {
            let (length, rest) = bytes.split_first_chunk()?;
            let (crc, rest) = rest.split_first_chunk()?;
            let rest = rest.get(..u32::from_le_bytes(*length) as usize)?;
            rest.split_first().filter(|_| crc32c::crc32c(rest) == u32::from_le_bytes(*crc))
        };
        let Some((kind, content)) = whole() else { return Ok(None) };
        let frame = Frame::from_body(*kind, content).map_err(|error| Error::Format {
            path: shown(path),
            reason: format!("an unknown frame: {error}"),
        })?;
        Ok(Some((frame, 9 + content.len())))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_format_keeps_its_bytes_and_a_part_of_a_frame_is_none() {
        let (bytes, path) = (Frame::Exit(7).encode().unwrap(), Path::new("f"));
        assert_eq!((&bytes[..4], &bytes[8..]), (&[11, 0, 0, 0][..], &b"\0{\"exit\":7}"[..]));
        assert_eq!(Frame::decode(&bytes, path).unwrap(), Some((Frame::Exit(7), bytes.len())));
        for cut in 0..bytes.len() {
            let unwritten = [&bytes[..cut], &[0; 32]].concat();
            assert_eq!(
                [&bytes[..cut], &unwritten].map(|part| Frame::decode(part, path).unwrap()),
                [None, None]
            );
        }
    }

    #[test]
    fn a_frame_of_a_task_keeps_its_rank() {
        for inner in [Frame::Output(vec![]), Frame::Errors(vec![4, 0, 255]), Frame::Killed(9)] {
            let frame = Frame::Of(70_000, Box::new(inner));
            let bytes = frame.encode().unwrap();
            assert_eq!(Frame::decode(&bytes, Path::new("f")).unwrap(), Some((frame, bytes.len())));
        }
    }
}
