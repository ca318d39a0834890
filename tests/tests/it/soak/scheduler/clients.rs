//! Unchanged workflow tools, MPI, PyTorch and logrotate on a stock cluster, and `qrsh` between two mounts.
//!
//! The hosts are network namespaces with no route out. The workloads are in `tests/clients`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::fleet::{Fleet, ROOT};

const WORKLOADS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
const WORKLOAD_LIMIT: Duration = Duration::from_secs(600);

/// Machines with the commands under their own names. The first has the master.
fn start(machines: usize, agents: &[usize]) -> Result<Fleet> {
    let mut fleet = Fleet::start(&vec!["standard"; machines])?;
    for node in &fleet.nodes {
        node.sh(
            "for name in qsub qstat qdel qacct qmod qrsh sbatch squeue scancel sacct sacctmgr sshare sinfo scontrol srun salloc; do
               ln -s brickyard /usr/local/bin/$name
             done",
        )?;
    }
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(agents)?;
    Ok(fleet)
}

fn tools() -> Result<String> {
    std::env::var("BRICKYARD_TOOLS").context("BRICKYARD_TOOLS is not set: run `./dev test`")
}

/// Runs a workload of the tools, and returns the accounting's job count.
fn run(script: &str, expected: &str) -> Result<usize> {
    let (tools, fleet) = (tools()?, start(1, &[0])?);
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
    ensure!(run("python with_parsl.py grid-engine", "sum 2470 in 1 job")? == 1);
    Ok(())
}

#[test]
fn parsl_completes_a_workload_with_its_slurm_provider() -> Result<()> {
    ensure!(run("python with_parsl.py slurm", "sum 2470 in 1 job")? == 1);
    Ok(())
}

/// The accounting has the five tasks, and both runs of the other job.
#[test]
fn submitit_completes_an_array_and_requeues_a_job_at_its_time_limit() -> Result<()> {
    ensure!(run("python with_submitit.py", "sum 30 on slurm, run 2 after 1 restart")? == 7);
    Ok(())
}

#[test]
fn torchx_runs_and_lists_two_replicas() -> Result<()> {
    let expected = "rank 0 of 2\nrank 1 of 2\nsh[0]:SUCCEEDED\nsh[1]:SUCCEEDED\nlisted as SUCCEEDED";
    ensure!(run("bash with_torchx.sh", expected)? == 1);
    Ok(())
}

