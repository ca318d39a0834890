//! The group `commands`: what users repeat all day, with cold and with warm caches.
//!
//! Root owns the files. The kernel makes further requests for a user who does not, so each step also runs as `nobody`.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::run::{NOBODY, need};
use brickyard_tests::wait;
use rustix::process::{Gid, Uid};

use super::bench::{Bench, sync_dir};
use super::scale::Scale;
use super::source_tree::SourceTree;
use crate::measure::{median_ms, ms, output_of};
use crate::python;

const WARM_RUNS: usize = 7;
/// The files that the warm `stat` visits in turn.
const STAT_FILES: usize = 20;
/// Each user, with the ending of the ids of the user's rows.
const USERS: [(u32, &str); 2] = [(0, ""), (NOBODY, "-user")];
/// The mtime of the sources, in seconds since 1970. Git compares the content of a file that is as new as its index.
const SOURCE_TIME_S: u64 = 1_600_000_000;

#[derive(Debug, Clone, Copy)]
enum Program {
    Import,
    Git,
    Make,
}

/// The directories on the mount.
struct Workspace {
    /// Has a Python environment for each user, so that no cold import finds its data in the cache of a server.
    environments: PathBuf,
    project: PathBuf,
    /// A local directory with Git's configuration.
    home: PathBuf,
}

/// The sources of the project that `git` and `make` work on.
pub fn sources(scale: Scale) -> SourceTree {
    SourceTree::new(scale.tree_files / 4)
}

/// Measures the rows of the group. The costs are per command, or per `stat`.
pub fn run(bench: &mut Bench) -> Result<()> {
    need(&[("git", "git"), ("make", "make")])?;
    let (workshop, tree) = (Workshop::new()?, sources(bench.scale));
    let workspace = Workspace::unpack(bench, &tree, workshop.path())?;
    for (uid, suffix) in USERS {
        for program in [Program::Import, Program::Git, Program::Make] {
            let id = |cache: &str| format!("{program:?}-{cache}{suffix}").to_lowercase();
            bench.drop_caches()?;
            // The programs return to the page cache first, so that the step reads only from the mount.
            load_programs()?;
            let (cold, step) = bench.time(|| workspace.time(program, uid))?;
            bench.record(&id("cold"), ms(cold), Some(step.cost))?;
            let (warm, step) = bench
                .time(|| (0..WARM_RUNS).map(|_| workspace.time(program, uid)).collect::<Result<Vec<_>>>())?;
            bench.record(&id("warm"), median_ms(&warm), Some(step.cost.per(WARM_RUNS as f64)))?;
        }
        let files = tree.files.iter().take(STAT_FILES);
        let files: Vec<_> = files.map(|(path, bytes)| (workspace.project.join(path), *bytes)).collect();
        repeat_stat(&files, uid, Duration::ZERO)?;
        let duration = Duration::from_secs(bench.scale.random_s) / 2;
        let (count, step) = bench.time(|| repeat_stat(&files, uid, duration))?;
        let rate = count / step.elapsed.as_secs_f64();
        bench.record(&format!("stat-warm{suffix}"), rate, Some(step.cost.per(count)))?;
    }
    Ok(())
}

fn load_programs() -> Result<()> {
    output_of(Command::new("/usr/bin/python3").args([
        "-I",
        "-c",
        "import ctypes, inspect, pathlib, pickle, typing",
    ]))?;
    ["git", "make"].iter().try_for_each(|program| output_of(Command::new(program).arg("--version")).map(drop))
}

