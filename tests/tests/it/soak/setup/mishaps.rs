//! `join` on hosts whose disks, firewall or credentials are not what the first page of the manual assumes.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

const DISK: &str = "--disk /dev/sdb --format";
const READ: &str = "for n in $(seq 20); do seq $n 30000 | cmp - /mnt/brickyard/data/file$n; done";
const WRITE: &str = "mkdir -p /mnt/brickyard/data; cd /mnt/brickyard/data; for n in $(seq 20); do seq $n 30000 >file$n; done; sync file*";

fn has(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "{part:?} is not in:\n{text}");
    Ok(())
}

/// The first host is installed again, and makes a new cluster at its old address.
#[test]
fn another_cluster_neither_blocks_a_host_nor_gets_its_disk() -> Result<()> {
    let mut hosts = Fresh::installed(3, 0)?;
    hosts.sh("server1", WRITE)?;
    hosts.power_off("server1")?;
    hosts.install_system("server1")?;
    let before = hosts.sh("server1", "cksum </dev/sdb")?;
    for options in [DISK, "--disk /dev/sdb --format --overwrite"] {
        has(&hosts.refusal("server1", &format!("brickyard setup {options}"))?, "a brick of another cluster")?;
    }
    has(
        &hosts.refusal("server1", "brickyard setup --namespace-disk /dev/sdb --format")?,
        "it is a data disk",
    )?;
    hosts.sh("server1", "mkdir data; brickyard setup --disk data; brickyard join")?;
    has(&hosts.refusal("server1", &format!("brickyard join {DISK}"))?, "a brick of another cluster")?;
    ensure!(hosts.sh("server1", "cksum </dev/sdb")? == before);

    hosts.crash("server3")?;
    hosts.boot("server3")?;
    hosts.sh("server3", &format!("systemctl start /mnt/brickyard brickyard-brick@disk1; {READ}")).map(drop)
}

/// During a boot, the cluster's own files appear in the mount point at any moment.
#[test]
fn a_repeated_join_ignores_what_the_mount_point_holds() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    hosts.sh("server1", WRITE)?;
    hosts
        .sh("node1", "systemctl stop brickyard-{agent,node} /mnt/brickyard; mkdir /mnt/brickyard/.cluster")?;
    hosts.sh("node1", &format!("brickyard join; {READ}")).map(drop)
}

/// A pool has one copy, so the dead host's disk must not be replaced or removed.
#[test]
fn the_only_copy_moves_with_its_disk_to_another_host() -> Result<()> {
    let mut hosts = Fresh::bare(1, 1)?;
    hosts.set_up()?;
    hosts.sh("server1", "brickyard brick set-class ssd 0; brickyard pool set default --disks ssd")?;
    let token = hosts.sh("server1", "brickyard token host --no-admin")?;
    hosts.sh("node1", &format!("brickyard join {token} {DISK}"))?;
    let scratch = "brickyard brick set-class hdd 1; brickyard pool create scratch --copies 1 --disks hdd
        brickyard class create scratch --pool scratch; mkdir /mnt/brickyard/data; brickyard class set scratch /mnt/brickyard/data";
    hosts.sh("server1", &format!("{scratch}; {WRITE}"))?;
    hosts.crash("node1")?;
    hosts.move_disk("node1", "server1", "sdc")?;
    hosts.attach_new_disk("node1", "sdb")?;
    hosts.boot("node1")?;
    let added = hosts.run("node1", &format!("brickyard join {token} {DISK}"))?.success()?;
    has(&added.error_text(), "has the only copy of some data")?;
    hosts.power_off("node1")?;
    hosts.until(
        "server1",
        "brickyard host remove node1 2>&1",
        "attach the disks of node1 to another host",
    )?;

    has(
        &hosts.sh("server1", "brickyard join --disk /dev/sdc")?,
        "has brick 1 of node1, which keeps its data",
    )?;
    hosts.sh("server1", READ)?;
    has(&hosts.sh("server1", "brickyard brick list | grep '^ *1 '")?, "server1")?;
    has(&hosts.sh("server1", "brickyard brick list --json")?, "\"device\": \"/dev/loop")?;
    hosts.sh("server1", &format!("brickyard host remove node1; {READ}")).map(drop)
}

#[test]
fn a_removed_or_revoked_host_returns_with_a_token() -> Result<()> {
    let mut hosts = Fresh::installed(3, 1)?;
    hosts.sh("server1", WRITE)?;
    hosts.sh("server1", "for id in $(brickyard credential list | awk '/node1/ { print $1 }'); do brickyard credential revoke $id; done")?;
    has(&hosts.refusal("node1", "brickyard join")?, "this host's credential was revoked; give a token")?;
    hosts.crash("node1")?;
    hosts.boot("node1")?;
    hosts.join("node1")?;
    hosts.sh("node1", READ)?;

    hosts.sh("server1", "qsub -r y -b y -l 'hostname=server3|node1' -soft -q all.q@server3 -wd /tmp -j y -o /dev/null sleep 1000")?;
    hosts.until("server1", "qstat -s r", "all.q@server3")?;
    hosts.crash("server3")?;
    hosts.unplug("server3")?;
    hosts.until("server1", "brickyard host remove server3", "node: removed")?;
    hosts.until("server1", "qstat -s r", "all.q@node1")?;
    hosts.plug("server3")?;
    hosts.boot("server3")?;
    has(&hosts.refusal("server3", "brickyard join")?, "was removed; give a token")?;
    hosts.join("server3")?;
    hosts.until_healthy("server3")?;
    has(
        &hosts.sh("server3", &format!("{READ}; brickyard join"))?,
        "3 namespace servers, and keeps 2 copies of the data on 3 hosts",
    )
}

