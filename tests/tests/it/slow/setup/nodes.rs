//! The daily administration of nodes: commands, accounts, rolling updates, power and shutdown.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use brickyard_tests::bare::Daemon;
use brickyard_tests::fleet::{Fleet, LIMIT, ROOT, SHORT_TIMEOUTS, WORK};
use brickyard_tests::guests::as_user;
use brickyard_tests::{HostCluster, Shape, figure, wait};

/// Adds a node whose MAC address is made from the last byte of its address.
fn add(fleet: &Fleet, name: &str, address: impl ToString, more: &str) -> Result<()> {
    let address = address.to_string();
    let byte: u8 = address.rsplit('.').next().context("no address")?.parse()?;
    fleet.nodes[0]
        .sh(&format!("brickyard node add {name} --mac 2:0:0:0:0:{byte:x} --address {address} {more}"))
        .map(drop)
}

/// Starts the agent of the second machine, the node `node1`, under a name with a domain.
fn start_agent_with_domain(fleet: &mut Fleet) -> Result<()> {
    let node = &mut fleet.nodes[1];
    let args = format!("agent --root {ROOT} --spool /srv/brickyard/spool --slots 4 --host Node1.example.org");
    node.agent = node.machine.process(&args);
    node.agent.spawn()?;
    node.until(&format!("ls {ROOT}/status"), "Node1.example.org").map(drop)
}

fn with_master(mut fleet: Fleet) -> Result<Fleet> {
    fleet.start_masters(&[0], SHORT_TIMEOUTS).map(|()| fleet)
}

fn finish(fleet: Fleet, daemons: impl IntoIterator<Item = Daemon>) -> Result<()> {
    daemons
        .into_iter()
        .filter(|daemon| daemon.process.runs())
        .try_for_each(|mut daemon| daemon.process.stop())?;
    fleet.finish()
}

#[test]
fn exec_groups_equal_outputs_and_names_what_failed() -> Result<()> {
    let fleet = with_master(Fleet::start(&["standard"; 5])?)?;
    let admin = &fleet.nodes[0];
    admin.sh(
        "(echo 'Name;MAC;Address;Group;Role'; for n in $(seq 10 30); do echo \"n$n;02-00-00-00-00-$n;10.9.0.$n;batch;compute\"; done) >nodes.csv
         brickyard node import nodes.csv; brickyard node set n30 --group spare",
    )?;
    let daemons = (10..30)
        .map(|number| Daemon::start(&fleet, 1 + number % 4, &format!("n{number}")))
        .collect::<Result<Vec<_>>>()?;
    let (begun, all) =
        (Instant::now(), (10..30).map(|number| format!("n{number}")).collect::<Vec<_>>().join(","));
    ensure!(
        admin.sh("brickyard node exec batch -- echo '$HOME; two words'")?
            == format!("==> {all}\n$HOME; two words")
    );
    figure::timed("node exec on 20 hosts", begun.elapsed())?;

    let script = "brickyard node exec 'n[10-13],spare' --timeout 3s 'case $BRICKYARD_NODE in n11) echo bad >&2; exit 4;; n13) sleep 99;; esac; echo good'";
    let done = admin.script(script).run()?.exited_with(&[1])?;
    let expected =
        "==> n10,n12\ngood\n==> n11: exit code 4\nbad\n==> n13: killed after 3 s\n==> n30: did not answer";
    ensure!(done.text() == expected && done.error_text().contains("3 of 5 nodes"), "{done:?}");
    ensure!(admin.refusal(&as_user("nobody", "brickyard node exec all id"))?.contains("needs root"));
    ensure!(admin.sh(&format!("ls -A {ROOT}/nodes/commands"))?.is_empty());
    ensure!(
        admin.sh("brickyard qconf -shgrp_resolved @spare; brickyard qconf -sql")?
            == "n30\nall.q\nbatch.q\nspare.q"
    );
    finish(fleet, daemons)
}

