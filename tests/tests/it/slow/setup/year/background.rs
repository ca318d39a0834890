//! Events that keep background work from ending: conversions, rebuilds, merges, mirrors and scheduled snapshots.

use anyhow::{Result, ensure};

use super::data::{self, CHECK, flip};
use super::site::{MACHINES, SERVERS, Site};
use super::trouble::{Step, Trouble};

const MIRROR: &str = "brickyard mirror /mnt/brickyard/project /mnt/brickyard/mirror --alert-after";
const VOLUMES: &str = "cd /mnt/brickyard
    for dir in project mirror; do [ -e $dir ] || { mkdir $dir; brickyard volume create $dir; }; done";
/// A pool is in use until the blocks of its deleted files are free.
const REMOVE_ARCHIVE: &str = "rm -r /mnt/brickyard/archive
    until brickyard class remove archive; do sleep 1; done; until brickyard pool remove coded; do sleep 1; done";

/// Writes some files, and gives them a class whose cold pool has a code. They keep their copies so far.
fn fill_archive(site: &mut Site, desk: &str) -> Result<()> {
    let script = "brickyard pool create coded --code 2+1; brickyard class create archive --pool default --cold coded --after 30d
        mkdir /mnt/brickyard/archive; cd /mnt/brickyard/archive; brickyard class set archive .
        for n in 1 2 3 4; do seq -f 'archived %g' 200000 >old$n; done; sync old*";
    site.hosts.sh(desk, script).map(drop)
}

fn delete_archived(site: &mut Site, machine: &str, listed: &str) -> Result<()> {
    ensure!(listed.contains("archive/old"), "no damaged file is named:\n{listed}");
    site.hosts.sh(machine, "rm /mnt/brickyard/archive/old*").map(drop)
}

fn with_damage(named: &'static str, steps: impl IntoIterator<Item = Step>) -> Trouble {
    // A brick's lost blocks may be those of fragments.
    let trouble = Trouble::new(&[named], steps).or(&["corrupt_block", "data_unavailable", "pool_at_risk"]);
    Trouble { is_everywhere: true, repeated: Some(CHECK), removal: REMOVE_ARCHIVE, ..trouble }
}

/// The conversion is the first to read the damaged blocks.
pub fn conversion_fails(site: &mut Site, desk: &str) -> Result<Trouble> {
    fill_archive(site, desk)?;
    for server in &MACHINES[..SERVERS] {
        flip(site, server, "archived 12345\n")?;
    }
    site.hosts.refusal(desk, "brickyard class apply --cold /mnt/brickyard/archive")?;
    Ok(with_damage(
        "jobs_stalled",
        [Step { after: delete_archived, ..Step::of("jobs_stalled", "Show the cause") }],
    ))
}

/// A disk dies, and the rebuild finds corrupt fragments on the other two.
pub fn rebuild_fails(site: &mut Site, victim: &str, desk: &str) -> Result<Trouble> {
    fill_archive(site, desk)?;
    site.hosts.sh(desk, "brickyard class apply --cold /mnt/brickyard/archive")?;
    for server in MACHINES[..SERVERS].iter().filter(|server| **server != victim) {
        // So many lines of a file lie in each of its data fragments.
        flip(site, server, "000\narchived ")?;
    }
    site.disks[victim].kill();
    let swap = Step { kind: "brick_down", ..Step::with("If its disk has failed", Site::swap_disk) };
    let delete = Step { kind: "rebuild_failed", advice: "List", after: delete_archived, ..CHECK };
    Ok(with_damage("brick_down", [swap, delete]).or(&["rebuild_failed"]))
}

/// `diagnosis` is the remedy of the finding `named`. The bricks are restarted after it.
fn without_two_bricks(named: &'static str, diagnosis: Step) -> Trouble {
    let restart = Step::of("brick_down", "Restart the brick");
    let trouble = Trouble::outage(&[named], [diagnosis, restart, restart]);
    trouble.or(&["data_unavailable", "brick_down", "filesystem_full", "merges_stalled"])
}

/// The bricks are down when the merges begin, two minutes after the deletion of a snapshot.
pub fn merges_stall(site: &mut Site, desk: &str) -> Result<Trouble> {
    let script =
        "for n in $(seq 20); do seq 20000 >project/file$n; done; brickyard snapshot create project monday
        for n in $(seq 20); do echo new | dd of=project/file$n conv=notrunc,fsync status=none; done
        brickyard snapshot delete project monday; sleep 100";
    site.hosts.sh(desk, &format!("{VOLUMES}\n{script}"))?;
    data::stop_other_bricks(site, desk)?;
    site.hosts.sh(desk, "sleep 80")?;
    let check = Step { exit_codes: &[0, 1, 2, 4], ..Step::of("merges_stalled", "Remove that cause") };
    Ok(without_two_bricks("merges_stalled", check))
}

fn run_mirror(site: &mut Site, machine: &str, _shown: &str) -> Result<()> {
    site.hosts.sh(machine, &format!("{MIRROR} 1d")).map(drop)
}

pub fn mirror_lags(site: &mut Site, machine: &str) -> Result<Trouble> {
    site.hosts.sh(machine, &format!("{VOLUMES}; seq 20000 >project/data; {MIRROR} 2s"))?;
    Ok(Trouble::new(&["mirror_lag"], [Step { after: run_mirror, ..Step::new("Run the mirror again") }]))
}

/// The bricks stay down for so long that a mount's unwritten data holds up a schedule.
pub fn snapshot_is_late(site: &mut Site, desk: &str) -> Result<Trouble> {
    site.hosts.sh(desk, VOLUMES)?;
    data::stop_other_bricks(site, desk)?;
    let script = "cd /mnt/brickyard; for n in $(seq 20); do seq 20000 >project/late$n 2>/dev/null & done
        sleep 10; brickyard snapshot schedule project minutely=2";
    site.hosts.sh(desk, script)?;
    // A snapshot is late after five minutes, and one script may take three.
    (0..2).try_for_each(|_| site.hosts.sh(desk, "sleep 150").map(drop))?;
    let ask = Step { exit_codes: &[1], ..Step::of("snapshot_late", "see why that fails") };
    Ok(Trouble {
        removal: "brickyard snapshot schedule /mnt/brickyard/project off",
        ..without_two_bricks("snapshot_late", ask)
    })
}
