//! `vm cp`: a file or a directory between this machine and a guest, through the guest's agent.
//!
//! 1. A copied file replaces the old one whole or not at all (`a_file_replaces_the_old_one_and_keeps_its_mode`).
//! 2. The guest chooses no path on this machine. The entries of a directory stay inside it (see `archive`).
//! 3. A copy gives a file no new class of readers (`a_copy_opens_no_private_file`).

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use files::shell::quote;
use files::{At, Error, Result, disk, refuse};
use ha::stream::CHUNK_BYTES;

use super::Client;
use super::session::Session;
use crate::access;
use crate::archive::{self, Old, Omissions, Packer, Rule};
use crate::image::Progress;
use crate::stream_kind::Kind;

/// The longest first line of a download.
const HEADER_MAX: u64 = 16;

/// A path in a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestPath {
    /// The VM's name.
    pub vm: String,
    /// The path. A relative one starts at `/`.
    pub path: String,
}

impl GuestPath {
    /// The path as a word that no program takes for an option.
    fn word(&self) -> String {
        quote(&format!("/{}", self.path.trim_start_matches('/')))
    }
}

/// What a copy has done.
#[derive(Debug, Default)]
pub struct Copied {
    /// The bytes that were transferred.
    pub bytes: u64,
    /// One line for each entry of a kind that is never copied.
    pub skipped: Vec<String>,
}

/// The name that a source gets in an existing directory. `DIR/.` has none, and stands for the content of `DIR`.
fn last_name(path: &Path) -> Option<&Path> {
    let ends_with_dot = path.as_os_str().as_encoded_bytes().ends_with(b"/.");
    path.file_name().filter(|_| !ends_with_dot).map(Path::new)
}

/// Shell code that sets `to` to the path of the copy.
fn choose_target(to: &GuestPath, name: Option<&str>) -> String {
    format!("set -e\nto={}\n[ ! -d \"$to\" ] || to=${{to%/}}/{}\n", to.word(), quote(name.unwrap_or(".")))
}

