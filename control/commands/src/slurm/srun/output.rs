//! The output of all tasks, on its way to `srun`'s own or to files. The lines of two tasks never mix.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;

use steps::tasks::open_output;

use super::args::Args;
use super::step::{Route, Step};
use crate::Failure;

/// A line is passed on in pieces from this length on.
const LINE_MAX: usize = 64 << 10;

/// One task's standard output or error.
#[derive(Debug, Default)]
struct Lines {
    /// The place of its file.
    file: usize,
    label: String,
    is_buffered: bool,
    /// The beginning of a line.
    pending: Vec<u8>,
    /// A part of the current line has been written.
    is_inside: bool,
}

impl Lines {
    /// Returns what is to be written now. `None` is the end.
    fn pass(&mut self, data: Option<&[u8]>) -> Vec<u8> {
        self.pending.extend_from_slice(data.unwrap_or_default());
        let whole = self.pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let waits = self.is_buffered && data.is_some() && self.pending.len() - whole < LINE_MAX;
        let rest = self.pending.split_off(if waits { whole } else { self.pending.len() });
        let ready = std::mem::replace(&mut self.pending, rest);
        if self.label.is_empty() {
            return ready;
        }
        let mut labelled = Vec::new();
        for line in ready.split_inclusive(|byte| *byte == b'\n') {
            if !std::mem::replace(&mut self.is_inside, !line.ends_with(b"\n")) {
                labelled.extend_from_slice(self.label.as_bytes());
            }
            labelled.extend_from_slice(line);
        }
        labelled.extend((data.is_none() && std::mem::take(&mut self.is_inside)).then_some(b'\n'));
        labelled
    }
}

#[derive(Debug)]
pub(super) struct Output {
    files: Vec<File>,
    /// By rank.
    tasks: Vec<[Lines; 2]>,
}

impl Output {
    pub fn open(args: &Args, step: &Step) -> Result<Output, Failure> {
        let own = [io::stdout().as_fd().try_clone_to_owned()?, io::stderr().as_fd().try_clone_to_owned()?];
        let (mut files, mut places) = (Vec::from(own.map(File::from)), BTreeMap::new());
        for route in step.tasks.iter().flat_map(|(_, routes)| &routes[1..]) {
            if let Route::Shared(path) = route
                && !places.contains_key(path)
            {
                let file = open_output(path, step.appends, 0);
                files.push(file.map_err(|error| Failure::new(format!("Could not open {path}: {error}")))?);
                places.insert(path, files.len() - 1);
            }
        }
        let width = step.tasks.len().saturating_sub(1).to_string().len();
        let lines = |rank: usize, routes: &[Route; 3], stream: usize| Lines {
            // An error of the host about a file of its own goes to that of `srun`.
            file: if let Route::Shared(path) = &routes[stream + 1] { places[path] } else { stream },
            label: if args.has_labels && !args.has_terminal {
                format!("{rank:width$}: ")
            } else {
                String::new()
            },
            is_buffered: step.tasks.len() > 1 && !args.is_unbuffered && !args.has_terminal,
            ..Lines::default()
        };
        let tasks = step
            .tasks
            .iter()
            .enumerate()
            .map(|(rank, (_, routes))| [0, 1].map(|stream| lines(rank, routes, stream)));
        Ok(Output { files, tasks: tasks.collect() })
    }

    /// Passes on data of a task's output (0) or errors (1). `None` is their end.
    pub fn write(&mut self, rank: u32, stream: usize, data: Option<&[u8]>) -> io::Result<()> {
        let Some(lines) = self.tasks.get_mut(rank as usize).map(|both| &mut both[stream]) else {
            return Ok(());
        };
        let (bytes, file) = (lines.pass(data), &mut self.files[lines.file]);
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            match file.write(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(length) => rest = &rest[length..],
                // Another process may have made a shared terminal or pipe non-blocking.
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) =>
                {
                    std::thread::sleep(std::time::Duration::from_millis(10));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passed(label: &str, is_buffered: bool, pieces: &[&str]) -> Vec<String> {
        let mut lines = Lines { label: label.into(), is_buffered, ..Lines::default() };
        let pieces = pieces.iter().map(|piece| Some(piece.as_bytes())).chain([None]);
        pieces.map(|piece| String::from_utf8_lossy(&lines.pass(piece)).into_owned()).collect()
    }

    #[test]
    fn a_line_has_one_label_however_it_arrives() {
        let pieces = ["a", "b\n\nc", "d"];
        assert_eq!(passed("1: ", true, &pieces), ["", "1: ab\n1: \n", "", "1: cd\n"]);
        assert_eq!(passed("1: ", false, &pieces), ["1: a", "b\n1: \n1: c", "d", "\n"]);
        assert_eq!(passed("", true, &pieces), ["", "ab\n\n", "", "cd"]);
    }

    #[test]
    fn a_long_line_takes_bounded_memory() {
        let long = "x".repeat(LINE_MAX);
        assert_eq!(passed("", true, &[&long]), [long.as_str(), ""]);
    }
}
