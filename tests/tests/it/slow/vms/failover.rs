//! A VM restarts on another host.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Fleet, LIMIT, Node, WORK};
use brickyard_tests::guests::SMALL;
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

pub fn start_writer(node: &Node, options: &str) -> Result<()> {
    node.write(&format!("{WORK}/writer"), WRITER)?;
    node.patiently(&format!(
        "brickyard vm run {SMALL} --name writer --memory 128M --user-data writer {options}"
    ))?;
    until_it_writes(node)
}

pub fn until_it_writes(node: &Node) -> Result<()> {
    let script = "lines() { cat /log | wc -l; }; start=$(lines); until [ $(lines) -gt $((start + 5)) ]; do sleep 0.2; done";
    node.patiently(&format!("brickyard vm exec writer '{script}'")).map(drop)
}

/// Checks that the log has no gap and every confirmed line, and returns the number of boots in it.
pub fn check_log(node: &Node) -> Result<usize> {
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

pub fn until_no_qemu(node: &Node) -> Result<()> {
    wait::until_true(&format!("{} has no QEMU", node.name()), LIMIT, || Ok(node.qemus()?.is_empty()))
}

#[test]
fn a_guest_of_a_paused_host_restarts_elsewhere_without_a_gap() -> Result<()> {
    let mut fleet = Fleet::for_vms(2, "", SMALL)?;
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
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}
