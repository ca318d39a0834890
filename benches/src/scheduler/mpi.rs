//! The time of `srun` for an MPI program that only starts and ends, on Brickyard and on Debian's Slurm.
//!
//! Each scheduler gets two made-up hosts, and the steps run one after the other in one allocation.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::made_up::{on_hosts, wait_until};
use super::{Options, Role, SAMPLES};
use crate::measure::{median, output_of};

const RANKS: &str = "16";
const SLOTS: usize = 8;
/// The cluster's own network has nothing else on it.
const ADDRESS: &str = "127.0.0.1:7000";
/// The hosts share one network namespace, and both libraries avoid its loopback unless they are given it.
const VARIABLES: [(&str, &str); 5] = [
    ("UCX_TLS", "posix,tcp,self"),
    ("UCX_NET_DEVICES", "lo"),
    ("OMPI_MCA_pml", "ob1"),
    ("OMPI_MCA_btl", "tcp,vader,self"),
    ("OMPI_MCA_btl_tcp_if_include", "lo"),
];

struct Library {
    name: &'static str,
    /// The suffix of Debian's `mpicc`, and the name of the program.
    suffix: &'static str,
    /// Debian's Slurm needs this option. Brickyard gets none.
    slurm_option: &'static str,
}

const LIBRARIES: [Library; 2] = [
    Library { name: "MPICH", suffix: "mpich", slurm_option: "--mpi=pmi2" },
    Library { name: "Open MPI", suffix: "openmpi", slurm_option: "--mpi=pmix" },
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Side {
    Brickyard,
    Slurm,
}

/// The median in milliseconds. `salloc` is that command without arguments, and `srun` is the words that start a step.
fn step_ms(mut salloc: Command, srun: &[&str], program: &Path) -> Result<f64> {
    let script = format!(
        r#"for _ in $(seq {SAMPLES}); do begun=$EPOCHREALTIME; size=$("$@"); echo $size $begun $EPOCHREALTIME; done"#
    );
    salloc
        .args(["-Q", "-N2", "-n", RANKS, "bash", "-ec", &script, "bash"])
        .args(srun)
        .arg(program)
        .arg("size");
    let output = output_of(salloc.envs(VARIABLES))?;
    let sample = |line: &str| {
        let times = line.strip_prefix(RANKS).and_then(|rest| rest.trim().split_once(' '));
        let (begun, ended) = times.with_context(|| format!("the ranks are not one program: {line}"))?;
        Ok((ended.parse::<f64>()? - begun.parse::<f64>()?) * 1e3)
    };
    Ok(median(&output.lines().map(sample).collect::<Result<Vec<_>>>()?))
}

/// Gives a host a `class=ha` mount of the cluster in `dir`, and returns its control directory.
fn mount(options: &Options, dir: &Path, host: &str) -> Result<PathBuf> {
    let at = dir.join(host);
    let credential = dir.join("data/admin.cred");
    std::fs::create_dir(&at)?;
    let settings = format!("class=ha,host={host},cred={},log={}.log", credential.display(), at.display());
    let mut command = options.command(&["mount", &format!("{ADDRESS}:/")]);
    ensure!(command.arg(&at).args(["-o", &settings]).stdout(Stdio::null()).status()?.success(), "no mount");
    Ok(at.join(".cluster"))
}

/// Each host has a `class=ha` mount. The master and the commands use that of the first.
fn measure_brickyard(options: &Options) -> Result<Vec<f64>> {
    let dir = options.dir.join("mpi");
    let _up = options.mount_with(&dir, &["--listen", ADDRESS, "--no-dashboard"])?;
    let root = mount(options, &dir, "node1")?;
    let second_root = mount(options, &dir, "node2")?;
    let _master = options.start_master(&root)?;
    wait_until("the master is active", || Ok(root.join("master/active").exists()))?;
    let start_agent = |host: &str, root: &Path| {
        let mut command = Command::new("unshare");
        command.args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, host]).arg(&options.program);
        command.args(["agent", "--slots", &SLOTS.to_string(), "--root"]).arg(root);
        command.arg("--spool").arg(dir.join(format!("{host}.spool"))).env("BRICKYARD_LOG", "warn");
        let agent = Role(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?);
        wait_until("the agent is up", || Ok(root.join("status").join(host).exists()))?;
        anyhow::Ok(agent)
    };
    let _agents = [start_agent("node1", &root)?, start_agent("node2", &second_root)?];
    let program = options.program.to_string_lossy();
    let measure = |library: &Library| {
        let mut salloc = options.command(&["salloc"]);
        salloc.env("BRICKYARD_ROOT", &root);
        step_ms(salloc, &[&program, "srun"], &options.dir.join(library.suffix))
    };
    LIBRARIES.iter().map(measure).collect()
}

/// Measures one scheduler on the made-up hosts, and prints its figures as JSON.
pub fn measure(options: &Options, side: Side) -> Result<()> {
    let on_slurm = |library: &Library| {
        step_ms(Command::new("salloc"), &["srun", library.slurm_option], &options.dir.join(library.suffix))
    };
    let figures = match side {
        Side::Brickyard => measure_brickyard(options)?,
        Side::Slurm => LIBRARIES.iter().map(on_slurm).collect::<Result<_>>()?,
    };
    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}

/// Measures both schedulers, one after the other, and prints the table. `scripts` is `tests/schedulers`.
pub fn compare(options: &Options, scripts: &Path) -> Result<()> {
    for Library { suffix, .. } in LIBRARIES {
        let mut compiler = Command::new(format!("mpicc.{suffix}"));
        compiler.arg(scripts.join("../clients/ranks.c")).arg("-o").arg(options.dir.join(suffix));
        output_of(&mut compiler)?;
    }
    let ours: Vec<f64> = on_hosts(options, &scripts.join("sandbox"), SLOTS, "--mpi-side=brickyard")?;
    let theirs: Vec<f64> = on_hosts(options, &scripts.join("slurm"), SLOTS, "--mpi-side=slurm")?;
    println!("{:>9} {:>11}", "Brickyard", "Slurm");
    for ((library, ours), theirs) in LIBRARIES.iter().zip(ours).zip(theirs) {
        println!("{ours:9.1} {theirs:11.1}  ms for srun with {RANKS} ranks of {} on two hosts", library.name);
    }
    Ok(())
}
