//! `./dev bench walks`: the commands that walk a tree, each beside a standard tool that does the same work.
//!
//! Both clusters have three namespace servers. The mounts and the page cache are cold at each command.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run, seed, snapshots};
use clap::{Args, ValueEnum};

use crate::args::{positive, selected};
use crate::cluster::{SHAPE, finish};
use crate::data::MIB;
use crate::measure::drop_caches;

const FILES_A_DIRECTORY: u64 = 100;
/// Every tenth file is too large for inline data.
const SMALL_BYTES: usize = 1000;
const LARGER_BYTES: usize = 20_000;
const SPARSE_BYTES: u64 = 1_000_000_000_000;
/// The sparse file has so many extents of 1 MiB.
const EXTENTS: u64 = 16;
const CHANGED_FILES: u64 = 10;

/// Times backup, restore, mirror, snapshot diff, rollback, check, warm and class apply
#[derive(Debug, Args)]
pub struct Options {
    /// The trees to measure [default: all]
    #[arg(long, value_name = "TREE", value_delimiter = ',')]
    only: Vec<Tree>,
    /// The files of the large tree
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = positive())]
    files: u64,
    /// The time after which a command counts as failed
    #[arg(long, value_name = "SECONDS", default_value_t = 900, value_parser = positive())]
    limit: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Tree {
    /// 1,000 files, beside the standard tools
    Small,
    /// As many files as --files says
    Large,
    /// One file of 1 TB with 16 MiB of data
    Sparse,
}

/// The clusters, and the directories that the scripts know as variables.
struct Stage {
    tree: Tree,
    first: HostCluster,
    second: HostCluster,
    volume: PathBuf,
    local: PathBuf,
    limit: Duration,
}

pub fn run(options: &Options) -> Result<()> {
    for tree in selected(&options.only) {
        let start = || {
            let mut cluster = HostCluster::prepare_with_three_servers(SHAPE)?;
            cluster.start_mount().map(|()| cluster)
        };
        let first = start()?;
        let second = start()?;
        let volume = snapshots::new_volume(first.mountpoint(), "volume")?;
        snapshots::new_volume(second.mountpoint(), "mirror")?;
        let local = first.workshop().dir("local")?;
        let files = if tree == Tree::Large { options.files } else { 1000 };
        let mut stage =
            Stage { tree, first, second, volume, local, limit: Duration::from_secs(options.limit) };
        stage.write(files, 1)?;
        println!("{tree:?}");
        stage.measure_copies()?;
        stage.measure_changes()?;
        stage.measure_cluster()?;
        finish(stage.second)?;
        finish(stage.first)?;
    }
    Ok(())
}

impl Stage {
    /// Writes the first files of the tree, or the first extents of the sparse file.
    fn write(&self, files: u64, version: u64) -> Result<()> {
        if self.tree == Tree::Sparse {
            let file =
                File::options().write(true).create(true).truncate(false).open(self.volume.join("sparse"))?;
            file.set_len(SPARSE_BYTES)?;
            for extent in 0..files.min(EXTENTS) {
                file.write_all_at(&seed::bytes(version, 0, MIB as usize), extent * (SPARSE_BYTES / EXTENTS))?;
            }
            return Ok(file.sync_all()?);
        }
        for number in 0..files {
            let dir = self.volume.join((number / FILES_A_DIRECTORY).to_string());
            if number % FILES_A_DIRECTORY == 0 {
                fs::create_dir_all(&dir)?;
            }
            let len = if number % 10 == 0 { LARGER_BYTES } else { SMALL_BYTES };
            fs::write(dir.join(number.to_string()), seed::bytes(version, number, len))?;
        }
        Ok(())
    }

    /// A shell script. `$volume` is the tree, `$first` and `$second` are the mounts, and `$local` is on the local disk.
    fn script(&self, script: &str) -> Result<Run> {
        let run =
            Run::sh(script).env("brickyard", binary()?).env("volume", &self.volume).env("local", &self.local);
        Ok(run.env("first", self.first.mountpoint()).env("second", self.second.mountpoint()))
    }