#[test]
fn many_nodes_are_added_changed_and_exported_at_once() -> Result<()> {
    let fleet = with_master(Fleet::start(&["standard"])?)?;
    let admin = &fleet.nodes[0];
    admin.sh(
        "brickyard node add 'n[9-11]' --mac 2:0:0:0:0:1,2:0:0:0:0:2,2:0:0:0:0:3 --address '10.9.0.[1-3]' --group batch
         brickyard node set 'n[9-11]' --bmc 'bmc[9-11]'; brickyard node set n9,n10 --address 10.9.0.2,10.9.0.1
         brickyard node set n9 --domain rack1",
    )?;
    ensure!(
        admin.sh("brickyard node set batch --domain rack1")? == "n10: changed\nn11: changed\nn9: unchanged"
    );
    let exported = "name,mac,address,group,role,image,disk,domain,bmc\n\
                    n10,02:00:00:00:00:02,10.9.0.1,batch,compute,,,rack1,bmc10\n\
                    n11,02:00:00:00:00:03,10.9.0.3,batch,compute,,,rack1,bmc11\n\
                    n9,02:00:00:00:00:01,10.9.0.2,batch,compute,,,rack1,bmc9";
    for (args, reason) in [
        ("set 'n[9-12]' --domain rack2", "no node or group \"n12\""),
        ("set 'n[9-10]' --address 10.9.0.7", "1 value for 2 nodes"),
        ("set 'n[9-10]' --address '10.9.0.[2-3]'", "n11 has the address"),
        ("set batch --wipe", "need names or ranges"),
        ("remove 'n[9-12]'", "no node \"n12\""),
        ("list 'n[1-99999999999]'", "more than 65536 hosts"),
    ] {
        let said = admin.refusal(&format!("brickyard node {args}"))?;
        ensure!(said.contains(reason), "{args}: {said}");
    }
    ensure!(admin.sh("brickyard node export | tee nodes.csv")? == exported);
    ensure!(admin.sh("brickyard node show 'n1*' --json")?.starts_with('['));
    ensure!(admin.sh("brickyard node show n9 --json")?.starts_with('{'));
    admin.sh("brickyard node remove 'n[9-11]'; brickyard node import nodes.csv")?;
    ensure!(admin.sh("brickyard node export")? == exported);
    fleet.finish()
}

#[test]
fn a_range_of_hosts_is_evacuated_only_if_all_exist() -> Result<()> {
    let mut fleet = with_master(Fleet::start(&["standard"; 2])?)?;
    fleet.start_agents(&[0, 1])?;
    let (admin, disabled) = (&fleet.nodes[0], "brickyard qstat -f | awk '$6 ~ /d/ { print $1 }'");
    admin.until("brickyard qstat -f | grep -c all.q@", "2")?;
    ensure!(admin.refusal("brickyard host evacuate 'node[0-2]'")?.contains("there is no host node2"));
    ensure!(admin.sh(disabled)?.is_empty());
    ensure!(admin.sh("brickyard host evacuate 'node[0-1]'")?.matches("has no VMs").count() == 2);
    ensure!(admin.sh(disabled)? == "all.q@node0\nall.q@node1");
    fleet.finish()
}

/// Another machine makes the script and `authorized_keys`, and pauses after a part that is valid.
#[test]
fn a_new_script_runs_only_when_it_is_saved() -> Result<()> {
    let fleet = with_master(Fleet::start(&["standard"; 2])?)?;
    add(&fleet, "n1", "10.9.0.1", "--group batch")?;
    let (reader, writer, mut daemon) = (&fleet.nodes[0], &fleet.nodes[1], Daemon::start(&fleet, 0, "n1")?);
    daemon.process.stop()?;
    std::fs::write(daemon.path("proc/sys/kernel/random/boot_id"), "next")?;
    let (script, keys) =
        (format!("{ROOT}/nodes/groups/batch.post-boot"), format!("{ROOT}/nodes/authorized_keys"));
    let saving = writer.script(&format!(
        "exec 3>{script} 4>{keys}; printf '#!/bin/sh\\necho first\\n' >&3; echo ssh-ed25519 >&4; touch paused
         until [ -e go ]; do sleep 0.1; done; echo 'echo second' >&3"
    ));
    let saving = std::thread::spawn(|| saving.ok());
    reader.until("ls", "paused")?;
    let count = format!("getfattr --absolute-names --only-values -n user.brickyard.writers {script} {keys}");
    let writers = reader.sh(&count)?;
    ensure!(writers.matches('1').count() == 2, "{writers}");
    daemon.process.spawn()?;
    daemon.process.log().until_told(1, "the file is being saved")?;
    reader.sh("touch go")?;
    saving.join().ok().context("a panic")??;
    let log = daemon.path("var/log/brickyard-post-boot.log");
    ensure!(reader.until(&format!("cat {}", log.display()), "first")? == "first\nsecond");
    reader.until("brickyard node list", " up")?;
    finish(fleet, [daemon])
}

