//! The environment and the file names of a job of `sbatch`, `srun` or `salloc`.
//!
//! 1. Such a job keeps the variables that its user has exported. It gets none of Grid Engine's common names, such as
//!    `JOB_NAME` (`a_slurm_job_has_slurms_variables_and_keeps_its_users`).
//! 2. The first `srun` on its `PATH` is this program, whatever its host has installed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use files::host_list;
use files::layout::Layout;
use plan::Request;
use plan::config::resources::LIMIT_MEMORY;
use plan::slurm::{NO_ACCOUNT, raw_id};
use queue::limits::SUBMISSION_MAX;
use queue::paths::QueuePaths;
use queue::slurm::{FileNames, file_name};
use queue::submission::{Dialect, Slurm};
use queue::variables::RUN;

use super::environment::{self, DEFAULT_PATH, JobPaths, SLURM_SPOOL_DIR};
use super::{dialects, gpus};
use crate::spool::Work;

type Variables = Vec<(&'static str, String)>;

/// Where `brickyard install` always puts the links, below its prefix.
const LINKS: &str = "lib/brickyard/slurm";
/// Separates what a profile prints from the variables of the login.
const MARK: &str = "BRICKYARD_LOGIN_VARIABLES";
/// The options that a job finds in a variable, as they were written. Its steps inherit them from there.
const OPTIONS: [(&str, &str); 15] = [
    ("gpus", "SLURM_GPUS"),
    ("gpus-per-node", "SLURM_GPUS_PER_NODE"),
    ("gpus-per-socket", "SLURM_GPUS_PER_SOCKET"),
    ("gpus-per-task", "SLURM_GPUS_PER_TASK"),
    ("cpus-per-gpu", "SLURM_CPUS_PER_GPU"),
    ("gpu-bind", "SLURM_GPU_BIND"),
    ("gpu-freq", "SLURM_GPU_FREQ"),
    ("ntasks-per-gpu", "SLURM_NTASKS_PER_GPU"),
    ("ntasks-per-socket", "SLURM_NTASKS_PER_SOCKET"),
    ("ntasks-per-core", "SLURM_NTASKS_PER_CORE"),
    ("threads-per-core", "SLURM_THREADS_PER_CORE"),
    ("hint", "SLURM_HINT"),
    ("cpu-bind", "SLURM_CPU_BIND"),
    ("mem-bind", "SLURM_MEM_BIND"),
    ("profile", "SLURM_PROFILE"),
];

/// The options of a Slurm job. `None` for any job of `qsub`.
pub(super) fn options(work: &Work) -> Option<&Slurm> {
    match &work.spec.dialect {
        Some(Dialect::Slurm(slurm)) if work.spec.slurm.is_some() => Some(slurm),
        _ => None,
    }
}

/// The number in `SLURM_JOB_ID`.
pub(super) fn job_id(work: &Work) -> u64 {
    work.grant.task_number.unwrap_or(raw_id(work.key.job, work.spec.array.map(|_| work.key.task)))
}

/// Replaces the patterns in the path of one of the script's files.
pub(super) fn path(work: &Work, pattern: &str) -> String {
    let (job, task) = (work.key.job, work.spec.array.map(|_| work.key.task));
    let (name, user, host) = (work.spec.full_name(), work.person.name.as_str(), work.host.as_str());
    file_name(
        pattern,
        &FileNames { job, task, id: job_id(work), name, user, host, step: None, node: 0, rank: 0 },
    )
}

/// A number for each host, as in `4(x2),1`.
fn repeated(numbers: &[u32]) -> String {
    let show = |same: &[u32]| {
        if same.len() == 1 { same[0].to_string() } else { format!("{}(x{})", same[0], same.len()) }
    };
    numbers.chunk_by(|a, b| a == b).map(show).collect::<Vec<_>>().join(",")
}

/// `SLURM_JOB_ID` and its kin.
pub(super) fn variables(work: &Work, slurm: &Slurm) -> Variables {
    let (spec, grant, person) = (&work.spec, &work.grant, &work.person);
    let (names, slots): (Vec<String>, Vec<u32>) = work.hosts().into_iter().unzip();
    let own = names.iter().position(|name| *name == work.host).unwrap_or(0);
    let cpus = if grant.whole_hosts.len() == slots.len() { &grant.whole_hosts } else { &slots };
    let ranks: Vec<u32> = dialects::ranks(work).into_iter().map(|(_, ranks)| ranks).collect();
    let mut all = Vec::new();
    let mut set =
        |names: &[&'static str], value: String| all.extend(names.iter().map(|name| (*name, value.clone())));
    set(&["SLURM_JOB_ID", "SLURM_JOBID"], job_id(work).to_string());
    set(&["SLURM_JOB_NAME"], spec.full_name().to_owned());
    set(&["SLURM_JOB_USER"], person.name.clone());
    set(&["SLURM_JOB_UID"], person.uid.to_string());
    set(&["SLURM_JOB_GID"], person.gid.to_string());
    set(&["SLURM_JOB_PARTITION"], work.queue.name.clone());
    set(&["SLURM_SUBMIT_DIR"], spec.origin.workdir.clone());
    set(&["SLURM_SUBMIT_HOST"], spec.origin.host.clone());
    set(&["SLURM_JOB_NODELIST", "SLURM_NODELIST"], host_list::compress(&names));
    set(&["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], names.len().to_string());
    set(&["SLURM_JOB_CPUS_PER_NODE"], repeated(cpus));
    set(&["SLURM_TASKS_PER_NODE"], repeated(&ranks));
    set(&["SLURM_CPUS_ON_NODE"], cpus[own].to_string());
    set(&["SLURM_PROCID", "SLURM_LOCALID", "SLURM_GTIDS"], "0".into());
    set(&["SLURM_NODEID"], own.to_string());
    set(&["SLURMD_NODENAME"], work.host.clone());
    dialects::for_srun(work, slurm).into_iter().for_each(|(name, value)| set(&[name], value));
    // PyTorch Lightning takes these for a sign that `srun` starts its processes.
    if slurm.tasks.or(slurm.tasks_per_node).is_some() {
        set(&["SLURM_NTASKS", "SLURM_NPROCS"], ranks.iter().sum::<u32>().to_string());
    }
    if let Some(account) =
        Some(&spec.account).filter(|account| *account != NO_ACCOUNT).or(spec.request.project.as_ref())
    {
        set(&["SLURM_JOB_ACCOUNT"], account.clone());
    }
    let asked = LIMIT_MEMORY.into_iter().find(|name| spec.request.hard.contains_key(*name));
    let memory = asked.map(|name| {
        let mib = spec.request.amount(name).map(|bytes| bytes >> 20).filter(|mib| *mib > 0);
        (if spec.request.per_host.contains(name) { "SLURM_MEM_PER_NODE" } else { "SLURM_MEM_PER_CPU" }, mib)
    });
    let optional = [
        ("SLURM_CPUS_PER_TASK", slurm.cpus_per_task.map(u64::from)),
        ("SLURM_NTASKS_PER_NODE", slurm.tasks_per_node.map(u64::from)),
        ("SLURM_RESTART_COUNT", (work.restarts() > 0).then(|| u64::from(work.restarts()))),
        ("SLURM_ARRAY_JOB_ID", spec.array.map(|_| work.key.job.0)),
        ("SLURM_ARRAY_TASK_ID", spec.array.map(|_| work.key.task.0)),
        ("SLURM_ARRAY_TASK_MIN", spec.array.map(|array| array.first)),
        ("SLURM_ARRAY_TASK_MAX", spec.array.map(|array| array.last)),
        ("SLURM_ARRAY_TASK_STEP", spec.array.map(|array| array.step)),
        ("SLURM_ARRAY_TASK_COUNT", spec.array.map(|array| array.count() - spec.omitted.len())),
    ];
    all.extend(
        optional.into_iter().chain(memory).filter_map(|(name, value)| Some((name, value?.to_string()))),
    );
    all
}

/// The variables for the GPUs, the cores, the QOS and the reservation of a script with Slurm's options, also under `qsub`.
pub(super) fn granted(work: &Work) -> Variables {
    if !matches!(work.spec.dialect, Some(Dialect::Slurm(_))) {
        return Vec::new();
    }
    let grant = &work.grant;
    let request = &work.spec.request;
    let numbers = gpus::host_numbers(grant);
    let bytes_per_gpu = request.gpus.as_ref().and_then(|gpus| gpus.bytes_per_gpu);
    let optional = [
        ("SLURM_JOB_QOS", Some(grant.qos.clone())),
        ("SLURM_CLUSTER_NAME", Some(grant.cluster_name.clone())),
        ("SLURM_JOB_RESERVATION", grant.reservation.clone()),
        ("SLURM_GPUS_ON_NODE", numbers.as_ref().map(|numbers| numbers.split(',').count().to_string())),
        ("SLURM_JOB_GPUS", numbers),
        ("SLURM_MEM_PER_GPU", bytes_per_gpu.map(|bytes| (bytes >> 20).to_string())),
        ("SLURM_THREADS_PER_CORE", request.cores.threads_per_core.map(|threads| threads.to_string())),
    ];
    let asked = work.spec.slurm.as_ref().map_or_else(|| of_request(request), |job| of_options(&job.options));
    optional.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(asked).collect()
}

fn of_options(options: &BTreeMap<String, String>) -> Variables {
    let overcommit = options.contains_key("overcommit").then(|| ("SLURM_OVERCOMMIT", "1".to_owned()));
    let written = OPTIONS.into_iter().filter_map(|(option, name)| Some((name, options.get(option)?.clone())));
    written.chain(overcommit).collect()
}

/// A job of `qsub` does not keep its options as they were written.
fn of_request(request: &Request) -> Variables {
    let gpus = request.gpus.clone().unwrap_or_default();
    let counts = [
        ("SLURM_GPUS", gpus.total),
        ("SLURM_GPUS_PER_NODE", gpus.per_host),
        ("SLURM_GPUS_PER_SOCKET", gpus.per_socket),
        ("SLURM_GPUS_PER_TASK", gpus.per_task),
        ("SLURM_CPUS_PER_GPU", gpus.cpus_per_gpu),
        ("SLURM_NTASKS_PER_GPU", gpus.tasks_per_gpu),
        ("SLURM_NTASKS_PER_SOCKET", request.cores.tasks_per_socket),
        ("SLURM_NTASKS_PER_CORE", request.cores.tasks_per_core),
    ];
    counts.into_iter().filter_map(|(name, count)| Some((name, count?.to_string()))).collect()
}

/// Whether the first `srun` on a `PATH` is ours. `own_dir` has scripts in place of links.
fn finds_own_srun(path: &str, own_dir: &Path) -> bool {
    std::env::split_paths(path).find(|dir| dir.join("srun").is_file()).is_some_and(|dir| {
        let is_program = |target: std::path::PathBuf| {
            target.ends_with("brickyard") || target == Path::new(&environment::program())
        };
        dir == own_dir || dir.join("srun").canonicalize().is_ok_and(is_program)
    })
}

/// The whole environment, on top of the variables that the user has `exported`.
pub(super) fn environment(
    work: &Work,
    slurm: &Slurm,
    places: &JobPaths,
    exported: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut env = of_user(work);
    env.extend(exported);
    let commands = Layout::new(work.root.as_ref()).slurm_bin();
    if let Some(path) = env.get_mut("PATH").filter(|path| !finds_own_srun(path, &commands)) {
        // The shell of those scripts drops exported functions, so the links of an installation come first.
        let links = Path::new(&environment::program()).ancestors().nth(2).map(|prefix| prefix.join(LINKS));
        *path =
            format!("{}:{path}", links.filter(|dir| dir.join("srun").exists()).unwrap_or(commands).display());
    }
    // Beside a namespace server, only the job's own directory is bounded.
    let is_usable = |dir: &Path| dir.is_dir() && !super::scratch_space::is_beside_namespace(dir);
    let tmpdir = env.get("TMPDIR").filter(|dir| is_usable(dir.as_ref())).unwrap_or(&places.tmpdir).clone();
    env.extend(work.grant.variables.clone());
    let own = [
        ("PWD", places.cwd.clone()),
        ("TMPDIR", tmpdir),
        ("HOSTNAME", work.host.clone()),
        (RUN, work.key.to_string()),
        (SLURM_SPOOL_DIR, places.spool.clone()),
        ("BRICKYARD_ROOT", work.root.clone()),
        ("BRICKYARD_PROGRAM", environment::program()),
    ];
    // This process becomes the script.
    let of_batch = [("ENVIRONMENT", "BATCH".to_owned()), ("SLURM_TASK_PID", std::process::id().to_string())];
    let batch = of_batch.into_iter().filter(|_| work.spec.stream.is_none());
    let all = own.into_iter().chain(batch).chain(variables(work, slurm)).chain(granted(work));
    env.extend(all.map(|(name, value)| (name.to_owned(), value)));
    super::components::add_variables(work, slurm, &mut env);
    // It would name the directory of the job that has submitted this one.
    env.remove(environment::SPOOL_DIR);
    // A job of `qsub` has these. They would keep Open MPI from using `srun`.
    let inherited = dialects::without_launchers();
    env.retain(|name, value| {
        inherited.iter().all(|(known, same)| name.as_str() != *known || *value != *same)
    });
    env
}

/// What a job has even if nothing is exported.
fn of_user(work: &Work) -> BTreeMap<String, String> {
    let person = &work.person;
    let all = [
        ("HOME", person.home.as_str()),
        ("SHELL", &person.shell),
        ("USER", &person.name),
        ("LOGNAME", &person.name),
        ("PATH", DEFAULT_PATH),
    ];
    all.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Runs the user's profile, and returns the variables after it. The caller has the user's rights.
fn of_login(work: &Work) -> std::io::Result<BTreeMap<String, String>> {
    // Not a pipe, because a profile may start a daemon that keeps it open.
    let mut output = File::from(rustix::fs::memfd_create("login", rustix::fs::MemfdFlags::CLOEXEC)?);
    let shell = work.login_shell();
    let mut command = Command::new(shell);
    command.arg0(format!("-{}", shell.rsplit('/').next().unwrap_or(shell)));
    command.args(["-c", &format!("echo {MARK}; exec /usr/bin/env -0")]).env_clear().envs(of_user(work));
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(Stdio::null()).status()?;
    let mut bytes = Vec::new();
    output.rewind()?;
    output.take(SUBMISSION_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    // A profile that exits gives no variables. The job then runs without them, as under Slurm.
    let entries = text.split_once(&format!("{MARK}\n")).map_or("", |(_, entries)| entries).split('\0');
    Ok(entries
        .filter_map(|entry| entry.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

/// The variables that a script begins with: those of its submission, after those of a login if it has asked for them.
pub(super) fn exported(work: &Work) -> std::io::Result<BTreeMap<String, String>> {
    let has_login = options(work).is_some_and(|slurm| slurm.has_login_environment);
    let mut env = if has_login { of_login(work)? } else { BTreeMap::new() };
    env.extend(work.spec.environment.clone());
    Ok(env)
}

#[cfg(test)]
pub(super) mod tests {
    use plan::{TaskId, TaskRange};

    use super::*;

    pub(in crate::shepherd) fn work(slurm: Slurm) -> Work {
        let mut work = environment::tests::work();
        (work.spec.slurm, work.spec.dialect) = (Some(Box::default()), Some(Dialect::Slurm(slurm)));
        work
    }

    #[test]
    fn a_slurm_job_has_slurms_variables_and_keeps_its_users() {
        let exported =
            [("JOB_NAME", "mine"), ("HOME", "/mine"), ("PATH", "/nowhere"), ("TMPDIR", "/no/such")];
        let build = |work: &Work| {
            let exported = exported.map(|(name, value)| (name.to_owned(), value.to_owned()));
            environment::build(
                work,
                &JobPaths { tmpdir: "/own".into(), ..JobPaths::default() },
                exported.into(),
            )
        };
        let values = |work: &Work, names: &str| {
            let env = build(work);
            names
                .split(' ')
                .map(|name| env.get(name).map_or("-", String::as_str))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            values(
                &work(Slurm::default()),
                "JOB_NAME HOME PATH TMPDIR SLURM_JOB_ID SLURM_NTASKS SGE_ROOT NSLOTS"
            ),
            "mine /mine /mnt/.cluster/bin/slurm:/nowhere /own 7 - - -"
        );
        let mut wide = work(Slurm { tasks_per_node: Some(2), ..Slurm::default() });
        (wide.spec.array, wide.key.task) = (TaskRange::new(0, 9, 1), TaskId(3));
        wide.grant.hosts = ["node1", "node2", "big"].map(|host| (host.to_owned(), 2)).to_vec();
        wide.grant.whole_hosts = vec![4, 4, 64];
        let names =
            "SLURM_JOB_ID SLURM_NTASKS SLURM_JOB_NODELIST SLURM_TASKS_PER_NODE SLURM_JOB_CPUS_PER_NODE";
        assert_eq!(values(&wide, names), "100000700003 6 node[1-2],big 2(x3) 4(x2),64");
        wide.grant.task_number = Some(1 << 30);
        assert_eq!(values(&wide, "SLURM_JOB_ID SLURM_ARRAY_JOB_ID"), "1073741824 7");

        let names =
            "SLURM_JOB_QOS SLURM_CLUSTER_NAME SLURM_JOB_RESERVATION SLURM_GPUS_PER_TASK SLURM_MEM_PER_GPU";
        wide.grant.qos = "high".into();
        wide.grant.cluster_name = "ours".into();
        wide.grant.reservation = Some("course".into());
        let gpus = wide.spec.request.gpus.get_or_insert_default();
        gpus.per_task = Some(1);
        gpus.bytes_per_gpu = Some(100 << 20);
        wide.spec.slurm.get_or_insert_default().options.insert("gpus-per-task".into(), "a100:1".into());
        assert_eq!(values(&wide, names), "high ours course a100:1 100");
        wide.spec.slurm = None;
        assert_eq!(values(&wide, names), "high ours course 1 100", "under qsub");
    }
}