/// Shell code that replaces the file `$to` by its input. An existing file keeps its owner and mode.
fn receive_file(mode: u32) -> String {
    format!(
        r#"if [ -L "$to" ] || {{ [ -e "$to" ] && [ ! -f "$to" ]; }}; then echo "$to is not a regular file" >&2; exit 1; fi
dir=${{to%/*}}
[ -d "$dir/" ] || {{ echo "$dir: No such file or directory" >&2; exit 1; }}
new=$(mktemp "$dir/.brickyard.XXXXXX")
trap 'rm -f "$new"' EXIT
trap 'exit 1' TERM
cat >"$new"
if [ -e "$to" ]; then chown "$(stat -c %u:%g "$to")" "$new"; chmod "$(stat -c %a "$to")" "$new"; else chmod {mode:o} "$new"; fi
sync "$new"
mv -f "$new" "$to"
"#
    )
}

/// Shell code that extracts its input into the directory `$to`. With `-o`, an existing directory keeps its owner.
fn receive_directory(mode: u32, is_empty: bool) -> String {
    // BusyBox's tar fails on an empty archive.
    let extract = if is_empty { "cat >/dev/null" } else { r#"tar -xof - -C "$to""# };
    format!("[ -d \"$to\" ] || mkdir -m {mode:o} \"$to\"\n{extract}\n")
}

/// Shell code that prints a line with the type and the mode, and then the file or an archive of the directory.
fn send(from: &GuestPath) -> String {
    format!(
        r#"set -e
from={}
if [ -d "$from" ]; then stat -L -c d%a "$from"; tar -cf - -C "$from" .
elif [ -f "$from" ]; then stat -L -c f%a "$from"; cat "$from"
else echo "$from: no such file or directory" >&2; exit 1; fi
"#,
        from.word()
    )
}

/// The output of a command in a guest. It ends with an error unless the command succeeds.
struct Output<'a, 'b> {
    session: Session<'a>,
    progress: &'a mut Progress<'b>,
    /// The size of the whole copy, or 0 if it is unknown.
    total: u64,
    received: u64,
    unread: io::Cursor<Vec<u8>>,
    errors: Vec<u8>,
    /// How the command has ended.
    end: Option<Result<()>>,
}

impl<'a, 'b> Output<'a, 'b> {
    fn new(session: Session<'a>, total: u64, progress: &'a mut Progress<'b>) -> Self {
        let (unread, errors) = Default::default();
        Output { session, progress, total, received: 0, unread, errors, end: None }
    }

    /// Waits for the command's end. Its own failure says more than that of the output's reader.
    fn finish<T>(mut self, read: Result<T>) -> Result<(T, Copied)> {
        let read = read.and_then(|value| {
            io::copy(&mut self, &mut io::sink()).map(|_| value).at("read", Path::new("the guest's output"))
        });
        let value = self.end.unwrap_or(Ok(())).and(read)?;
        let said = String::from_utf8_lossy(&self.errors);
        let skipped = said.lines().map(|line| line.replace(char::is_control, " ")).collect();
        Ok((value, Copied { bytes: self.received + self.session.fed(), skipped }))
    }
}

impl Read for Output<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match (self.unread.read(buffer)?, &self.end) {
                (0, None) if !buffer.is_empty() => {}
                (0, Some(Err(error))) => return Err(io::Error::other(error.to_string())),
                (length, _) => return Ok(length),
            }
            let next = match (self.progress)(self.received + self.session.fed(), self.total) {
                true => self.session.next_output(&mut self.errors),
                false => refuse("interrupted".into()),
            };
            match next {
                Ok(Some(bytes)) => {
                    self.received += bytes.len() as u64;
                    self.unread = io::Cursor::new(bytes);
                }
                end => self.end = Some(end.map(drop)),
            }
        }
    }
}

/// Stores what the script of [`send`] prints as `to`.
fn store(output: impl Read, to: &Path) -> Result<Omissions> {
    let (mut output, mut header) = (BufReader::new(output), String::new());
    output.by_ref().take(HEADER_MAX).read_line(&mut header).at("read", Path::new("the guest's output"))?;
    let mode = header.get(1..).and_then(|digits| u32::from_str_radix(digits.trim_end(), 8).ok());
    let found = disk::optional(to.symlink_metadata().at("stat", to))?;
    let allowed = access::readers(!access::umask());
    match (header.get(..1), mode, found) {
        (Some("d"), Some(mode), found) => {
            // The entries of a private directory may rely on it, and an existing one does not get its mode.
            let allowed = if found.is_some() { allowed & access::readers(mode) } else { allowed };
            if found.is_none() {
                DirBuilder::new().mode((mode & 0o777) | 0o700).create(to).at("make directory", to)?;
            } else if !found.is_some_and(|found| found.is_dir()) {
                return refuse(format!("{} is not a directory", to.display()));
            }
            let mut omissions = Omissions::default();
            archive::extract(output, to, Rule::Copy { allowed }, |_| true, &mut omissions)
                .at("copy to", to)?;
            Ok(omissions)
        }
        (Some("f"), Some(_), Some(found)) if !found.is_file() => {
            refuse(format!("{} is not a regular file", to.display()))
        }
        (Some("f"), Some(mode), found) => {
            let mode = found.as_ref().map_or(mode & allowed, MetadataExt::mode);
            let stored =
                archive::replace_file(to, Old::Anything, mode, |file| io::copy(&mut output, file).map(drop));
            stored.at("write", to).map(|()| Omissions::default())
        }
        _ => refuse("the guest's answer is invalid: it needs stat, cat and tar".into()),
    }
}

impl Client {
    /// Copies a file or a directory into a guest, which has `patience` to boot.
    ///
    /// # Errors
    /// As for [`Client::exec`], a file cannot be read or written, or `progress` interrupts.
    pub fn copy_in(
        &self,
        from: &Path,
        to: &GuestPath,
        patience: Duration,
        progress: &mut Progress<'_>,
    ) -> Result<Copied> {
        let mut file = File::open(from).at("open", from)?;
        let (found, from) = (file.metadata().at("stat", from)?, from.to_owned());
        let unnamed = || Error::Refused(format!("the name of {from:?} is not UTF-8"));
        let name = last_name(&from).map(|name| name.to_str().ok_or_else(unnamed)).transpose()?;
        let (mode, is_dir) = (found.mode() & 0o777, found.is_dir());
        let receive = match is_dir {
            true => receive_directory(mode, fs::read_dir(&from).at("list", &from)?.next().is_none()),
            false => receive_file(mode),
        };
        let script = choose_target(to, name) + &receive;
        let (mut session, sender) = self.open_session(&to.vm, Kind::Upload, vec![script], patience)?;
        let (report, skipped) = mpsc::channel();
        session.feed(sender, move |to| {
            let mut to = BufWriter::with_capacity(CHUNK_BYTES, to);
            if is_dir {
                let mut packer = Packer::new(&mut to);
                // The receiver is gone only if the copy has failed.
                let _ = report.send(packer.add_tree(&from)?);
                packer.finish().at("copy", &from)?;
            } else {
                io::copy(&mut file, &mut to).at("copy", &from)?;
            }
            to.flush().at("copy", &from)
        })?;
        let ((), mut copied) =
            Output::new(session, if is_dir { 0 } else { found.len() }, progress).finish(Ok(()))?;
        copied.skipped.extend(skipped.try_iter().flatten());
        Ok(copied)
    }

    /// Copies a file or a directory out of a guest.
    ///
    /// # Errors
    /// As for [`Client::copy_in`]. The error names each entry that has failed.
    pub fn copy_out(
        &self,
        from: &GuestPath,
        to: &Path,
        patience: Duration,
        progress: &mut Progress<'_>,
    ) -> Result<Copied> {
        let to: PathBuf = match last_name(Path::new(&from.path)) {
            _ if !to.is_dir() => to.to_owned(),
            name => to.join(name.unwrap_or(Path::new("."))),
        };
        let (session, _) = self.open_session(&from.vm, Kind::Download, vec![send(from)], patience)?;
        let mut output = Output::new(session, 0, progress);
        let stored = store(&mut output, &to);
        let (Omissions { failed, skipped, .. }, mut copied) = output.finish(stored)?;
        if !failed.is_empty() {
            return refuse(format!("these entries were not copied: {}", failed.join("; ")));
        }
        copied.skipped.extend(skipped);
        Ok(copied)
    }
}

/// A shell of this machine plays the guest.
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Command, Stdio};

    use super::*;

    fn in_guest(path: &Path) -> GuestPath {
        GuestPath { vm: "a".into(), path: path.to_str().unwrap().into() }
    }

    fn shell(script: &str, input: &[u8]) -> std::process::Output {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(input).and_then(|()| io::Seek::rewind(&mut file)).unwrap();
        Command::new("sh").args(["-c", script]).stdin(Stdio::from(file)).output().unwrap()
    }

    #[test]
    fn a_file_replaces_the_old_one_and_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (name, back) = ("-it's a $(file)", dir.path().join("back"));
        let path = dir.path().join(name);
        for (text, mode) in [("first", 0o640), ("second", 0o777)] {
            let script = choose_target(&in_guest(dir.path()), Some(name)) + &receive_file(mode);
            assert!(shell(&script, text.as_bytes()).status.success());
            store(&shell(&send(&in_guest(&path)), b"").stdout[..], &back).unwrap();
            for copy in [&path, &back] {
                let mode = copy.metadata().unwrap().permissions().mode() & 0o777;
                assert_eq!((fs::read_to_string(copy).unwrap().as_str(), mode), (text, 0o640));
            }
        }
        let broken = (&b"f644\npart"[..]).chain(File::open(dir.path()).unwrap());
        assert!(store(broken, &back).is_err());
        assert_eq!(
            (fs::read(&back).unwrap(), disk::paths(dir.path()).unwrap().len()),
            (b"second".to_vec(), 2)
        );
    }

    #[test]
    fn a_copy_opens_no_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let run = |script: &str| shell(&format!("set -e; umask 022; cd {:?}; {script}", dir.path()), b"");
        let fill = "mkdir open host; mkdir -m 700 closed; touch open/old closed/key host/old; chmod 755 open/old; chmod 600 host/old";
        assert!(run(fill).status.success());
        for source in ["open", "closed"] {
            let sent = shell(&send(&in_guest(&dir.path().join(source))), b"").stdout;
            assert!(store(&sent[..], &dir.path().join("host")).unwrap().failed.is_empty());
        }
        assert_eq!(run("stat -c %a host/old host/key").stdout, b"700\n600\n");
    }

    #[test]
    fn a_missing_directory_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["missing/", "missing/file"] {
            let script = choose_target(&in_guest(&dir.path().join(name)), Some("x")) + &receive_file(0o644);
            let said = String::from_utf8(shell(&script, b"new").stderr).unwrap();
            assert_eq!(said, format!("{}/missing: No such file or directory\n", dir.path().display()));
        }
    }

    #[test]
    fn neither_side_writes_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (link, target) = (dir.path().join("link"), dir.path().join("target"));
        fs::write(&target, "old").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let script = choose_target(&in_guest(&link), Some("x")) + &receive_file(0o644);
        assert!(!shell(&script, b"new").status.success());
        assert!(store(&b"f644\nnew"[..], &link).is_err() && store(&b"d755\n"[..], &link).is_err());
        assert_eq!(fs::read(&link).unwrap(), b"old");
    }

    #[test]
    fn a_final_dot_stands_for_a_directorys_content() {
        let names = ["a/b", "a/b/", "a/b/.", ".", "..", "/"].map(|path| last_name(Path::new(path)));
        assert_eq!(names, [Some(Path::new("b")), Some(Path::new("b")), None, None, None, None]);
    }
}
