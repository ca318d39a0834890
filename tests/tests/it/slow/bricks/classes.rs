//! Pools and storage classes in one cluster of `brickyard up`, which the commands of `docs/admin/classes.md` set up.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{CORRUPTION, FAILED_DISK, OUTAGE};
use brickyard_tests::page::{Step, steps};
use brickyard_tests::{Cluster, Options, Run, seed, status, uncached, wait};
use rustix::fs::{AtFlags, FallocateFlags, StatxFlags};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);
const MIB: usize = 1 << 20;

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    fs::write(path, bytes)?;
    Ok(File::open(path)?.sync_all()?)
}

fn ensure_content(path: &Path, expected: &[u8]) -> Result<()> {
    ensure!(uncached::read(path)? == expected, "{} has other bytes", path.display());
    Ok(())
}

fn in_pools<const N: usize>(counts: [(&str, u64); N]) -> BTreeMap<String, u64> {
    counts.map(|(pool, files)| (pool.to_owned(), files)).into()
}

/// A command fails with one line that has the reason.
fn refused(run: Run, reason: &str) -> Result<()> {
    let error = run.run()?.exited_with(&[1])?.error_text();
    ensure!(
        error.lines().count() == 1 && error.contains(reason),
        "{reason:?} is not the reason in {error:?}"
    );
    Ok(())
}

fn wait_healthy(cluster: &Cluster) -> Result<()> {
    wait::until_true("the cluster is healthy", LIMIT, || {
        Ok(status::health(&cluster.status_json()?)? == "healthy")
    })
}

struct Story {
    cluster: Cluster,
    scratch: PathBuf,
    home: PathBuf,
}

impl Story {
    fn start() -> Result<Story> {
        let more = ["--disk-classes", "ssd,ssd,ssd,hdd,hdd,hdd,hdd,hdd,hdd"].map(Into::into).into();
        let cluster = Cluster::start(Options { bricks: Some(9), more, ..Options::default() })?;
        ensure!(cluster.json("pool set default --disks hdd", None)?["bricks"] == 6);
        for step in steps("admin/classes.md")? {
            let Step::Run(_, line) = step else { bail!("not expected on this page: {step:?}") };
            let line = line.replace("/mnt/brickyard", "\"$MOUNT\"");
            let script = format!("brickyard() {{ \"$PROGRAM\" \"$@\" --data \"$DATA\"; }}; {line}");
            let run = Run::sh(&script).env("PROGRAM", binary()?).env("DATA", cluster.data());
            run.env("MOUNT", cluster.mount()).ok()?;
        }
        let [scratch, home] = ["scratch", "home"].map(|name| cluster.mount().join(name));
        wait_healthy(&cluster)?;
        Ok(Story { cluster, scratch, home })
    }

    fn impossible_changes_are_refused(&self) -> Result<()> {
        let Story { cluster, home, .. } = self;
        for (line, reason) in [
            ("pool create wide --code 8+3", "needs 11 bricks, and would have 9"),
            (
                "pool create wide --code 2+2 --disks ssd",
                "needs 4 bricks of the disk class ssd, and would have 3",
            ),
            ("pool create wide --code 17+2", "17+2 is too wide"),
            ("pool create wide --copies 4", "1 to 3 copies"),
            ("pool create archive --copies 2", "exists already"),
            ("pool remove archive", "in use by the class home"),
            ("class create cold --pool archive", "takes only cold data"),
            ("class change scratch --keep-below 1M", "has no pool for cold data"),
            ("class remove home", "is set on directories"),
            ("brick set-class hdd 0", "the pool fast needs 3 bricks"),
        ] {
            refused(cluster.run(line)?, reason).context(line)?;
        }
        refused(cluster.run("class set nothing")?.arg(home), "no class is named")?;
        refused(cluster.run("class set home")?.arg(cluster.data()), "not on a Brickyard mount")
    }

