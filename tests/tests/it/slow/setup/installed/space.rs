//! A job fills a system disk or a quota.

use anyhow::{Context, Result, ensure};
use brickyard_tests::fresh::Fresh;

use super::same;

#[test]
fn a_full_system_disk_stops_only_its_own_server_until_space_is_freed() -> Result<()> {
    let mut hosts = Fresh::bare(3, 0)?;
    hosts.use_small_system_disk("server3", 1024)?;
    hosts.install()?;
    hosts.add_user("ann")?;
    hosts.add_user("bob")?;
    let submit = "echo 'fallocate -l $(($(df --output=avail /tmp | tail -1) - 4096))K /tmp/scratch' >job.sh
                  echo 'cat /dev/zero >>/tmp/scratch' >>job.sh
                  qsub -q all.q@server3 job.sh";
    hosts.sh_as("server1", "ann", submit)?;
    hosts.until("server3", "df --output=pcent /tmp", "100%")?;

    // The servers report their space every few seconds, and the full one must run out of room for its log.
    let work =
        "for n in $(seq 50); do seq 700 | tee $HOSTNAME.$n.{1..20} >/dev/null; sync .; sleep 0.1; done";
    for name in ["server1", "server2"] {
        hosts.sh_as(name, "bob", work)?;
    }
    hosts.sh_as("server1", "bob", "qsub -sync y -b y -q all.q@server2 true")?;

    hosts.sh("server3", "rm /tmp/scratch")?;
    hosts.until("server1", "brickyard health namespace", "3 namespace servers up")?;
    hosts.until_healthy("server1")?;
    // The other two have a quorum only if the third server has returned.
    hosts.power_off("server1")?;
    hosts.sh_as("server2", "bob", "echo later >later; sync later .")?;
    hosts.until("server3", "cat ~bob/later", "later")?;
    same(&hosts.sh_as("server3", "bob", "cat server?.* | wc -l")?, &(2 * 50 * 20 * 700).to_string())
}

#[test]
fn a_job_that_fills_the_disk_of_the_only_server_ends_alone() -> Result<()> {
    let mut hosts = Fresh::bare(1, 0)?;
    hosts.use_small_system_disk("server1", 1024)?;
    hosts.install()?;
    hosts.add_user("ann")?;
    hosts.add_user("bob")?;
    let modest =
        "qsub -b y -j y -o /dev/null 'fallocate -l 9M $TMPDIR/f; until [ -e /tmp/go ]; do sleep 0.1; done'";
    hosts.sh_as("server1", "bob", modest)?;
    let greedy = "qsub -sync y -b y -j y -o /dev/null 'fallocate -l 700M $TMPDIR/f; sleep 600'";
    let ended = hosts.run_as("server1", "ann", greedy)?.exited_with(&[1])?.error_text();
    ensure!(ended.contains("SIGKILL"), "{ended}");
    // Many logins export `TMPDIR`, and Slurm's jobs inherit it.
    let inherited =
        "export TMPDIR=/tmp; sbatch -QW -o out --wrap 'echo $TMPDIR; srun printenv TMPDIR'; cat out
                     srun -Q printenv TMPDIR; salloc -Q srun printenv TMPDIR; qrsh -now n -V printenv TMPDIR";
    let seen = hosts.sh_as("server1", "ann", inherited)?;
    ensure!(seen.lines().filter(|dir| dir.starts_with("/tmp/")).count() == 5, "{seen}");
    same(&hosts.sh_as("server1", "ann", "TMPDIR=$HOME srun -Q printenv TMPDIR")?, "/mnt/brickyard/home/ann")?;

    hosts.until("server1", "touch ~bob/later && echo created", "created")?;
    hosts.sh("server1", "touch /tmp/go")?;
    hosts.until("server1", "qacct -j 1 | awk '/^(failed|exit_status)/ { print $2 }' | xargs", "0 0")
}

#[test]
fn a_full_quota_blocks_no_command() -> Result<()> {
    let mut hosts = Fresh::installed(1, 0)?;
    let quotas = [
        (
            "ann",
            "--size 2M",
            "dd if=/dev/zero of=large bs=64k count=500 oflag=dsync || :; for n in $(seq 5000); do echo >>tail; sync tail; done",
        ),
        ("bob", "--files 40", "for n in $(seq 5000); do touch $n; sync .; done"),
    ];
    for (user, limit, fill) in quotas {
        hosts.add_user(user)?;
        hosts.sh("server1", &format!("brickyard quota set /mnt/brickyard --user {user} {limit}"))?;
        let first = hosts.sh_as("server1", user, "sbatch --parsable -o /dev/null --wrap 'sleep 600'")?;
        let second = hosts.sh_as("server1", user, "qsub -terse -h -b y true")?;
        hosts.until("server1", &format!("squeue -h -j {first} -o %T"), "RUNNING")?;
        for (command, job) in [("scancel", first), ("qdel", second)] {
            // The end of the first job may have freed a part of the quota.
            let filled = hosts.run_as("server1", user, fill)?;
            ensure!(!filled.status.success(), "{limit} is not reached");
            ensure!(filled.error_text().contains("quota exceeded"), "{}", filled.error_text());
            hosts.sh_as("server1", user, &format!("{command} {job}")).context(limit)?;
            let is_gone = format!("squeue -h -o %i | grep -qx {job} || echo gone");
            hosts.until("server1", &is_gone, "gone").context(limit)?;
        }
    }
    Ok(())
}
