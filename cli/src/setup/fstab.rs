//! Brickyard's own lines in `/etc/fstab`, which have the option `x-brickyard`.
//!
//! 1. All other lines stay byte for byte, and a mount point that one of them has is refused.
//! 2. The file is replaced atomically, and keeps its mode and its owner.
//! 3. Each of our lines has `nofail`, so a dead disk or cluster does not stop the boot.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use super::step::{Step, shell_line};

const FSTAB: &str = "/etc/fstab";
const MARK: &str = "x-brickyard";
/// The escapes that both `mount` and systemd know.
const ESCAPES: [[&str; 2]; 4] = [["\\", "\\134"], [" ", "\\040"], ["\t", "\\011"], ["\n", "\\012"]];

/// One line, without its escapes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub source: String,
    pub target: PathBuf,
    pub kind: String,
    pub options: String,
}

impl Line {
    /// The cluster's mount. A shutdown unmounts it before it stops the units `after`.
    pub fn cluster(servers: &[SocketAddr], target: &Path, options: &[String], after: &[String]) -> Line {
        let mut all = vec!["_netdev,noatime,wait=600,x-systemd.mount-timeout=11min".to_owned()];
        all.extend_from_slice(options);
        all.extend(after.iter().map(|unit| {
            let suffix = if unit.ends_with(".service") { "" } else { ".service" };
            format!("x-systemd.after={unit}{suffix}")
        }));
        Line::new(
            format!("{}:/", crate::connect::address::list(servers)),
            target,
            "brickyard",
            &all.join(","),
        )
    }

    /// A line of ours.
    pub fn new(source: String, target: &Path, kind: &str, options: &str) -> Line {
        let options = format!("{options},nofail,{MARK}");
        Line { source, target: target.to_owned(), kind: kind.to_owned(), options }
    }

    fn parse(text: &[u8]) -> Option<Line> {
        let unescape = |field: &str| {
            ESCAPES.iter().rev().fold(field.to_owned(), |field, [plain, code]| field.replace(code, plain))
        };
        let text = String::from_utf8_lossy(text);
        let mut fields = text.split_ascii_whitespace().map(unescape);
        Some(Line {
            source: fields.next().filter(|source| !source.starts_with('#'))?,
            target: fields.next()?.into(),
            kind: fields.next()?,
            options: fields.next().unwrap_or_default(),
        })
    }

    pub fn is_ours(&self) -> bool {
        self.has_option(MARK)
    }

    pub fn has_option(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option == name)
    }
}

impl fmt::Display for Line {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for field in [&self.source, &*self.target.to_string_lossy(), &self.kind, &self.options] {
            let field =
                ESCAPES.iter().fold(field.to_owned(), |field, [plain, code]| field.replace(plain, code));
            write!(out, "{field} ")?;
        }
        out.write_str(if self.kind == "ext4" { "0 2" } else { "0 0" })
    }
}

fn read(file: &Path) -> Result<Vec<u8>> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read.with_context(|| format!("cannot read {}", file.display())),
    }
}

/// All lines, also the administrator's.
pub fn all() -> Result<Vec<Line>> {
    Ok(read(Path::new(FSTAB))?.split(|byte| *byte == b'\n').filter_map(Line::parse).collect())
}

pub fn ours() -> Result<Vec<Line>> {
    Ok(all()?.into_iter().filter(Line::is_ours).collect())
}

/// Fails if a path lies below a mount point of Brickyard that is not mounted. Files there would go to the system disk.
///
/// # Errors
/// That, or the tables cannot be read.
pub fn ensure_mounted(path: &Path) -> Result<()> {
    let path = std::path::absolute(path)?;
    for line in
        all()?.iter().filter(|line| line.kind.ends_with("brickyard") && path.starts_with(&line.target))
    {
        let target = super::checks::real_path(&line.target)?;
        ensure!(
            files::mounts::read()?.iter().any(|mount| mount.is_brickyard() && mount.path == target),
            "{0} is not mounted: run `systemctl start {0}`, or `brickyard join` if the host or its servers have changed",
            line.target.display()
        );
    }
    Ok(())
}

/// Adds a line, or puts it in the place of our line for the same mount point.
pub fn addition(line: &Line) -> Step {
    let shown = format!("{} >>{FSTAB}", shell_line(["printf", r"%s\n", &line.to_string()]));
    let added = line.clone();
    let sought = line.clone();
    Step::call(shown, move || edit(Path::new(FSTAB), &added.target, Some(&added)))
        .unless(move || Ok(all()?.contains(&sought)))
}