#[test]
fn a_user_gets_one_uid_on_all_nodes_and_a_home() -> Result<()> {
    let fleet = with_master(Fleet::start(&["standard"; 2])?)?;
    let admin = &fleet.nodes[0];
    let daemons =
        [Daemon::start(&fleet, 0, "n1")?, Daemon::start(&fleet, 1, "n2")?, Daemon::start(&fleet, 1, "ldap")?];
    for daemon in &daemons[1..] {
        std::fs::write(daemon.path("etc/nsswitch.conf"), "passwd: files sss ldap\n")?;
    }
    std::fs::write(daemons[2].path("etc/nslcd.conf"), "uri ldap://directory/\n")?;
    let shown = |daemon: &Daemon, file: &str| format!("cat '{}'; echo end", daemon.path(file).display());
    admin.sh(
        "ssh-keygen -q -t ed25519 -N '' -f key
         for _ in 1 2; do brickyard user add by-ann --uid 52001 --group by-physics --full-name \"Ann O'Neil\" --quota 1M --ssh-key key.pub; done",
    )?;
    add(&fleet, "n1", "10.9.0.1", "--group batch")?;
    for daemon in &daemons[..2] {
        let passwd =
            admin.until(&shown(daemon, "etc/passwd"), ":Ann O'Neil:/mnt/brickyard/home/by-ann:/bin/bash")?;
        ensure!(passwd.contains(":52001:") && admin.sh(&shown(daemon, "etc/group"))?.contains("by-physics"));
    }
    admin.until(&shown(&daemons[2], "etc/hosts"), "10.9.0.1 n1")?;
    ensure!(!admin.sh(&shown(&daemons[2], "etc/passwd"))?.contains("by-ann"));
    add(&fleet, "ldap", "10.9.0.3", "--group batch")?;
    admin.until("brickyard node list ldap", "gets its users from ldap")?;
    let home = "cd /mnt/brickyard/home/by-ann";
    let modes = admin.sh(&format!("{home}; stat -c '%u %a' . .ssh .ssh/authorized_keys; cmp .ssh/authorized_keys {WORK}/key.pub; df --output=size ."))?;
    ensure!(modes.starts_with("52001 700\n52001 700\n52001 600") && modes.ends_with("1024"), "{modes}");
    ensure!(admin.sh("brickyard qconf -su by-physics")?.contains("by-ann"));

    ensure!(admin.refusal("brickyard user add by-bob --ssh-key key")?.contains("not a public key"));
    admin.script("brickyard user add by-bob --full-name $'x\\nroot2::0:0::/:'").run()?.exited_with(&[2])?;
    let link = format!(
        "{home}; ln -sf {WORK}/key .ssh/authorized_keys; brickyard user add by-ann --ssh-key {WORK}/key.pub"
    );
    ensure!(admin.refusal(&link)?.contains("cannot add the keys"));

    admin.sh(&format!("brickyard user remove by-ann; {home}"))?;
    admin.until(&shown(&daemons[1], "etc/passwd"), "/bin/sh\nend")?;
    ensure!(!admin.sh("brickyard user list; brickyard qconf -su by-physics")?.contains("by-ann"));
    ensure!(admin.sh("brickyard user add by-bob")?.contains("uid 52002"));
    ensure!(admin.sh("brickyard user add by-ann 2>&1")?.contains("was removed earlier"));
    finish(fleet, daemons)
}