impl Workspace {
    /// Prepares the trees in the local directory `home`, and unpacks them on the first mount.
    fn unpack(bench: &mut Bench, tree: &SourceTree, home: &Path) -> Result<Workspace> {
        let settings = "[safe]\ndirectory = *\n[user]\nname = bench\nemail = bench@example.org\n";
        fs::write(home.join(".gitconfig"), settings)?;
        let unpack = |archive: &Path, name: &str| -> Result<PathBuf> {
            let dir = bench.create_dir(0, name)?;
            output_of(Command::new("tar").arg("xf").arg(archive).arg("-C").arg(&dir))?;
            sync_dir(&dir)?;
            Ok(dir)
        };
        let python = python::pack(home)?;
        for (uid, _) in USERS {
            unpack(&python, &format!("python-{uid}"))?;
        }
        let project = unpack(&pack_project(tree, home)?, "project")?;
        // Git's index has to match the inodes as a new mount shows them, or `git status` reads every source.
        bench.drop_caches()?;
        output_of(git(home, &project).args(["update-index", "--refresh"]))?;
        Ok(Workspace { environments: bench.path(0, ""), project, home: home.to_owned() })
    }

    /// Runs a program once, verifies its output, and returns its duration.
    fn time(&self, program: Program, uid: u32) -> Result<Duration> {
        let environment = self.environments.join(format!("python-{uid}"));
        let mut command = match program {
            Program::Import => python::import(&environment),
            Program::Git => git(&self.home, &self.project),
            Program::Make => Command::new("make"),
        };
        if matches!(program, Program::Git) {
            command.args(["--no-optional-locks", "status", "--porcelain"]);
        }
        command.current_dir(&self.project).env_remove("MAKELEVEL").env_remove("MAKEFLAGS").uid(uid).gid(uid);
        let start = Instant::now();
        let output = output_of(&mut command)?;
        let elapsed = start.elapsed();
        match program {
            Program::Import => python::check_import(&output, &environment)?,
            Program::Git => ensure!(output.is_empty(), "git finds changes:\n{output}"),
            Program::Make => ensure!(output.contains("Nothing to be done"), "make finds work:\n{output}"),
        }
        Ok(elapsed)
    }
}

fn git(home: &Path, dir: &Path) -> Command {
    let mut command = Command::new("git");
    command.current_dir(dir).env("HOME", home).env("GIT_CONFIG_NOSYSTEM", "1").env_remove("XDG_CONFIG_HOME");
    command
}

/// Creates a committed and completely built project below `home`, and returns the path of its archive.
fn pack_project(tree: &SourceTree, home: &Path) -> Result<PathBuf> {
    let (dir, archive) = (home.join("project"), home.join("project.tar"));
    tree.create(&dir)?;
    let mut objects = String::new();
    for (source, _) in &tree.files {
        let (object, time) = (source.with_extension("o"), UNIX_EPOCH + Duration::from_secs(SOURCE_TIME_S));
        File::open(dir.join(source))?.set_modified(time)?;
        File::create(dir.join(&object))?.set_modified(time + Duration::from_secs(1))?;
        objects += &format!(" {}", object.display());
    }
    for (name, text) in [("Makefile", format!("all:{objects}\n")), (".gitignore", "*.o\n".to_owned())] {
        fs::write(dir.join(name), text)?;
    }
    for step in ["init -q", "add .", "commit -q -m sources", "repack -q -a -d"] {
        output_of(git(home, &dir).args(step.split(' ')))?;
    }
    output_of(Command::new("tar").arg("cf").arg(&archive).args(["--sort=name", "-C"]).arg(&dir).arg("."))?;
    Ok(archive)
}

/// Calls `stat` on each file in turn, at least once and for the given time. Returns the number of calls.
fn repeat_stat(files: &[(PathBuf, u64)], uid: u32, duration: Duration) -> Result<f64> {
    let repeat = || {
        // These calls change only the thread, which ends afterwards.
        rustix::thread::set_thread_groups(&[])?;
        rustix::thread::set_thread_gid(Gid::from_raw(uid))?;
        rustix::thread::set_thread_uid(Uid::from_raw(uid))?;
        let (start, mut count) = (Instant::now(), 0);
        while count == 0 || start.elapsed() < duration {
            for (path, bytes) in files {
                let found = fs::metadata(path).with_context(|| format!("cannot stat {}", path.display()))?;
                ensure!(found.len() == *bytes, "{} has the wrong size", path.display());
            }
            count += files.len();
        }
        Ok(count as f64)
    };
    Ok(wait::together(vec![repeat])?.iter().sum())
}
