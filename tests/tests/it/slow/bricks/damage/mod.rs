//! Seeded failures past the tolerance of a replicated and a coded pool, with snapshots and clones. After each one, every
//! read is right or fails, and no known hole fails. `check` names exactly the files that fail, and the cluster is not
//! healthy while one does. Seeks, copies and rollbacks work on all others, also with single corrupt copies and full
//! disks, and all space returns in the end.

mod model;
mod uses;

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::{Administered, SSDS};
use brickyard_tests::expected::{CORRUPTION, FULL_DISK, LOST_CHAIN, LOST_WRITES, OUTAGE};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::space::Space;
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Shape, rot, status, wait};
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;

use super::full_disk::SmallDisk;
use model::{Failures, Model};

const LIMIT: Duration = Duration::from_secs(180);
/// A fault can miss every file. A run goes on until one has not.
const MAX_EXTRA_ROUNDS: u64 = 8;
const SSD_MIB: u64 = 600;
/// Less than a brick needs to take new data.
const LEFT_ON_A_FULL_DISK: u64 = 8 << 20;
const HDDS: usize = 5;
/// The brick that joins the two of the default pool.
const THIRD_SSD: usize = SSDS + HDDS;

#[derive(Debug, Clone, Copy)]
struct Pool {
    name: &'static str,
    bricks: &'static [usize],
    /// The disks that it survives when it is whole.
    spare: usize,
}

const COPIES: Pool = Pool { name: "default", bricks: &[0, 1, THIRD_SSD], spare: 1 };
const CODED: Pool = Pool { name: "archive", bricks: &[2, 3, 4, 5, 6], spare: 2 };

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// One disk more than the pool survives is lost.
    TooManyDisks(Pool),
    /// A brick misses writes, and then the disk that has them is lost.
    OnlyOutdatedLeft,
    /// A block is corrupt on all disks that have it, and the coded pool loses all disks that it survives.
    Corruption,
    Drain(Pool),
}

struct Story {
    cluster: HostCluster,
    _disks: Vec<SmallDisk>,
    model: Model,
    rng: Rng,
}

impl Story {
    fn start(seed: u64) -> Result<Story> {
        let mut cluster = HostCluster::prepare(Shape { bricks: SSDS, replicas: 2 })?;
        cluster.allow_logs(&[OUTAGE, LOST_WRITES, CORRUPTION, LOST_CHAIN, FULL_DISK]);
        let disks = COPIES.bricks.iter().map(|brick| SmallDisk::at(&cluster.brick_dir(*brick), SSD_MIB));
        let disks = disks.collect::<Result<_>>()?;
        for brick in 0..=THIRD_SSD {
            let class = if COPIES.bricks.contains(&brick) { "ssd" } else { "hdd" };
            cluster.add_brick_with(brick, &format!("--disk-class {class}"), &[])?;
            if brick + 1 == SSDS {
                cluster.start_mount()?;
                cluster.each(&["pool set default --disks ssd"])?;
            }
        }
        cluster.each(&[
            "pool create archive --code 2+2 --disks hdd",
            "class create data --pool default --cold archive --after 30d",
        ])?;
        cluster.wait_whole(LIMIT)?;
        let model = Model::create(&cluster, seed)?;
        Ok(Story { cluster, _disks: disks, model, rng: Rng::new(seed) })
    }

    fn choose(&mut self, pool: Pool, count: usize) -> Vec<usize> {
        let mut bricks = pool.bricks.to_vec();
        (0..count).map(|_| bricks.swap_remove(self.rng.below(bricks.len() as u64) as usize)).collect()
    }

    fn replace(&mut self, brick: usize, loses_in: Option<Pool>) -> Result<()> {
        let option = loses_in.map(|pool| format!("--lose-data={}", pool.name));
        self.cluster.replacement(brick)?.args(option).ok()?;
        self.cluster.bricks[brick].start().map(drop)
    }