/// A cluster whose bricks' hosts are the nodes `disk0` and so on. Their daemons run on the first machine.
fn with_disk_servers(bricks: usize, machines: usize) -> Result<(Fleet, Vec<Daemon>)> {
    let storage = HostCluster::prepare_with_bricks(Shape { bricks, replicas: 2 })?;
    let (fleet, mut daemons) = (with_master(Fleet::on(storage, &vec!["standard"; machines])?)?, Vec::new());
    for (number, brick) in fleet.storage.bricks.iter().enumerate() {
        add(&fleet, &format!("disk{number}"), brick.host().address(), "--group store --role disk")?;
        daemons.push(Daemon::start(&fleet, 0, &format!("disk{number}"))?);
    }
    Ok((fleet, daemons))
}

#[test]
fn a_rolling_update_under_a_writer_takes_one_replica_down_at_a_time() -> Result<()> {
    let (mut fleet, mut daemons) = with_disk_servers(3, 2)?;
    let writer = "head -c 600000 /dev/urandom >/srv/data; n=0
        until [ -e stop ]; do n=$((n + 1)); dd if=/srv/data of=file$n conv=fsync status=none; sleep 0.1; done
        for file in file*; do cmp $file /srv/data; done";
    let writer = fleet.nodes[1].script(writer).limit(6 * LIMIT);
    let update = fleet.nodes[0]
        .script(&format!("brickyard node update store --reboot {}", fleet.credential()))
        .limit(5 * LIMIT);
    let (writer, update) = (std::thread::spawn(|| writer.ok()), std::thread::spawn(|| update.ok()));
    let asked = |daemons: &[Daemon]| -> Result<Vec<usize>> {
        let all = daemons.iter().map(Daemon::asked).collect::<Result<Vec<_>>>()?;
        Ok((0..all.len()).filter(|number| !all[*number].is_empty()).collect())
    };
    let mut rebooted = Vec::new();
    while rebooted.len() < daemons.len() {
        let number = wait::until("a server is to reboot", LIMIT, || Ok(asked(&daemons)?.first().copied()))?;
        ensure!(
            fleet.storage.status()?["health"] == "healthy",
            "disk{number} reboots while a replica is missing"
        );
        daemons[number].process.stop()?;
        // The first one crashes, so the namespace still counts on it when its daemon is back.
        if rebooted.is_empty() {
            fleet.storage.bricks[number].kill9()?
        } else {
            fleet.storage.bricks[number].stop()?
        }
        daemons[number].boot()?;
        fleet.nodes[0]
            .patiently("n=$(ls | wc -l); until [ $(ls | wc -l) -gt $((n + 15)) ]; do sleep 0.2; done")?;
        ensure!(asked(&daemons)?.is_empty(), "another server reboots while brick {number} is down");
        fleet.storage.bricks[number].start()?;
        rebooted.push(number);
    }
    let told = update.join().ok().context("a panic")??.text();
    ensure!(
        told.matches(": updated").count() == 3 && fleet.storage.status()?["health"] == "healthy",
        "{told}"
    );
    fleet.nodes[0].sh("touch stop")?;
    writer.join().ok().context("a panic")??;
    finish(fleet, daemons)
}