/// Removes a line of ours.
pub fn removal(line: &Line) -> Step {
    let target = line.target.clone();
    let shown = shell_line(["sed", "-i", &format!(r"\| {} {} |d", target.display(), line.kind), FSTAB]);
    Step::call(shown, move || edit(Path::new(FSTAB), &target, None))
}

fn edit(file: &Path, target: &Path, wanted: Option<&Line>) -> Result<()> {
    let failed = || format!("cannot write {}", file.display());
    let file = if file.exists() { file.canonicalize().with_context(failed)? } else { file.to_owned() };
    // The lock is on the directory, because the file is replaced.
    let dir = File::open(file.with_file_name("")).with_context(failed)?;
    dir.lock().with_context(failed)?;
    let old = read(&file)?;
    let mut missing = wanted.map(|line| format!("{line}\n"));
    let mut new = Vec::new();
    for text in old.split_inclusive(|byte| *byte == b'\n') {
        match Line::parse(text).filter(|line| line.target == target) {
            Some(line) if line.is_ours() => new.extend(missing.take().unwrap_or_default().bytes()),
            Some(_) if wanted.is_some() => {
                bail!("{} has another line for {}: remove that line", file.display(), target.display())
            }
            _ => new.extend(text),
        }
    }
    if let Some(line) = missing {
        new.extend(new.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
        new.extend(line.bytes());
    }
    if new == old {
        return Ok(());
    }
    replace(&file, &new).and_then(|()| dir.sync_all()).with_context(failed)
}

fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = file.with_extension("brickyard-new");
    let mut draft = File::create(&path)?;
    let mut mode = 0o644;
    if file.exists() {
        let old = file.metadata()?;
        fchown(&draft, Some(old.uid()), Some(old.gid()))?;
        mode = old.mode();
    }
    draft.set_permissions(fs::Permissions::from_mode(mode))?;
    draft.write_all(bytes)?;
    draft.sync_all()?;
    fs::rename(path, file)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const OTHERS: &[u8] =
        b"# caf\xe9\r\n\n  UUID=1\t/   ext4 defaults 0 1\n#a /mnt/b c x-brickyard\nx:/ /home/ nfs";

    fn line(server: &str, target: &str) -> Line {
        let after = ["brickyard-brick@disk1".to_owned()];
        Line::cluster(&[server.parse().unwrap()], Path::new(target), &["class=ha".to_owned()], &after)
    }

    #[test]
    fn only_our_lines_change() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("fstab");
        fs::write(dir.path().join("real"), OTHERS).unwrap();
        std::os::unix::fs::symlink("real", &file).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o664)).unwrap();
        let first = line("10.0.0.1:7000", "/mnt/b");
        let updated = line("10.0.0.2:7000", "/mnt/b");
        let second = line("10.0.0.1:7000", "/mnt/c");
        for line in [&first, &second, &first, &updated] {
            edit(&file, &line.target, Some(line)).unwrap();
        }
        assert_eq!(
            fs::read(&file).unwrap(),
            [OTHERS, format!("\n{updated}\n{second}\n").as_bytes()].concat()
        );

        let taken = line("10.0.0.1:7000", "/home");
        let error = edit(&file, &taken.target, Some(&taken)).unwrap_err();
        assert!(error.to_string().contains("another line for /home"), "{error}");
        for target in ["/mnt/b", "/mnt/b", "/mnt/c/", "/home", "/"] {
            edit(&file, Path::new(target), None).unwrap();
        }
        assert_eq!(fs::read(&file).unwrap(), [OTHERS, b"\n"].concat());
        assert!(file.is_symlink());
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o664);
    }

    #[test]
    fn findmnt_reads_any_mount_point_back() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("fstab");
        for target in ["/mnt/a b", "/mnt/a\tb\nc /d e", "/mnt/a\\040b\\", "/mnt/#é,\"x"] {
            let line = line("[fd00::1]:7000", target);
            edit(&file, &line.target, Some(&line)).unwrap();
            assert_eq!(Line::parse(&fs::read(&file).unwrap()).as_ref(), Some(&line));
            let table =
                crate::setup::step::output(["findmnt", "--json", "-F", file.to_str().unwrap()]).unwrap();
            let table: serde_json::Value = serde_json::from_str(&table).unwrap();
            assert_eq!(table["filesystems"][0]["target"], target);
            edit(&file, &line.target, None).unwrap();
        }
    }
}
