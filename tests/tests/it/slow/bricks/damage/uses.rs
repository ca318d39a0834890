//! What people do with their files after an accident. Every command ends, and none fails on a file that `check` does not name.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::Run;
use brickyard_tests::cluster::binary;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::model::{Content, Failures, Model, PIECE, VOLUME, failed_pieces};

const LIMIT: Duration = Duration::from_secs(120);

/// Walks through a file with `SEEK_DATA` and `SEEK_HOLE`. No byte of the content may lie in a hole.
fn check_map(path: &Path, content: &Content) -> Result<()> {
    let file = File::open(path)?;
    let mut at = 0;
    while at < content.size {
        let data = match seek(&file, SeekFrom::Data(at as u64)) {
            Err(Errno::NXIO) => content.size,
            found => found? as usize,
        };
        for (number, piece) in content.pieces.range(at / PIECE..=data / PIECE) {
            let within = |offset: usize| offset.saturating_sub(number * PIECE).min(PIECE);
            ensure!(
                piece[within(at)..within(data)].iter().all(|byte| *byte == 0),
                "the hole {at}..{data} has data"
            );
        }
        if data == content.size {
            break;
        }
        at = seek(&file, SeekFrom::Hole(data as u64))? as usize;
        ensure!(at > data, "{data} is both data and a hole");
    }
    Ok(())
}

impl Model {
    /// Seeks in each live file, copies it in three ways, and truncates the copies.
    pub fn use_all(&mut self, failures: &Failures) -> Result<()> {
        let damaged = failures.paths();
        for (name, content) in self.live.clone() {
            let is_sound = !damaged.contains(&format!("/{VOLUME}/{name}"));
            self.use_file(&name, &content, is_sound).with_context(|| format!("{name}, sound: {is_sound}"))?;
        }
        Ok(())
    }

    fn use_file(&mut self, name: &str, content: &Content, is_sound: bool) -> Result<()> {
        check_map(&self.root.join(name), content)?;
        let copy = self.root.join("copy");
        for script in [
            r#"cp "$1" copy"#,
            r#""$0" clone "$1" copy"#,
            r#"tar --sparse -c "$1" | tar -x --transform "s/$1/copy/""#,
        ] {
            let run = Run::new("bash").args(["-o", "pipefail", "-c", script]).arg(binary()?).arg(name);
            let done = run.cwd(&self.root).limit(LIMIT).run()?;
            if is_sound {
                done.success()?;
                let mut shorter = content.clone();
                shorter.resize(self.below(content.size + 1));
                File::options().write(true).open(&copy)?.set_len(shorter.size as u64)?;
                ensure!(
                    failed_pieces(&copy, &shorter)? == BTreeSet::new(),
                    "`{script}` has made a damaged copy"
                );
            } else if done.status.success() {
                failed_pieces(&copy, content).context(script)?;
            }
            if copy.exists() {
                fs::remove_file(&copy)?;
            }
        }
        Ok(())
    }

    /// Rolls back to a snapshot, damaged or not. A quota that is used up refuses that only as a whole.
    pub fn roll_back(&mut self) -> Result<()> {
        let names = Vec::from_iter(self.snapshots.keys().cloned());
        let Some(goal) = self.rng.pick(&names).cloned() else { return Ok(()) };
        let run = |words: &[&str]| Run::new(binary()?).args(words).cwd(&self.root).limit(LIMIT).run();
        let size = if self.rng.chance(50) { "1M" } else { "none" };
        run(&["quota", "set", ".", "--size", size])?.success()?;
        let done = run(&["snapshot", "rollback", ".", &goal])?;
        run(&["quota", "set", ".", "--size", "none"])?.success()?;
        if size != "none" && done.error_text().contains("nothing was changed: the files do not fit") {
            return Ok(());
        }
        let said = done.success()?.text();
        let start =
            said.lines().find_map(|line| line.strip_prefix("took the snapshot ")).context("no snapshot")?;
        self.snapshot_command("delete", start)?;
        self.live = self.snapshots[&goal].clone();
        Ok(())
    }

    pub fn delete_snapshots(&mut self) -> Result<()> {
        std::mem::take(&mut self.snapshots).keys().try_for_each(|name| self.snapshot_command("delete", name))
    }

    pub fn delete_files(&mut self) -> Result<()> {
        Vec::from_iter(self.live.keys().cloned()).iter().try_for_each(|name| self.remove(name))
    }
}