#[test]
fn join_names_a_closed_port_and_opens_the_homes_for_selinux() -> Result<()> {
    let mut hosts = Fresh::new(2)?;
    hosts.set_up()?;
    let stand_ins = r#"cd /usr/local/bin
        printf '#!/bin/sh\n[ $1 = --state ]\n' >firewall-cmd
        printf '#!/bin/sh\necho "$1 --> $(cat /srv/rule)"\n' >getsebool; echo off >/srv/rule
        printf '#!/bin/sh\necho $3 >/srv/rule\n' >setsebool; chmod +x firewall-cmd ?etsebool"#;
    hosts.sh("server2", stand_ins)?;
    let join = format!("brickyard join {} {DISK}", hosts.sh("server1", "brickyard token host")?);
    for port in [7000, 7100] {
        hosts.machine("server2")?.host().close(port)?;
        let refusal = hosts.refusal("server2", &join)?;
        has(
            &refusal,
            &format!(
                "cannot reach this one at 10.77.0.2:{port}: run `firewall-cmd --permanent --add-port={port}/tcp"
            ),
        )?;
        hosts.machine("server2")?.host().open(port)?;
    }
    hosts.sh("server2", &format!("{join}; grep -x on rule"))?;
    hosts.until_healthy("server1")
}

/// The only server gets a new system, and its two disks have all that the cluster needs.
#[test]
fn a_namespace_disk_brings_its_server_back() -> Result<()> {
    let mut hosts = Fresh::new(1)?;
    hosts.renumber("server1", "fd00:77::1/64")?;
    hosts.attach_new_disk("server1", "sdc")?;
    let setup = "brickyard setup --disk /dev/sdb --namespace-disk /dev/sdc --format";
    hosts.sh("server1", "head -c 1M /dev/urandom >/dev/sdc")?;
    has(&hosts.refusal("server1", setup)?, "add --overwrite")?;
    hosts.sh("server1", &format!("{setup} --overwrite; {WRITE}; grep 'fd00:77::1.*server1' /etc/hosts || brickyard node list | grep fd00:77::1"))?;
    hosts.crash("server1")?;
    hosts.power_off("server1")?;
    hosts.install_system("server1")?;
    has(&hosts.sh("server1", &format!("{setup}; {READ}"))?, "has a namespace server of the cluster")?;
    hosts.sh("server1", "qsub -sync y -b y -wd /tmp -j y -o /dev/null true")?;
    hosts.sh("server1", "brickyard leave --force; test ! -e brickyard/namespace/server.cred; ls brickyard/namespace/removed-server-*/ca.pem").map(drop)
}

#[test]
fn maintenance_and_credentials_follow_a_rename_and_end_with_the_host() -> Result<()> {
    let mut hosts = Fresh::installed(2, 1)?;
    hosts.sh("server1", "brickyard host maintenance server2 --force; qmod -d '*@node1'")?;
    for (machine, name) in [("server2", "store2"), ("node1", "comp1")] {
        hosts.sh(machine, &format!("hostnamectl set-hostname {name}; brickyard join"))?;
        has(
            &hosts.refusal("server1", &format!("brickyard host maintenance {machine}"))?,
            "the cluster has no host",
        )?;
    }
    hosts.until("server1", "sinfo -h -t drain -o %N", "comp1,store2")?;
    has(&hosts.sh("server1", "brickyard brick list")?, "in maintenance")?;
    let named = hosts.sh("server1", "brickyard credential list; brickyard session list")?;
    ensure!(!named.contains("node1") && !named.contains("server2"), "{named}");
    hosts.sh("server1", "brickyard host maintenance store2 --end; qmod -e '*@comp1'")?;
    hosts.sh("server1", "qsub -sync y -b y -q all.q@store2 -j y -o /dev/null true; qsub -b y -q all.q@comp1 -j y -o /dev/null sleep 900")?;
    hosts.until("server1", "qstat -s r", "all.q@comp1")?;

    hosts.sh("server1", "brickyard host maintenance comp1 --no-wait")?;
    hosts.power_off("node1")?;
    hosts.until("server1", "brickyard host remove comp1", "at once: job 2")?;
    hosts.sh("server1", "qdel -f 2; ! brickyard credential list | grep comp1 | grep -w valid")?;
    hosts.install_system("node1")?;
    hosts.sh("node1", "hostnamectl set-hostname comp1")?;
    hosts.join("node1")?;
    hosts.sh("server1", "qsub -sync y -b y -q all.q@comp1 -j y -o /dev/null true")?;

    let token = hosts.sh("server1", "brickyard token host")?;
    hosts.sh("node1", &format!("brickyard join {token} {DISK}"))?;
    hosts.sh("server1", "brickyard node list | grep comp1 | grep -w servers | grep -w master").map(drop)
}

#[test]
fn a_server_whose_namespace_disk_has_died_asks_for_a_token() -> Result<()> {
    let mut hosts = Fresh::installed(3, 0)?;
    let option = "--namespace-disk /dev/sdc --format";
    hosts.attach_new_disk("server2", "sdc")?;
    hosts.sh("server2", &format!("brickyard join {option}"))?;
    hosts.crash("server2")?;
    hosts.attach_new_disk("server2", "sdc")?;
    hosts.boot("server2")?;
    for command in ["brickyard join".to_owned(), format!("brickyard join {option}")] {
        has(&hosts.refusal("server2", &command)?, "give a token")?;
    }
    let token = hosts.sh("server1", "brickyard token host")?;
    hosts.sh("server2", &format!("brickyard join {token} {option}"))?;
    hosts.until_healthy("server1")
}
