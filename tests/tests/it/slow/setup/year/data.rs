//! Events that damage data, or make it unavailable.

use anyhow::{Result, ensure};
use brickyard_tests::rot::flip_in_blocks;

use super::site::{MACHINES, SERVERS, Site};
use super::trouble::{Step, Trouble};

pub const DATA_DIR: &str = "$(findmnt -no TARGET --source /dev/sdb | tail -n 1)";
/// With a second pool, each pool has findings of its own.
const ADD_POOL: &str = "brickyard pool create second --copies 2";
const REMOVE_POOL: &str = "brickyard pool remove second";
pub const CHECK: Step =
    Step { exit_codes: &[0, 1, 3, 4], ..Step::of("data_unavailable", "List the damaged files") };

/// Flips a bit of each such text on a server's disk, and returns their number.
pub fn flip(site: &mut Site, server: &str, text: &str) -> Result<usize> {
    let dir = site.hosts.sh(server, &format!("echo {DATA_DIR}"))?;
    flip_in_blocks(&site.hosts.machine(server)?.path(&dir), text.as_bytes())
}

/// Users read the flipped bits. The scrub that a week would bring is started at once.
pub fn one_copy_rots(site: &mut Site, server: &str, desk: &str) -> Result<Trouble> {
    site.hosts.sh_as(
        desk,
        "ann",
        "for n in $(seq 12); do seq -f 'rotten %g' 20000 >rot$n; done; sync rot*",
    )?;
    ensure!(flip(site, server, "rotten 12345\n")? > 0, "{server} has none of the data");
    site.hosts.sh_as(server, "ann", "for n in $(seq 6); do seq -f 'rotten %g' 20000 | cmp - rot$n; done")?;
    site.hosts.sh(desk, "brickyard brick scrub --wait")?;
    site.hosts.sh_as(
        server,
        "ann",
        "for n in $(seq 12); do seq -f 'rotten %g' 20000 | cmp - rot$n; done; rm rot*",
    )?;
    Ok(Trouble::none())
}

/// A user's read finds the damage.
pub fn all_copies_rot(site: &mut Site, reader: &str, desk: &str) -> Result<Trouble> {
    site.hosts.sh_as(desk, "ann", "seq -f 'doomed %g' 20000 >doomed; sync doomed")?;
    for server in &MACHINES[..SERVERS] {
        flip(site, server, "doomed 12345\n")?;
    }
    let error = site.hosts.refusal(reader, "cat ~ann/doomed >/dev/null")?;
    ensure!(error.contains("Input/output error"), "{error}");
    let delete = |site: &mut Site, machine, listed: &str| {
        ensure!(listed.contains("/home/ann/doomed"), "the damaged file is not named:\n{listed}");
        site.hosts.sh(machine, "rm ~ann/doomed").map(drop)
    };
    let first = Step { kind: "corrupt_block", after: delete, ..CHECK };
    Ok(Trouble {
        is_everywhere: true,
        repeated: Some(CHECK),
        ..Trouble::new(&["corrupt_block", "data_unavailable"], [first])
    })
}

/// The lowest brick stops last. The status lists it first, and its restart alone makes all data available again.
pub fn stop_other_bricks(site: &mut Site, desk: &str) -> Result<()> {
    let hosts = site.hosts.sh(desk, "brickyard brick list | awk 'NR > 1 { print $2 }' | tac")?;
    let servers = Vec::from_iter(hosts.lines().filter_map(|host| site.machine_of(host)));
    for server in servers.into_iter().filter(|server| *server != desk) {
        site.hosts.sh(server, &format!("systemctl stop brickyard-brick@$(basename {DATA_DIR})"))?;
    }
    Ok(())
}

pub fn lose_quorum(site: &mut Site, desk: &str) -> Result<Trouble> {
    let others = Vec::from_iter(MACHINES[..SERVERS].iter().copied().filter(|server| *server != desk));
    for stopped in site.hosts.run_at_once(&others, "systemctl stop brickyard-namespace")? {
        stopped.success()?;
    }
    let steps = [Step::of("namespace_down", "Restart the namespace server")];
    Ok(Trouble::outage(&["namespace_down"], steps).or(&["namespace_server_down", "brick_down"]))
}

pub fn stop_two_bricks(site: &mut Site, desk: &str) -> Result<Trouble> {
    site.hosts.sh(desk, ADD_POOL)?;
    stop_other_bricks(site, desk)?;
    let restart = Step::of("brick_down", "Restart the brick");
    let steps = [
        Step::of("data_unavailable", "Bring back the bricks"),
        restart,
        Step::of("pool_at_risk", "Bring back the bricks"),
        Step::of("replicas_missing", "Show their progress"),
        restart,
    ];
    let trouble = Trouble::outage(&["data_unavailable", "brick_down"], steps);
    Ok(Trouble { removal: REMOVE_POOL, ..trouble.or(&["pool_at_risk", "filesystem_full"]) })
}

/// Root has no quota, and writes until the disks are full.
pub fn fill_cluster(site: &mut Site, machine: &str, desk: &str) -> Result<Trouble> {
    site.hosts.sh(desk, ADD_POOL)?;
    let error = site.hosts.refusal(
        machine,
        "mkdir /mnt/brickyard/dumps; cd /mnt/brickyard/dumps
         for n in $(seq 1000); do dd if=/dev/zero of=$n bs=1M count=8 conv=fsync status=none; done",
    )?;
    ensure!(error.contains("No space left"), "{error}");
    let kinds = ["space_low", "pool_space_low", "repair_space_low", "filesystem_full"];
    let mut steps = kinds.map(|kind| Step::of(kind, "Show who uses the space"));
    steps[3].after = |site, machine, _| site.hosts.sh(machine, "rm -r /mnt/brickyard/dumps").map(drop);
    Ok(Trouble { removal: REMOVE_POOL, ..Trouble::outage(&kinds, steps) })
}
