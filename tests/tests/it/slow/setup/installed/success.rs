//! A job counts as a success only when its files are stored.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

use super::same;

/// Writes a file that needs a brick, once the host has `/tmp/go`. It then counts its end in `/tmp/ended`.
const JOB: &str = "echo 'echo >>/tmp/begun; until [ -e /tmp/go ]; do sleep 0.1; done' >job.sh
                   echo 'seq 50000 >$1; echo >>/tmp/ended' >>job.sh";
/// One job of each kind, by the name of its result.
const KINDS: [(&str, &str); 4] = [
    ("batch", "qsub -sync y -cwd -j y -o /dev/null -q all.q@node1 job.sh"),
    ("slurm", "sbatch -W -o /dev/null -w node1 --wrap 'sh job.sh slurm'; exit $? #"),
    ("remote", "qrsh -now n -cwd -q all.q@node1 sh job.sh"),
    ("step", "srun -w node1 sh job.sh"),
];

/// Starts the jobs. Each command leaves its exit code in a file of `/tmp/codes` on the server.
fn start_jobs(hosts: &mut Fresh) -> Result<()> {
    hosts.add_user("ann")?;
    hosts.sh("server1", "qconf -mattr queue slots 4 all.q")?;
    hosts.sh_as("server1", "ann", &format!("{JOB}; mkdir /tmp/codes"))?;
    for (name, command) in KINDS {
        let start = format!(
            "(set +e; ({command} {name}\n); echo $? >/tmp/codes/{name}) &>/tmp/{name}.log </dev/null &"
        );
        hosts.sh_as("server1", "ann", &start)?;
    }
    hosts.until("node1", "wc -l </tmp/begun", "4")
}

fn codes(hosts: &mut Fresh) -> Result<String> {
    hosts.until("server1", "cat /tmp/codes/* | wc -l", "4")?;
    hosts.sh("server1", "cat /tmp/codes/* | xargs")
}

#[test]
fn a_job_succeeds_only_when_its_files_are_stored() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    start_jobs(&mut hosts)?;
    // The master needs the brick too, so only the jobs' host loses it.
    let block = "nft 'add table ip cut; add chain ip cut out { type filter hook output priority 0; }'
                 nft add rule ip cut out tcp dport 7100 drop; nft add rule ip cut out udp dport 7100 drop";
    hosts.sh("node1", &format!("{block}; touch /tmp/go"))?;
    // A `close` gives up after a minute. The scripts ignore that, and the mount keeps their data.
    hosts.until("node1", "wc -l </tmp/ended", "4")?;
    // A later job on the server ends first.
    hosts.sh_as("server1", "ann", "qsub -sync y -q all.q@server1 -j y -o /dev/null -b y true")?;
    same(&hosts.sh("server1", "ls /tmp/codes")?, "")?;

    hosts.sh("node1", "nft delete table ip cut")?;
    same(&codes(&mut hosts)?, "0 0 0 0")?;
    hosts.power_off("node1")?;
    let check = "for name in batch slurm remote step; do seq 50000 | cmp - $name; done";
    hosts.sh_as("server1", "ann", check).map(drop)
}

#[test]
fn a_job_whose_mount_has_crashed_is_no_success() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    hosts.add_user("ann")?;
    let submit = "echo 'echo result >result; : >/tmp/begun; until [ -e /tmp/go ]; do sleep 0.1; done' >job.sh
                  qsub -q all.q@node1 -j y -o /dev/null -b y \"cp job.sh /tmp; exec sh /tmp/job.sh\"
                  sbatch -d afterok:1 -w server1 --wrap 'touch successor'";
    hosts.sh_as("server1", "ann", submit)?;
    hosts.until("node1", "ls /tmp/begun", "begun")?;
    let crash = "kill -KILL $(pgrep --ns $$ --nslist uts --newest -x mount.brickyard)
                 until [ \"$(findmnt -no SOURCE /mnt/brickyard)\" = dead ]; do sleep 0.05; done
                 mount /mnt/brickyard; touch /tmp/go";
    hosts.sh("node1", crash)?;
    hosts.until("server1", "qacct -j 1 | grep ^failed", "26")?;
    let shown = hosts.sh("server1", "qstat -j 1; test ! -e ~ann/successor")?;
    ensure!(shown.contains("are not stored: the mount has ended"), "{shown}");
    Ok(())
}
