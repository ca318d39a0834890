//! An account is one person on all hosts.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

use super::same;

#[test]
fn a_host_refuses_a_job_whose_uid_is_somebody_else_there() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    hosts.add_user("bob")?;
    // `usermod` would see the processes that other tests run with this uid.
    hosts.sh("node1", "sed -i s/^bob:/guest:/ /etc/passwd /etc/shadow")?;
    let job = "-b y -wd /tmp -j y -o /dev/null";
    hosts.sh_as("server1", "bob", &format!("qsub {job} -q all.q@node1 'id -un >/tmp/ran'"))?;
    // Jobs start in order, and the host goes on serving other users.
    hosts.sh("server1", &format!("qsub -sync y {job} -q all.q@node1 true"))?;
    hosts.until("server1", "echo running: $(qstat -u bob -s r) none", "running: none")?;
    same(&hosts.sh("node1", "test ! -e /tmp/ran || cat /tmp/ran")?, "")?;
    hosts.sh_as("server1", "bob", &format!("qsub -sync y {job} -q all.q@server1 true")).map(drop)
}

#[test]
fn an_account_has_the_same_ids_on_a_host_that_joins_later() -> Result<()> {
    let mut hosts = Fresh::bare(1, 1)?;
    hosts.set_up()?;
    // Not in the order of the alphabet.
    hosts.add_user("zoe")?;
    hosts.add_user("ann")?;
    hosts.join("node1")?;
    hosts.add_user("max")?;
    let ids = "for user in ann max zoe; do id -u $user; grep -h ^$user: /etc/subuid /etc/subgid; done";
    let first = hosts.sh("server1", ids)?;
    same(&hosts.sh("node1", ids)?, &first)?;
    let ranges = hosts.sh("server1", "grep -E '^(ann|max|zoe):' /etc/subuid | cut -d: -f2 | sort -u")?;
    ensure!(ranges.lines().count() == 3, "{first}");
    Ok(())
}
