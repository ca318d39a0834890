//! VMs on several hosts: migration, crashes and snapshots.

use anyhow::{Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Fleet, Node, ROOT};
use brickyard_tests::guests::{BLANK, SMALL};

use crate::slow::vms::failover::{check_log, start_writer, until_it_writes, until_no_qemu};

#[test]
fn a_guest_migrates_without_a_gap_and_survives_a_failed_migration() -> Result<()> {
    let mut fleet = Fleet::for_vms(2, "", SMALL)?;
    start_writer(&fleet.nodes[0], "--host node1")?;
    let qemu = fleet.nodes[1].qemus()?;
    fleet.nodes[1].agent.kill9()?;
    fleet.nodes[0].master.kill9()?;
    until_it_writes(&fleet.nodes[0])?;
    fleet.nodes[1].agent.spawn()?;
    fleet.nodes[0].master.spawn()?;

    let [here, there] = &fleet.nodes[..] else { anyhow::bail!("two nodes") };
    here.machine.host().part_from(there.machine.host())?;
    let said = here.until("brickyard vm migrate writer 2>&1", "the migration to node0 failed")?;
    ensure!(said.contains("does not answer"), "{said}");
    until_no_qemu(here)?;
    ensure!(there.qemus()? == qemu && here.vm("writer")?["state"] == "running");
    here.machine.host().meet(there.machine.host())?;

    ensure!(here.patiently("brickyard vm migrate writer")?.starts_with("writer: running on node0"));
    until_no_qemu(there)?;
    until_it_writes(there)?;
    here.patiently("brickyard host evacuate node0")?;
    ensure!(here.vm("writer")?["host"] == "node1");
    ensure!(here.refusal("brickyard vm migrate writer")?.contains("all.q@node0: it is disabled"));
    // The network has followed the guest.
    here.until("head -n 1 </dev/tcp/10.200.0.2/22", "SSH-2.0")?;
    ensure!(check_log(here)? == 1);
    here.patiently("brickyard vm stop writer; brickyard vm delete writer")?;
    fleet.nodes.iter().try_for_each(Node::until_nothing_is_left)?;
    fleet.finish()
}

#[test]
fn only_vms_with_ha_come_back_after_a_crash() -> Result<()> {
    let mut fleet = Fleet::for_vms(2, "host_timeout = '10s'\nlost_after = '1h'\n", BLANK)?;
    let run = "brickyard vm run blank --memory 64M --host node1";
    fleet.nodes[0].sh(&format!("{run} --name kept --ha; {run} --name plain; {run} --name orphan"))?;
    fleet.nodes[1].sh("kill -KILL $(cat /srv/brickyard/spool/vms/3/pid)")?;
    fleet.nodes[0].until("brickyard vm list", "orphan: lost on node1: its supervisor has vanished")?;
    ensure!(fleet.nodes[1].qemus()?.len() == 2);

    fleet.nodes[1].crash()?;
    let here = &fleet.nodes[0];
    here.until_running("kept", "node0")?;
    here.until("brickyard vm show plain", "unknown")?;
    here.write(&format!("{ROOT}/config/failover.toml"), "host_timeout = '10s'\nlost_after = '10s'\n")?;
    here.until("brickyard vm list", "plain: lost on node1: the host has stopped answering")?;
    here.sh("brickyard vm delete kept plain orphan")?;
    here.until_nothing_is_left()?;
    fleet.nodes[1].remount()?;
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

#[test]
fn a_host_that_comes_back_at_once_reports_its_vms_as_lost() -> Result<()> {
    let mut fleet = Fleet::for_vms(2, "lost_after = '1h'\n", BLANK)?;
    fleet.nodes[0].sh("brickyard vm run blank --memory 64M --host node1 --name plain")?;
    fleet.nodes[1].mount.kill9()?;
    fleet.nodes[1].remount()?;
    fleet.nodes[0].until("brickyard vm list", "plain: lost on node1")?;
    until_no_qemu(&fleet.nodes[1])?;

    fleet.nodes[0].until("brickyard vm start plain", "running on node1")?;
    fleet.nodes[1].crash()?;
    fleet.nodes[1].remount()?;
    fleet.nodes[1].agent.spawn()?;
    fleet.nodes[0].until("brickyard vm list", "plain: lost on node1")?;
    fleet.nodes[0].sh("brickyard vm delete plain")?;
    fleet.nodes[0].until_nothing_is_left()?;
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

/// No guest boots, so the VM's host writes to the disk itself.
#[test]
fn a_host_takes_snapshots_of_a_vm_that_runs_elsewhere_or_migrates() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", BLANK)?;
    let [here, there] = &fleet.nodes[..] else { anyhow::bail!("two nodes") };
    let dir = format!("{ROOT}/vms/a");
    let write = |word: &str| there.sh(&format!("echo {word} | dd of={dir}/disk conv=notrunc"));
    here.sh("brickyard vm run blank --memory 64M --network none --host node1 --name a")?;
    write("one")?;
    here.sh("brickyard vm snapshot a first")?;
    write("two")?;
    ensure!(here.sh("brickyard vm rollback a first")? == "a: running on node1");
    let open = format!("/proc/{}/fd/*", there.qemus()?.concat());
    ensure!(there.sh(&format!("head -n 1 $(find {open} -lname '*/disk' | head -n 1)"))? == "one");

    // The snapshot may fail. It must then leave nothing, and the guest must run in either case.
    let said = here.patiently(&format!(
        "brickyard vm snapshot a second >said 2>&1 & until [ -n \"$(ls {dir}/streams)\" ] || [ -s said ]; do sleep 0.05; done
         brickyard vm migrate a node0 >&2; wait; cat said")
    )?;
    here.until_running("a", "node0")?;
    here.sh("brickyard vm snapshot a third")?;
    let found = here.sh(&format!(
        "cd {dir}/snapshots; for name in $(ls -A); do echo $name $(head -n 1 $name/disk); done"
    ))?;
    ensure!(found.replace("second one\n", "") == "first one\nthird one", "{said}: {found}");
    ensure!(found.contains("second") || !said.ends_with("snapshot second"), "{said}: {found}");
    here.sh("brickyard vm delete a")?;
    fleet.nodes.iter().try_for_each(Node::until_nothing_is_left)?;
    fleet.finish()
}
