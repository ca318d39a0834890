//! A host loses its cable or its power.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

use super::same;

/// Well past the time after which a mount stops looking for a leader, which is 20 s.
const TIME_WITHOUT_LEADER: Duration = Duration::from_secs(35);

#[test]
fn a_server_that_is_cut_off_reads_nothing_old() -> Result<()> {
    let mut hosts = Fresh::installed(3, 0)?;
    hosts.sh("server1", "cd /mnt/brickyard; echo first >input; sync input .")?;
    same(&hosts.sh("server3", "cat /mnt/brickyard/input")?, "first")?;

    hosts.unplug("server3")?;
    let unplugged = Instant::now();
    hosts.sh("server1", "cd /mnt/brickyard; echo second >next; mv next input; touch added; sync input .")?;
    let mut is_last_try = false;
    while !is_last_try {
        is_last_try = unplugged.elapsed() > TIME_WITHOUT_LEADER;
        let read = hosts.run("server3", "sleep 1; timeout -s KILL 2 cat /mnt/brickyard/{input,added}")?;
        ensure!(read.stdout.is_empty(), "it reads {:?} after {:?}", read.text(), unplugged.elapsed());
        ensure!(!read.error_text().contains("No such file"), "{}", read.error_text());
    }

    hosts.plug("server3")?;
    hosts.until("server3", "cat /mnt/brickyard/input", "second")
}

#[test]
fn the_results_of_a_successful_job_outlast_its_host() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    hosts.add_user("ann")?;
    hosts.slow_link("node1", 20)?;
    let submit = "echo 'for n in $(seq 30); do seq $n 60000 >result$n; done; echo done' >job.sh
                  qsub -sync y -q all.q@node1 -j y -o log job.sh";
    hosts.sh_as("server1", "ann", submit)?;
    hosts.power_off("node1")?;
    let damaged = "for n in $(seq 30); do seq $n 60000 | cmp -s - result$n || echo result$n; done | xargs";
    same(&hosts.sh_as("server1", "ann", damaged)?, "")?;
    same(&hosts.sh_as("server1", "ann", "cat log")?, "done")
}

#[test]
fn a_job_that_is_accounted_as_lost_writes_nothing_more() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    // By default, a job is lost only after 10 minutes.
    let timeouts = "cd /mnt/brickyard/.cluster/config
                    printf 'host_timeout = \"10s\"\\nlost_after = \"12s\"\\n' >new; mv new failover.toml";
    hosts.sh("server1", timeouts)?;
    hosts.add_user("ann")?;
    let submit = "echo 'exec 3>>history; echo $$ >/tmp/pid; until [ -e /tmp/go ]; do sleep 0.1; done' >job.sh
                  echo 'echo $HOSTNAME >&3; echo $HOSTNAME >result' >>job.sh
                  qsub -S /bin/bash -q all.q@node1 job.sh";
    hosts.sh_as("server1", "ann", submit)?;
    hosts.until("node1", "test -s /tmp/pid; echo begun", "begun")?;
    hosts.until("server1", "qstat -u ann -s r", "all.q@node1")?;

    hosts.unplug("node1")?;
    hosts.until("server1", "qacct -j 1", "failed")?;
    hosts.sh_as("server1", "ann", "touch /tmp/go; qsub -sync y -S /bin/bash -q all.q@server1 job.sh")?;
    hosts.sh("node1", "touch /tmp/go")?;
    hosts.plug("node1")?;
    hosts.until("node1", "test -e /proc/$(cat /tmp/pid) || echo ended", "ended")?;
    // The flush fails if the mount has had to drop the job's writes.
    hosts.run("node1", "getfattr -n trusted.brickyard.sync /mnt/brickyard")?.exited_with(&[0, 1])?;
    same(&hosts.sh_as("server1", "ann", "cat result history")?, "server1\nserver1")
}
