//! The ways between `srun` and the tasks on other hosts.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, ROOT};

/// The master and `srun` are on `node0`, and the tasks on `node1` and `node2`.
fn fleet() -> Result<Fleet> {
    let mut fleet = Fleet::start(&["ha", "ha", "ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[1, 2])?;
    Ok(fleet)
}

#[test]
fn a_host_that_cannot_reach_srun_uses_the_files() -> Result<()> {
    let fleet = fleet()?;
    let login = &fleet.nodes[0];
    login.machine.host().part_from(fleet.nodes[2].machine.host())?;
    // The input follows the task server's first frame.
    let task = format!("read _; echo $HOSTNAME $(ls {ROOT}/streams/*@$HOSTNAME@* | grep -c server.0)");
    let segments = login.sh(&format!("echo | brickyard srun -N2 bash -c '{task}' | sort"))?;
    ensure!(segments.lines().eq(["node1 0", "node2 1"]), "{segments}");
    login.sh("head -c 3M /dev/urandom >/srv/data")?;
    for host in ["node1", "node2"] {
        login.sh(&format!("brickyard srun -w {host} cat </srv/data | cmp - /srv/data"))?;
    }
    fleet.drain(0)?;
    login.until(&format!("ls -A {ROOT}/streams | wc -l | sed s/^/=/"), "=0")?;
    fleet.finish()
}

#[test]
fn a_step_fails_when_a_connected_host_goes_silent() -> Result<()> {
    let mut fleet = fleet()?;
    let login = &fleet.nodes[0];
    login.sh(
        "{ brickyard srun -N2 sh -c 'echo up; sleep 900' || echo status $?; } >/srv/said 2>&1 </dev/null &",
    )?;
    login.until("cat /srv/said", "up\nup")?;
    fleet.nodes[2].machine.host().cut()?;
    fleet.nodes[2].crash()?;
    let said = fleet.nodes[0].until("cat /srv/said", "status")?;
    ensure!(said.contains("node2: the job has been ended there"), "{said}");
    fleet.nodes[2].machine.host().heal()?;
    fleet.nodes[2].remount()?;
    fleet.start_agents(&[2])?;
    fleet.drain(0)?;
    fleet.finish()
}
