//! The backups that a namespace server makes by itself.

use anyhow::{Context, Result};
use brickyard_tests::fresh::Fresh;

use super::same;

const STAMP: &str = "/srv/brickyard/namespace/last-backup";
const BACKUPS: &str = "/srv/brickyard/disk1/namespace-backups";
const PAGE: &str = include_str!("../../../../../../docs/admin/namespace-backup.md");

/// Makes the last backup an hour old, and waits for the next one.
fn let_an_hour_pass(hosts: &mut Fresh) -> Result<()> {
    hosts.until("server1", &format!("cat {STAMP}"), BACKUPS)?;
    hosts.sh("server1", &format!("touch -d '61 minutes ago' {STAMP}"))?;
    hosts.until("server1", &format!("find {STAMP} -mmin -30"), STAMP)
}

#[test]
fn the_data_disk_alone_brings_the_tree_back() -> Result<()> {
    let mut hosts = Fresh::installed(1, 0)?;
    hosts.add_user("ann")?;
    let write =
        "mkdir -m 750 thesis; seq 900000 >thesis/data; echo short >thesis/note; ln -s thesis/note link
                 sync thesis/* thesis .";
    hosts.sh_as("server1", "ann", write)?;
    let tree = "find thesis link -printf '%p %u %m %s %l\\n' | sort; cksum thesis/*";
    let before = hosts.sh_as("server1", "ann", tree)?;
    let_an_hour_pass(&mut hosts)?;

    hosts.power_off("server1")?;
    hosts.install_system("server1")?;
    let section = PAGE.split_once("has lost its system disk").context("no section")?.1;
    let commands =
        section.split("```").nth(1).and_then(|block| block.strip_prefix("sh")).context("no commands")?;
    hosts.sh("server1", commands)?;
    hosts.until("server1", "id -un ann", "ann")?;
    same(&hosts.sh_as("server1", "ann", tree)?, &before)?;
    hosts.sh_as("server1", "ann", "qsub -sync y -b y 'seq 900000 >again'; cmp again thesis/data")?;
    let_an_hour_pass(&mut hosts)
}

#[test]
fn backups_are_bounded_and_a_late_one_is_reported() -> Result<()> {
    let mut hosts = Fresh::installed(1, 0)?;
    (0..4).try_for_each(|_| let_an_hour_pass(&mut hosts))?;
    same(&hosts.sh("server1", &format!("stat -c %a {BACKUPS} {BACKUPS}/* | xargs"))?, "700 600 600 600")?;

    hosts
        .sh("server1", &format!("mount --bind -o ro {BACKUPS} {BACKUPS}; touch -d '4 hours ago' {STAMP}"))?;
    hosts.until("server1", "brickyard health", "namespace_backup_age on server1 is 4")?;
    let services = hosts.machine("server1")?.services();
    services["brickyard-namespace"].log().until_told(100, "Read-only file system")?;
    hosts.sh("server1", &format!("brickyard namespace verify {BACKUPS}")).map(drop)
}