#[test]
fn an_update_waits_for_jobs_and_a_failed_script_keeps_the_node_out() -> Result<()> {
    let mut fleet = with_master(Fleet::start(&["standard"; 2])?)?;
    add(&fleet, "node1", "10.9.0.1", "--group batch")?;
    fleet.start_agents(&[1])?;
    let (admin, mut daemon) = (&fleet.nodes[0], Daemon::start(&fleet, 1, "node1")?);
    let (update, states) = (
        format!("brickyard node update batch --reboot {} >told", fleet.credential()),
        "brickyard qstat -f | awk '/@/ { print $1, $6 }'",
    );
    admin.sh("brickyard qmod -d all.q@node1; echo 'touch began; until [ -e end ]; do sleep 0.1; done' | brickyard qsub -cwd -q batch.q")?;
    admin.until("ls", "began")?;
    admin.sh("printf '#!/bin/sh\\necho no licence; exit 3\\n' >script; brickyard node group batch --post-boot script")?;
    let enabled = "all.q@node1 d\nbatch.q@node1\nend";
    admin.sh(&format!(
        "{update} & until grep -qs waiting told; do sleep 0.1; done; kill -HUP $!; wait $! || test $? = 1; rm told"
    ))?;
    admin.until(&format!("{states} | sed 's/ $//'; echo end"), enabled)?;
    let first = admin.script(&update);
    let first = std::thread::spawn(|| first.run());
    admin.until("cat told", "jobs or VMs run on node1")?;
    ensure!(daemon.asked()?.is_empty() && admin.sh(states)? == "all.q@node1 d\nbatch.q@node1 d");
    admin.sh("touch end")?;
    let mut reboot =
        || daemon.until_asked("reboot").and_then(|()| daemon.process.stop()).and_then(|()| daemon.boot());
    reboot()?;
    let error = first.join().ok().context("a panic")??.exited_with(&[1])?.error_text();
    ensure!(
        error.contains("exit code 3: no licence") && admin.sh(states)?.ends_with("batch.q@node1 d"),
        "{error}"
    );

    let second = admin.script(&format!("brickyard node group batch --post-boot none; {update}"));
    let second = std::thread::spawn(|| second.ok());
    reboot()?;
    second.join().ok().context("a panic")??;
    admin.sh("echo true | brickyard qsub -sync y -cwd -q batch.q")?;
    ensure!(admin.sh(states)? == "all.q@node1 d\nbatch.q@node1");
    finish(fleet, [daemon])
}

#[test]
fn a_node_whose_agent_has_a_domain_keeps_its_jobs() -> Result<()> {
    let mut fleet = with_master(Fleet::start(&["standard"; 2])?)?;
    add(&fleet, "node1", "10.9.0.1", "--group batch")?;
    start_agent_with_domain(&mut fleet)?;
    let (admin, mut daemon) = (&fleet.nodes[0], Daemon::start(&fleet, 1, "node1")?);
    admin.sh("brickyard qmod -d all.q@node1; echo 'touch began; until [ -e end ]; do sleep 0.1; done' | brickyard qsub -cwd -q batch.q")?;
    admin.until("ls", "began")?;
    ensure!(admin.refusal("brickyard node power off node1.example.org")?.contains("it runs jobs"));
    let plan = admin.script(&format!("brickyard node shutdown {}", fleet.credential()));
    let plan = plan.run()?.exited_with(&[1])?.text();
    ensure!(plan.starts_with("first: node1") && !plan.contains("stop by hand first"), "{plan}");

    let update = admin.script(&format!("brickyard node update batch --reboot {} >told", fleet.credential()));
    let update = std::thread::spawn(|| update.ok());
    admin.until("cat told", "jobs or VMs run on node1")?;
    let states = "brickyard qstat -f | awk '/@/ { print $1, $6 }'";
    ensure!(daemon.asked()?.is_empty());
    ensure!(admin.sh(states)? == "all.q@Node1.example.org d\nbatch.q@Node1.example.org d");
    admin.sh("touch end")?;
    daemon.until_asked("reboot")?;
    daemon.process.stop()?;
    daemon.boot()?;
    update.join().ok().context("a panic")??;
    ensure!(admin.sh(states)? == "all.q@Node1.example.org d\nbatch.q@Node1.example.org");

    admin.configure_vms("[[elastic]]\nqueue = 'batch.q'\ngroup = 'batch'\nmin = 1\n")?;
    admin.sh("echo true | brickyard qsub -sync y -cwd -q batch.q")?;
    admin.configure_vms("[[elastic]]\nqueue = 'batch.q'\ngroup = 'batch'\nidle_after = '1s'\n")?;
    daemon.until_asked("poweroff")?;
    fleet.nodes[1].agent.stop()?;
    daemon.process.stop()?;
    finish(fleet, [daemon])
}