    fn seconds(&mut self, run: Run) -> Result<f64> {
        for cluster in [&mut self.first, &mut self.second] {
            cluster.mount.stop()?;
            cluster.start_mount()?;
        }
        drop_caches()?;
        Ok(run.limit(self.limit).ok()?.took.as_secs_f64())
    }

    fn row(&mut self, name: &str, ours: Run, (tool, script): (&str, &str)) -> Result<()> {
        let seconds = self.seconds(ours)?;
        if self.tree != Tree::Small {
            println!("  {name:16} {seconds:8.2} s");
        } else {
            let reference = self.seconds(self.script(script)?)?;
            println!(
                "  {name:16} {seconds:8.2} s  {tool:6} {reference:8.2} s  ratio {:5.2}",
                reference / seconds
            );
        }
        Ok(())
    }

    fn script_row(&mut self, name: &str, arguments: &str, reference: (&str, &str)) -> Result<()> {
        self.row(name, self.script(&format!("\"$brickyard\" {arguments}"))?, reference)
    }

    fn measure_copies(&mut self) -> Result<()> {
        let backup = r#"backup "$volume" "$local/backup""#;
        let to_disk = ("rsync", r#"rsync -aHAX "$volume/" "$local/rsync"; sync -f "$local""#);
        self.script_row("backup", backup, to_disk)?;
        self.script_row("backup again", backup, to_disk)?;
        let from_disk = ("rsync", r#"rsync -aHAX "$local/rsync/" "$first/rsync"; sync "$first/rsync""#);
        self.script_row("restore", r#"restore "$local/backup" "$first/restored""#, from_disk)?;
        let mirror = r#"mirror "$volume" "$second/mirror""#;
        let across = ("rsync", r#"rsync -aHAX "$volume/" "$second/rsync"; sync "$second/rsync""#);
        self.script_row("mirror", mirror, across)?;
        self.script_row("mirror again", mirror, across)?;
        self.script_row("warm", r#"warm "$volume""#, ("tar", r#"tar -cf - -C "$volume" . | wc -c"#))?;
        for copy in [self.first.mountpoint().join("restored"), self.second.mountpoint().join("mirror")] {
            ensure!(self.sample(&copy)? == self.sample(&self.volume)?, "{} differs", copy.display());
        }
        Ok(())
    }

    /// The first bytes of the first file of a copy of the tree.
    fn sample(&self, tree: &Path) -> Result<Vec<u8>> {
        let mut bytes = vec![0; LARGER_BYTES];
        let name = if self.tree == Tree::Sparse { "sparse" } else { "0/0" };
        File::open(tree.join(name))?.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn measure_changes(&mut self) -> Result<()> {
        let before = self.sample(&self.volume)?;
        snapshots::take(&self.volume, "before")?;
        self.write(CHANGED_FILES, 2)?;
        let compare = ("rsync", r#"rsync -aHAXni --delete "$volume/.snapshots/before/" "$volume""#);
        self.script_row("snapshot diff", r#"snapshot diff "$volume" before"#, compare)?;
        self.script_row("rollback", r#"snapshot rollback "$volume" before"#, compare)?;
        ensure!(self.sample(&self.volume)? == before, "the rollback has left a change");
        Ok(())
    }

    /// `check` reads the tree and its copies in the first cluster: the restored one, and any of `rsync`.
    fn measure_cluster(&mut self) -> Result<()> {
        self.row("check", self.first.admin(&["check"])?, ("du", r#"du -s "$first""#))?;
        self.first.admin(&["pool", "create", "single", "--copies", "1"])?.ok()?;
        self.first.admin(&["class", "create", "scratch", "--pool", "single"])?.ok()?;
        let restored = self.first.mountpoint().join("restored");
        self.first.admin(&["class", "set", "scratch"])?.arg(&restored).ok()?;
        let copy = ("rsync", r#"rsync -aHAX "$first/rsync/" "$first/copy"; sync "$first/copy""#);
        self.row("class apply", self.first.admin(&["class", "apply"])?.arg(&restored), copy)
    }
}