    /// Waits until the resyncs and rebuilds have done what they can.
    fn settle(&self) -> Result<()> {
        let all =
            |list: &Value, holds: &dyn Fn(&Value) -> bool| list.as_array().into_iter().flatten().all(holds);
        let settled = wait::until_true("the resyncs and rebuilds have ended", LIMIT, || {
            let now = self.cluster.status()?;
            let is_settled = |chain: &Value| {
                all(&chain["members"], &|replica| replica["state"] == "serving")
                    && (chain["lost"] == false || chain["pool"] == COPIES.name)
            };
            let has_ended =
                |rebuild: &Value| rebuild["undecodable_layers"] != 0 && rebuild["copied_bytes"].is_null();
            Ok(all(&now["chains"], &is_settled) && all(&now["jobs"]["rebuilds"], &has_ended))
        });
        settled.with_context(|| self.status_text())
    }

    fn inflict(&mut self, fault: Fault) -> Result<()> {
        match fault {
            Fault::TooManyDisks(pool) => {
                let bricks = self.choose(pool, pool.spare + 1);
                let predicted = self.unreadable_without(&bricks)?;
                bricks.iter().try_for_each(|brick| self.cluster.lose_disk(*brick))?;
                bricks.iter().try_for_each(|brick| self.replace(*brick, Some(pool)))?;
                self.settle()?;
                let failed = self.model.read_all()?.paths();
                ensure!(failed == predicted, "`brick files` has named {predicted:#?}, and {failed:#?} fail");
            }
            Fault::OnlyOutdatedLeft => {
                let bricks = self.choose(COPIES, 2);
                self.cluster.bricks[bricks[0]].stop()?;
                self.model.change(&self.cluster, 6)?;
                self.cluster.lose_disk(bricks[1])?;
                self.cluster.bricks[bricks[0]].start()?;
                self.replace(bricks[1], Some(COPIES))?;
            }
            Fault::Corruption => {
                for needle in self.model.needles(4) {
                    for brick in 0..=THIRD_SSD {
                        rot::flip_in(&self.cluster.brick_dir(brick), &needle)?;
                    }
                }
                for brick in self.choose(CODED, CODED.spare) {
                    self.cluster.lose_disk(brick)?;
                    self.replace(brick, Some(CODED))?;
                }
            }
            Fault::Drain(pool) => {
                let brick = self.choose(pool, 1)[0];
                let before = self.model.read_all()?;
                self.cluster.json(&format!("brick drain {brick} --wait"), None)?;
                self.cluster.lose_disk(brick)?;
                self.replace(brick, None)?;
                self.cluster.each(&[&format!("brick drain {brick} --undo"), "brick rebalance"])?;
                self.settle()?;
                self.ensure_nothing_lost(&before, &format!("the drain of brick {brick}"))?;
                self.cluster.each(&["brick rebalance --stop"])?;
            }
        }
        self.settle()
    }

    /// Corrupts one copy of some blocks.
    fn corrupt_single_copies(&mut self) -> Result<()> {
        let number = self.choose(COPIES, 1)[0];
        let brick = self.cluster.brick_dir(number);
        self.model.needles(4).iter().try_for_each(|needle| rot::flip_in(&brick, needle).map(drop))
    }

    /// Rolls back while the disks of the default pool are full.
    fn roll_back_on_full_disks(&mut self) -> Result<()> {
        let fillers =
            Vec::from_iter(COPIES.bricks.iter().map(|brick| self.cluster.brick_dir(*brick).join("filler")));
        for path in &fillers {
            let space = rustix::fs::statvfs(path.with_file_name(""))?;
            let bytes = (space.f_bavail * space.f_frsize).saturating_sub(LEFT_ON_A_FULL_DISK);
            fallocate(File::create(path)?, FallocateFlags::empty(), 0, bytes.max(1))?;
        }
        self.model.roll_back()?;
        Ok(fillers.iter().try_for_each(std::fs::remove_file)?)
    }

    fn unreadable_without(&self, bricks: &[usize]) -> Result<BTreeSet<String>> {
        let numbers = Vec::from_iter(bricks.iter().map(usize::to_string)).join(" ");
        paths_in(&self.cluster.json(&format!("brick files --unreadable {numbers}"), None)?["files"])
    }

    fn ensure_nothing_lost(&self, before: &Failures, event: &str) -> Result<()> {
        let lost = self.model.read_all()?.beyond(before);
        ensure!(lost.is_empty(), "{event} has cost {lost:#?}");
        Ok(())
    }

