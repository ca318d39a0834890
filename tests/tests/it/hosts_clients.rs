//! Unchanged workflow tools and Open MPI on a stock cluster, and `qrsh` between two mounts.
//!
//! The hosts are network namespaces with no route out. The workloads are in `tests/clients`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::{Fleet, ROOT};

const WORKLOADS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
const WORKLOAD_LIMIT: Duration = Duration::from_secs(600);

/// Machines with the commands under their own names. The first has the master.
fn start(machines: usize, agents: &[usize]) -> Result<Fleet> {
    let mut fleet = Fleet::start(&vec!["standard"; machines])?;
    for node in &fleet.nodes {
        node.sh(
            "for name in qsub qstat qdel qacct qmod qrsh; do ln -s brickyard /usr/local/bin/$name; done",
        )?;
    }
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(agents)?;
    Ok(fleet)
}

/// Runs a workload of the Python tools, and returns the accounting's job count.
fn run(script: &str, expected: &str) -> Result<usize> {
    let tools = std::env::var("BRICKYARD_TOOLS").context("BRICKYARD_TOOLS is not set: run `./dev test`")?;
    let fleet = start(1, &[0])?;
    let script = format!("export PATH={tools}/../clients/bin:$PATH HOME=$PWD; cp {WORKLOADS}/* .; {script}");
    let output = fleet.nodes[0].script(&script).limit(WORKLOAD_LIMIT).ok()?.text();
    ensure!(output.ends_with(expected), "it printed: {output}");
    fleet.drain(0)?;
    let jobs = fleet.accounts(0)?.len();
    fleet.finish().map(|()| jobs)
}

#[test]
fn dask_completes_a_workload() -> Result<()> {
    ensure!(run("python with_dask.py", "sum 328350 in jobs 1 2")? == 2);
    Ok(())
}

#[test]
fn parsl_completes_a_workload() -> Result<()> {
    ensure!(run("python with_parsl.py", "sum 2470 in 1 job")? == 1);
    Ok(())
}

#[test]
fn snakemake_completes_a_workflow_with_either_executor() -> Result<()> {
    let script = "snakemake -j 2 --seconds-between-status-checks 1 --executor cluster-generic \
                    --cluster-generic-submit-cmd 'qsub -terse -cwd -V' --cluster-generic-cancel-cmd qdel >&2
                  cat total; rm total square.*
                  snakemake -j 2 --seconds-between-status-checks 1 --executor sge --sge-init-seconds-before-status-checks 1 >&2
                  cat total";
    ensure!(run(script, "sum 13 in all.q\nsum 13 in all.q")? == 6);
    Ok(())
}

#[test]
fn open_mpi_runs_a_program_on_two_hosts() -> Result<()> {
    let fleet = start(2, &[0, 1])?;
    // The test's hosts share one kernel, so Open MPI must neither bind ranks nor use shared memory between them.
    let mpirun = format!(
        "mpirun --allow-run-as-root --bind-to none --mca btl tcp,self /usr/bin/python3 {WORKLOADS}/with_mpi.py"
    );
    for (directives, expected) in [
        ("#$ -cwd -j y -o out -pe mpi 5", "sum 10 on node0 node0 node0 node0 node1"),
        ("#SBATCH -o out --nodes=2 --ntasks-per-node=1", "sum 1 on node0 node1"),
    ] {
        fleet.nodes[0]
            .write("/mnt/brickyard/work/job", &format!("#!/bin/bash -l\n{directives}\n{mpirun}\n"))?;
        let done =
            fleet.nodes[1].script("qsub -sync y job >&2 || true; cat out").limit(WORKLOAD_LIMIT).ok()?;
        ensure!(done.text().ends_with(expected), "{}\n{}", done.text(), done.error_text());
    }
    ensure!(fleet.accounts(0)?.iter().all(|account| account.succeeded));
    fleet.finish()
}

#[test]
fn qrsh_carries_data_and_a_terminal_between_mounts() -> Result<()> {
    let fleet = start(2, &[1])?;
    let node = &fleet.nodes[0];
    let sums =
        node.sh("head -c 12M /dev/urandom >/srv/data; b2sum </srv/data; qrsh -now n cat </srv/data | b2sum")?;
    ensure!(sums.split_once('\n').is_some_and(|(sent, received)| sent == received), "{sums}");
    let session =
        node.sh("echo 'echo on $(hostname) $(tty); exit 3' | brickyard qlogin -now n || echo status $?")?;
    ensure!(session.contains("on node1 /dev/pts/") && session.ends_with("status 3"), "{session}");
    fleet.drain(0)?;
    ensure!(node.sh(&format!("ls -A {ROOT}/streams"))?.is_empty());
    fleet.finish()
}