#[test]
fn an_idle_node_is_switched_off_and_woken_for_a_job() -> Result<()> {
    let mut fleet = with_master(Fleet::start(&["standard"; 2])?)?;
    let address = fleet.nodes[1].machine.host().address();
    add(&fleet, "node1", address, "--group batch --bmc bmc1")?;
    fleet.start_agents(&[1])?;
    let mut daemon = Daemon::start(&fleet, 1, "node1")?;
    fleet.nodes[0].configure_vms("[[elastic]]\nqueue = 'batch.q'\ngroup = 'batch'\nidle_after = '2s'\n")?;
    daemon.until_asked("poweroff")?;
    fleet.nodes[1].agent.stop()?;
    daemon.process.stop()?;

    let listen = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind((\"\", 9)); print(s.recv(200).hex())";
    let card = fleet.nodes[1].script(&format!("python3 -c '{listen}'"));
    fleet.nodes[0].sh("echo 'touch ran' | brickyard qsub -cwd -q batch.q")?;
    let mac = fleet.nodes[0].sh("brickyard node show node1 | awk '/^mac/ { print $2 }' | tr -d :")?;
    ensure!(card.ok()?.text() == format!("ffffffffffff{}", mac.repeat(16)));
    daemon.boot()?;
    fleet.start_agents(&[1])?;
    fleet.nodes[0].until("ls", "ran")?;
    daemon.until_asked("poweroff")?;
    fleet.nodes[1].agent.stop()?;
    daemon.process.stop()?;

    let commands =
        format!("--power-on 'echo on $BRICKYARD_BMC >>{WORK}/bmc' --power-off 'echo unreachable; false'");
    fleet.nodes[0].sh(&format!(
        "brickyard node group batch {commands}; brickyard node power on batch; grep -x 'on bmc1' bmc"
    ))?;
    ensure!(fleet.nodes[0].refusal("brickyard node power off node1")?.contains("exit code 1: unreachable"));
    finish(fleet, [daemon])
}

#[test]
fn a_shutdown_stops_the_clients_then_the_disks_then_the_namespace() -> Result<()> {
    let (mut fleet, mut disks) = with_disk_servers(2, 2)?;
    add(&fleet, "node1", "10.9.0.200", "--group batch")?;
    add(&fleet, "head", fleet.storage.namespace.host().address(), "--group heads --role master")?;
    fleet.start_agents(&[1])?;
    let head = Daemon::start(&fleet, 0, "head")?;
    let command = format!("brickyard node shutdown {}", fleet.credential());
    ensure!(
        fleet.nodes[0].refusal(&format!("{command} --yes"))?.contains("without a node's daemon on node1")
    );
    let mut compute = Daemon::start(&fleet, 1, "node1")?;
    let plan = fleet.nodes[0].script(&command).run()?.exited_with(&[1])?.text();
    ensure!(plan == "first: node1\nthen: disk0,disk1\nlast: head", "{plan}");
    let alias = format!("brickyard cluster shutdown {}", fleet.credential());
    ensure!(fleet.nodes[0].script(&alias).run()?.exited_with(&[1])?.text() == plan);
    fleet.nodes[0].sh("echo 'touch began; until [ -e end ]; do sleep 0.1; done' | brickyard qsub -cwd")?;
    fleet.nodes[0].until("ls", "began")?;

    let shutdown = fleet.nodes[0].script(&format!("{command} --yes >/srv/told"));
    let shutdown = std::thread::spawn(|| shutdown.ok());
    fleet.nodes[0].until("cat /srv/told", "jobs or VMs run on node1")?;
    ensure!(compute.asked()?.is_empty());
    fleet.nodes[0].sh("touch end")?;
    compute.until_asked("poweroff")?;
    ensure!(disks[0].asked()?.is_empty() && head.asked()?.is_empty());
    fleet.nodes[1].agent.stop()?;
    compute.process.stop()?;
    shutdown.join().ok().context("a panic")??;
    fleet.nodes[0].master.stop()?;
    for (daemon, brick) in disks.iter().zip(&mut fleet.storage.bricks) {
        daemon.until_asked("poweroff")?;
        ensure!(daemon.asked()? == ["stop", "poweroff"] && head.asked()? == ["stop"]);
        brick.stop()?;
    }
    head.until_asked("poweroff")?;

    fleet.storage.bricks.iter_mut().try_for_each(|brick| brick.start().map(drop))?;
    fleet.start_masters(&[0], SHORT_TIMEOUTS)?;
    compute.boot()?;
    fleet.start_agents(&[1])?;
    fleet.nodes[0].sh("echo true | brickyard qsub -sync y -cwd")?;
    disks.extend([compute, head]);
    finish(fleet, disks)
}