    fn each_pool_shows_its_space_and_tolerance(&self) -> Result<()> {
        let Story { cluster, scratch, home } = self;
        let shown = cluster.status_json()?;
        let pools = shown["pools"].as_array().context("no pools")?;
        let tolerances =
            Value::from_iter(pools.iter().map(|pool| json!([pool["name"], pool["survives_bricks"]])));
        ensure!(tolerances == json!([["default", 1], ["single", 0], ["fast", 2], ["archive", 2]]), "{shown}");
        let listed = cluster.json("class list", None)?;
        let expected = json!({
            "name": "home", "pool": "fast", "cold": "archive", "after_s": 30 * 86_400, "keep_below_bytes": null,
            "directories": ["/home"],
        });
        ensure!(listed["classes"].as_array().is_some_and(|all| all.contains(&expected)), "{listed}");
        let line = cluster.run("health storage")?.run()?.text();
        // All bricks of `brickyard up` share one disk.
        ensure!(line.contains(" pool_archive_survives=0"), "{line}");
        // Both pools are on the same bricks. Other tests change the free space of their disk.
        let size = |dir: &Path| rustix::fs::statvfs(dir).map(|space| space.f_blocks as f64);
        wait::until_true("df shows three times the space for one copy", LIMIT, || {
            Ok((2.7..3.3).contains(&(size(scratch)? / size(home)?)))
        })
    }

    /// `cp` must not share the blocks of the source. Nothing asks for the conversion after `mv`.
    fn copies_and_moves_get_the_new_class(&self) -> Result<()> {
        let Story { cluster, scratch, home } = self;
        let bytes = seed::bytes(1, 0, MIB / 2);
        fs::create_dir(scratch.join("dir"))?;
        ["copied", "moved", "dir/moved"].iter().try_for_each(|name| write(&scratch.join(name), &bytes))?;
        ensure!(cluster.files_by_pool(scratch)? == in_pools([("single", 3)]));
        Run::new("cp").arg(scratch.join("copied")).arg(home).ok()?;
        File::open(home.join("copied"))?.sync_all()?;
        ensure!(cluster.files_by_pool(home)? == in_pools([("fast", 1)]));
        Run::new("mv").args([scratch.join("moved"), scratch.join("dir")]).arg(home).ok()?;
        wait::until_true("the moved files have three copies", LIMIT, || {
            Ok(cluster.files_by_pool(home)? == in_pools([("fast", 3)]))
        })?;
        ["copied", "moved", "dir/moved"].iter().try_for_each(|name| ensure_content(&home.join(name), &bytes))
    }

    /// Returns the file and its bytes.
    fn a_conversion_keeps_the_file(&self) -> Result<(PathBuf, Vec<u8>)> {
        let Story { cluster, home, .. } = self;
        let (path, mut bytes) = (home.join("large"), seed::bytes(2, 0, 2 * MIB + 123));
        write(&path, &bytes)?;
        let attributes = |found: fs::Metadata| {
            (found.ino(), found.len(), found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec())
        };
        let before = attributes(path.metadata()?);
        let report = cluster.json("class apply", Some(home))?;
        ensure!(report["pools"].get("archive").is_none(), "a new file counts as cold: {report}");
        let report = cluster.json("class apply --cold", Some(home))?;
        ensure!(report["placed"]["files"] == 4 && report["set_on"] == "/home", "{report}");
        ensure!(cluster.files_by_pool(home)? == in_pools([("archive", 1), ("fast", 3)]));
        ensure!(attributes(path.metadata()?) == before, "the conversion has changed the attributes");
        ensure_content(&path, &bytes)?;

        let link = self.scratch.join("link");
        fs::hard_link(&path, &link)?;
        let report = cluster.json("class status", Some(&link))?;
        ensure!(report["class"]["name"] == "home", "a further link has changed the class: {report}");
        fs::remove_file(link)?;

        let file = File::options().write(true).open(&path)?;
        file.write_all_at(b"later", 5000).and_then(|()| file.sync_all())?;
        bytes[5000..5005].copy_from_slice(b"later");
        ensure_content(&path, &bytes).map(|()| (path, bytes))
    }

    /// The file has 2 MiB, most of them in the cold pool.
    fn a_small_file_returns_to_the_fast_pool(&self, path: &Path) -> Result<()> {
        let cluster = &self.cluster;
        cluster.each(&["class change home --keep-below 3M", "class change home --after 20d"])?;
        let report = cluster.json("class apply --cold", Some(path))?;
        ensure!(report["class"]["keep_below_bytes"] == 3 * MIB, "{report}");
        ensure!(cluster.files_by_pool(path)? == in_pools([("fast", 1)]));
        let listed = cluster.run("class list")?.ok()?.text();
        ensure!(listed.contains("3.0 MiB"), "{listed}");
        cluster.each(&["class change home --keep-below 0"])?;
        cluster.json("class apply --cold", Some(path))?;
        ensure!(cluster.files_by_pool(path)? == in_pools([("archive", 1)]));
        Ok(())
    }