    /// Compares the reads with `check` and `status`, and returns the reads that fail.
    fn judge(&self) -> Result<Failures> {
        let done =
            self.cluster.run("check --data-too --json")?.limit(LIMIT).run()?.exited_with(&[0, 1, 3, 4])?;
        let report: Value = serde_json::from_slice(&done.stdout)?;
        let failures = self.model.read_all()?;
        let named = paths_in(&report["unreadable"])?;
        ensure!(named == failures.paths(), "{failures:#?} fail, and check says {report:#}");
        ensure!(named.is_empty() || report["data_lost"] == true, "{report:#}");
        let is_judged = || Ok(named.is_empty() || status::health(&self.cluster.status()?)? == "lost");
        wait::until_true("status shows the loss", LIMIT, is_judged)?;
        Ok(failures)
    }

    /// Deletes the snapshots, so that the files are merged, and then the files.
    fn return_to_health(&mut self) -> Result<()> {
        self.model.delete_snapshots()?;
        let returned = wait::until_true("the merges have ended", 3 * LIMIT, || {
            let now = self.cluster.status()?;
            let snapshots = &now["snapshots"];
            Ok(snapshots["merges"] == 0 && snapshots["deleting"] == 0 && status::health(&now)? == "healthy")
        });
        returned.with_context(|| self.status_text())?;
        ensure!(self.judge()?.paths().is_empty(), "a merge has damaged files");
        self.model.delete_files()?;
        wait::until_true("all space has returned", 2 * LIMIT, || Ok(Space::of(&self.cluster)?.chunks == 0))
            .with_context(|| self.status_text())
    }

    fn status_text(&self) -> String {
        self.cluster.run("status").and_then(|run| run.ok()).map(|done| done.text()).unwrap_or_default()
    }

    /// Takes as many disks as `status` says that each pool survives.
    fn take_what_it_survives(&mut self, before: &Failures) -> Result<()> {
        let mut bricks = Vec::new();
        for pool in [COPIES, CODED] {
            let survives = status::number(&self.cluster.pool(pool.name)?, "survives_disks")?;
            bricks.extend(self.choose(pool, survives as usize));
        }
        bricks.iter().try_for_each(|brick| self.cluster.lose_disk(*brick))?;
        bricks.iter().try_for_each(|brick| self.replace(*brick, None))?;
        self.settle()?;
        self.ensure_nothing_lost(before, &format!("the loss of the bricks {bricks:?}"))
    }
}

fn paths_in(files: &Value) -> Result<BTreeSet<String>> {
    let files = files.as_array().with_context(|| format!("no list of files: {files}"))?;
    files.iter().map(|file| Ok(file["path"].as_str().context("a file has no path")?.to_owned())).collect()
}

#[test]
fn losses_are_errors_and_are_named() -> Result<()> {
    let mut story = Story::start(seed::of_this_run()?)?;
    let mut faults = Vec::new();
    let mut failed_files = 0;
    let rounds = setting("BRICKYARD_DAMAGE_ROUNDS", 2)?;
    for round in 0..rounds + MAX_EXTRA_ROUNDS {
        if round >= rounds && failed_files > 0 {
            break;
        }
        if faults.is_empty() {
            let drained = if story.rng.chance(50) { COPIES } else { CODED };
            faults = vec![
                Fault::TooManyDisks(COPIES),
                Fault::TooManyDisks(CODED),
                Fault::OnlyOutdatedLeft,
                Fault::Corruption,
                Fault::Drain(drained),
            ];
        }
        let fault = faults.swap_remove(story.rng.below(faults.len() as u64) as usize);
        let mut run = || -> Result<()> {
            story.model.replenish(&story.cluster)?;
            story.inflict(fault)?;
            let failures = story.judge()?;
            println!("round {round}: {fault:?} leaves {} files unreadable", failures.paths().len());
            failed_files += failures.paths().len();
            story.corrupt_single_copies()?;
            story.model.use_all(&failures)?;
            story.roll_back_on_full_disks()?;
            let failures = story.judge().context("after the rollback")?;
            story.take_what_it_survives(&failures)?;
            story.model.drop_some(&failures, 70)
        };
        run().with_context(|| format!("in round {round}, with {fault:?}"))?;
    }
    ensure!(failed_files > 0, "no fault has gone past the tolerance");

    let failures = story.model.read_all()?;
    story.model.drop_some(&failures, 100)?;
    ensure!(story.judge()?.paths().is_empty(), "the damaged files are deleted");
    story.return_to_health()?;
    story.cluster.finish()
}
