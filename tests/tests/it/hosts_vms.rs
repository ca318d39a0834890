//! VMs on several hosts: failover, migration, and restarts of the daemons.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::{Fleet, LIMIT, Node, ROOT, WORK};
use brickyard_tests::guests::{BLANK, SMALL};
use brickyard_tests::wait;
use rustix::process::Signal;

/// Appends numbered lines to `/log`, and confirms each on the console once it is synced.
const WRITER: &str = r#"#!/bin/sh
number=$(tail -n 1 /log 2>/dev/null | cut -d ' ' -f 1)
read -r boot </proc/sys/kernel/random/boot_id
while number=$((number + 1)); do
  echo "$number $boot" >>/log && sync && echo "synced $number $boot."
  sleep 0.1
done &
"#;

fn start_writer(node: &Node, options: &str) -> Result<()> {
    node.write(&format!("{WORK}/writer"), WRITER)?;
    node.patiently(&format!(
        "brickyard vm run {SMALL} --name writer --memory 128M --user-data writer {options}"
    ))?;
    until_it_writes(node)
}

fn until_it_writes(node: &Node) -> Result<()> {
    let script = "lines() { cat /log | wc -l; }; start=$(lines); until [ $(lines) -gt $((start + 5)) ]; do sleep 0.2; done";
    node.patiently(&format!("brickyard vm exec writer '{script}'")).map(drop)
}

/// Checks that the log has no gap and every confirmed line, and returns the number of boots in it.
fn check_log(node: &Node) -> Result<usize> {
    until_it_writes(node)?;
    let (console, log) =
        (node.sh("brickyard vm logs writer")?, node.patiently("brickyard vm exec writer cat /log")?);
    let (lines, mut boots): (Vec<&str>, _) = (log.lines().collect(), BTreeSet::new());
    for (line, expected) in lines.iter().zip(1..) {
        let (number, boot) = line.split_once(' ').with_context(|| format!("line {expected} is {line:?}"))?;
        ensure!(number == expected.to_string(), "line {expected} is {line:?}");
        boots.insert(boot);
    }
    let confirmed =
        console.lines().filter_map(|line| line.trim_end().strip_prefix("synced ")?.strip_suffix('.'));
    let confirmed: Vec<_> = confirmed.filter(|line| line.split(' ').map(str::len).skip(1).eq([36])).collect();
    ensure!(confirmed.len() > 5, "the console has too little: {console}");
    let lost: Vec<_> = confirmed.iter().filter(|line| !lines.contains(line)).collect();
    ensure!(lost.is_empty(), "synced lines are lost: {lost:?}");
    Ok(boots.len())
}

fn until_no_qemu(node: &Node) -> Result<()> {
    wait::until_true(&format!("{} has no QEMU", node.name()), LIMIT, || Ok(node.qemus()?.is_empty()))
}

#[test]
fn a_guest_of_a_paused_host_restarts_elsewhere_without_a_gap() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", SMALL)?;
    let [here, there] = &fleet.nodes[..] else { anyhow::bail!("two nodes") };
    start_writer(here, "--ha --host node1")?;
    there.machine.signal_all(Signal::STOP, &[]);
    here.until_running("writer", "node0")?;
    until_it_writes(here)?;
    there.machine.signal_all(Signal::CONT, &[]);
    until_no_qemu(there)?;
    ensure!(check_log(here)? == 2);
    here.sh("brickyard vm delete writer")?;
    fleet.nodes.iter().try_for_each(Node::until_nothing_is_left)?;
    fleet.finish()
}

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