#[test]
fn snakemake_completes_a_workflow_with_its_slurm_plugin() -> Result<()> {
    let script = "snakemake -j 2 --seconds-between-status-checks 1 --executor slurm --slurm-init-seconds-before-status-checks 1 \
                    --default-resources slurm_account=lab >&2
                  cat total";
    ensure!(run(script, "sum 13 in all.q")? == 3);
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
fn toil_completes_a_workflow_in_which_a_job_fails_once() -> Result<()> {
    let script = format!(
        "PATH={}/../toil/bin:$PATH python with_toil.py store --batchSystem grid_engine --workDir $PWD \
           --retryCount 1 --defaultMemory 1G --statePollingWait 1",
        tools()?
    );
    ensure!(run(&script, "sum 13 in all.q")? >= 5);
    Ok(())
}

#[test]
fn batchtools_completes_jobs_and_kills_one() -> Result<()> {
    ensure!(run("USER=root Rscript with_batchtools.R | xargs", "sum 13 in all.q")? == 3);
    Ok(())
}

#[test]
fn logrotate_loses_and_doubles_no_accounting_line_in_either_mode() -> Result<()> {
    let (tools, fleet) = (tools()?, start(2, &[0])?);
    for (node, mode) in [(0, "copytruncate"), (1, "copytruncate"), (0, "create"), (1, "create")] {
        let script = format!(
            "printf '%s\\n' '{ROOT}/accounting {{' {mode} 'rotate 999' compress delaycompress '}}' >/srv/rotate.conf
             job=$(qsub -terse -o /dev/null -j y -t 1-300 -b y sleep 0.05); job=${{job%%.*}}
             lines() {{ zcat -f {ROOT}/accounting* | awk -F: -v job=$job '$6 == job {{ print NF, $36 }}'; }}
             while qstat -j $job >/dev/null 2>&1; do sleep 2; {tools}/logrotate -f -s /srv/rotate.state /srv/rotate.conf; done
             for try in $(seq 30); do [ $(lines | wc -l) -lt 300 ] || break; sleep 1; done
             echo $(lines | wc -l) $(lines | sort -u | grep -c '^45 ') $(zcat -f {ROOT}/accounting* | tr -dc '\\0' | wc -c)"
        );
        let counts = fleet.nodes[node].script(&script).limit(WORKLOAD_LIMIT).ok()?.text();
        ensure!(
            counts == "300 300 0",
            "{mode} on node {node}: lines, whole tasks and zero bytes are {counts}"
        );
    }
    fleet.finish()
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
fn mpi_runs_on_two_hosts_under_srun_and_under_its_own_launchers() -> Result<()> {
    const SUM: &str = "sum 6, 2 here, on node0 node0 node1 node1";
    let fleet = start(2, &[0, 1])?;
    let node = &fleet.nodes[1];
    node.sh(&format!("for name in mpich openmpi; do mpicc.$name -o $name {WORKLOADS}/ranks.c; done"))?;
    // Debian 12's MPICH often hangs in `MPI_Finalize` if it has only TCP, also under its own launcher.
    let run = |script: &str| {
        let settings = "UCX_TLS=posix,tcp,self OMPI_MCA_pml=ob1 OMPI_MCA_btl=tcp,vader,self";
        node.script(&format!("export {settings}; {script}")).limit(WORKLOAD_LIMIT).ok()
    };
    let mpi4py = format!("/usr/bin/python3 {WORKLOADS}/with_mpi.py");
    let mpirun = format!("mpirun.openmpi --allow-run-as-root --bind-to none {mpi4py}");
    let job = |options: &str, script: &str| {
        format!("sbatch -W -o out {options} --wrap '{script}' >&2 || true; cat out")
    };
    let failures = "for name in mpich openmpi; do for how in abort crash; do srun ./$name $how >/dev/null 2>&1; echo $?; done; done";
    for (script, expected) in [
        ("srun -N2 -n4 ./mpich".to_owned(), SUM),
        ("srun -N2 -n4 ./openmpi".to_owned(), SUM),
        ("srun -n1 sh -c './mpich && ./openmpi && ./openmpi && echo alone'".to_owned(), "alone"),
        (format!("srun -n1 -c2 {mpirun} && echo launched"), "launched"),
        (job("-N2 -n4", "srun --mpi=pmi2 ./mpich"), SUM),
        (job("-N2 -n4", "srun --mpi=pmix ./openmpi"), SUM),
        (job("-N2 -n4", failures), "42\n137\n42\n137"),
        (job("-N2 -n3", &format!("srun {mpi4py}")), "sum 3 on node0 node0 node1"),
        // Hydra's daemons connect to the launcher's host by name, and the test's hosts have only addresses.
        (job("-N2 -n4", "mpiexec.hydra -iface eth0 ./mpich"), SUM),
        (job("-N2 -n3", &mpirun), "sum 3 on node0 node0 node1"),
        (format!("salloc -N2 {mpirun}"), "sum 1 on node0 node1"),
    ] {
        let done = run(&script)?;
        ensure!(done.text().ends_with(expected), "{script}\n{}\n{}", done.text(), done.error_text());
    }
    fleet.drain(0)?;
    ensure!(fleet.accounts(0)?.iter().all(|account| account.succeeded));
    fleet.finish()
}

#[test]
fn torchrun_sums_a_tensor_over_two_hosts() -> Result<()> {
    let fleet = start(2, &[0, 1])?;
    let script =
        format!("sbatch -W -o out {WORKLOADS}/with_torch.sh {WORKLOADS}/with_torch.py >&2 || true; cat out");
    let done = fleet.nodes[1].script(&script).limit(WORKLOAD_LIMIT).ok()?;
    ensure!(
        done.text().contains("sum [6, 4] on node0 node0 node1 node1"),
        "{}\n{}",
        done.text(),
        done.error_text()
    );
    fleet.drain(0)?;
    ensure!(fleet.accounts(0)?.iter().all(|account| account.succeeded));
    fleet.finish()
}

#[test]
fn pypis_drmaa_completes_a_bulk_job_and_terminates_another() -> Result<()> {
    let beside_program = binary()?.with_file_name("libdrmaa.so").display().to_string();
    let library = std::env::var("DRMAA_LIBRARY_PATH").unwrap_or(beside_program);
    ensure!(
        run(&format!("DRMAA_LIBRARY_PATH={library} python with_drmaa.py"), "sum 30, then SIGTERM failed")?
            == 5
    );
    Ok(())
}

#[test]
fn srun_carries_data_between_mounts() -> Result<()> {
    let fleet = start(2, &[0, 1])?;
    let sums = fleet.nodes[0].sh(
        "head -c 12M /dev/urandom >/srv/data; b2sum </srv/data; srun -N2 b2sum </srv/data; srun -w node1 cat </srv/data | b2sum",
    )?;
    let lines: Vec<&str> = sums.lines().collect();
    ensure!(lines == [lines[0]; 4], "{sums}");
    ensure!(fleet.nodes[0].sh("srun -l -N2 hostname | sort")? == "0: node0\n1: node1");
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