    /// The namespace knows all extents of the first file, but only some of the second. Each is followed by a hole.
    fn holes_stay_out_of_the_usage(&self) -> Result<()> {
        const STEP: u64 = 64 << 10;
        let Story { cluster, scratch, home } = self;
        for extents in [10, 40] {
            let path = home.join(format!("sparse{extents}"));
            let file = File::create(&path)?;
            let data = seed::bytes(3, 0, 2 * STEP as usize);
            (0..extents).try_for_each(|nth| file.write_all_at(&data, 3 * nth * STEP))?;
            file.set_len(3 * extents * STEP)?;
            let uses = |steps: u64, after: &str| {
                file.sync_all()?;
                // The kernel may have older attributes.
                let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
                let used = rustix::fs::statx(&file, "", flags, StatxFlags::BLOCKS)?.stx_blocks * 512;
                ensure!(used == steps * STEP, "{extents} extents use {used} bytes after {after}");
                Ok(())
            };
            uses(2 * extents, "the writes")?;
            cluster.json("class apply --cold", Some(&path))?;
            ensure!(cluster.files_by_pool(&path)? == in_pools([("archive", 1)]));
            uses(2 * extents, "the coding")?;
            let last = 3 * (extents - 1) * STEP;
            file.write_all_at(&data, last - 2 * STEP)?;
            uses(2 * extents + 1, "a write over data and a hole")?;
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&file, punch, STEP, 3 * STEP)?;
            uses(2 * extents - 1, "a punch across a hole")?;
            file.set_len(last + STEP)?;
            uses(2 * extents - 2, "a truncation")?;

            let bytes = uncached::read(&path)?;
            let moved = scratch.join("sparse");
            fs::rename(&path, &moved)?;
            cluster.json("class apply", Some(&moved))?;
            ensure!(cluster.files_by_pool(&moved)? == in_pools([("single", 1)]));
            ensure_content(&moved, &bytes)?;
            file.write_all_at(&data, last - 4 * STEP)?;
            uses(2 * extents - 1, "the conversion back, and a write over a hole")?;
            fs::remove_file(moved)?;
        }
        Ok(())
    }

    /// No conversion takes a deleted file out of its pool while it is open.
    fn a_pool_with_files_is_not_removed(&self) -> Result<()> {
        let Story { cluster, scratch, .. } = self;
        let _open = File::open(scratch.join("copied"))?;
        fs::remove_file(scratch.join("copied"))?;
        cluster.each(&["class change scratch --pool fast"])?;
        refused(cluster.run("pool remove single")?, "is in use; convert its files")?;
        ensure!(cluster.json("class unset", Some(scratch))?["class"] == "default");
        cluster.each(&[
            "class remove scratch",
            "pool create unused --code 2+1 --disks hdd",
            "pool remove unused",
        ])
    }

    fn copies_change_online(&self) -> Result<()> {
        let cluster = &self.cluster;
        ensure!(cluster.json("pool set default --copies 3", None)?["copies"] == 3);
        wait::until_true("the default pool has three copies", LIMIT, || {
            Ok(cluster.pool("default")?["survives_bricks"] == 2)
        })?;
        wait_healthy(cluster)
    }

    /// The brick has fragments, each of which is the only one of its kind.
    fn a_missing_brick_is_rebuilt(&mut self) -> Result<()> {
        let cluster = &mut self.cluster;
        cluster.stop()?;
        fs::remove_dir_all(cluster.data().join("bricks/4"))?;
        cluster.allow_logs(&[OUTAGE, CORRUPTION, FAILED_DISK]);
        cluster.up()?;
        wait_healthy(cluster)?;
        ensure!(cluster.pool("archive")?["survives_bricks"] == 2);
        Ok(())
    }
}

#[test]
fn pools_and_classes_work_on_one_machine() -> Result<()> {
    let mut story = Story::start()?;
    story.impossible_changes_are_refused()?;
    story.each_pool_shows_its_space_and_tolerance()?;
    story.copies_and_moves_get_the_new_class()?;
    let (path, bytes) = story.a_conversion_keeps_the_file()?;
    story.a_small_file_returns_to_the_fast_pool(&path)?;
    story.holes_stay_out_of_the_usage()?;
    story.copies_change_online()?;
    story.a_missing_brick_is_rebuilt()?;
    ensure_content(&path, &bytes)?;
    let checked = story.cluster.json("check --data-too", None)?;
    ensure!(checked["pools"][3]["code"] == "4+2", "{checked}");
    story.a_pool_with_files_is_not_removed()?;
    story.cluster.finish()
}
