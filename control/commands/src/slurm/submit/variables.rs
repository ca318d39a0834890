//! The input variables of `sbatch`, `salloc` and `srun`, such as `SBATCH_PARTITION`.

use crate::job::options::getopt::{Given, Takes};
use crate::job::options::slurm::OPTIONS;
use crate::warn;

/// The variables without their prefix, and their options.
const VARIABLES: [(&str, &str); 36] = [
    ("ACCOUNT", "account"),
    ("ARRAY_INX", "array"),
    ("CLUSTERS", "clusters"),
    ("CONSTRAINT", "constraint"),
    ("CPUS_PER_GPU", "cpus-per-gpu"),
    ("DISTRIBUTION", "distribution"),
    ("ERROR", "error"),
    ("EXCLUSIVE", "exclusive"),
    ("EXPORT", "export"),
    ("GPUS", "gpus"),
    ("GPUS_PER_NODE", "gpus-per-node"),
    ("GPUS_PER_SOCKET", "gpus-per-socket"),
    ("GPUS_PER_TASK", "gpus-per-task"),
    ("GPU_BIND", "gpu-bind"),
    ("GRES", "gres"),
    ("GRES_FLAGS", "gres-flags"),
    ("HINT", "hint"),
    ("INPUT", "input"),
    ("JOB_NAME", "job-name"),
    ("MEM_BIND", "mem-bind"),
    ("MEM_PER_CPU", "mem-per-cpu"),
    ("MEM_PER_GPU", "mem-per-gpu"),
    ("MEM_PER_NODE", "mem"),
    ("NO_REQUEUE", "no-requeue"),
    ("OPEN_MODE", "open-mode"),
    ("OUTPUT", "output"),
    ("OVERCOMMIT", "overcommit"),
    ("PARTITION", "partition"),
    ("QOS", "qos"),
    ("RESERVATION", "reservation"),
    ("SIGNAL", "signal"),
    ("THREADS_PER_CORE", "threads-per-core"),
    ("TIMELIMIT", "time"),
    ("USE_MIN_NODES", "use-min-nodes"),
    ("WAIT_ALL_NODES", "wait-all-nodes"),
    ("WCKEY", "wckey"),
];
/// Those that only `sbatch` has.
const OF_SBATCH: [(&str, &str); 3] =
    [("GET_USER_ENV", "get-user-env"), ("REQUEUE", "requeue"), ("WAIT", "wait")];
/// Those that all three commands also read with the prefix `SLURM`.
const SHARED: [(&str, &str); 2] = [("CLUSTERS", "clusters"), ("HINT", "hint")];
/// A profile sets these for all jobs, so they give a warning where their options may be refused.
const WITHOUT_EFFECT: [&str; 17] = [
    "ACCTG_FREQ",
    "BATCH",
    "BURST_BUFFER",
    "CLUSTER_CONSTRAINT",
    "CONTAINER",
    "CORE_SPEC",
    "CPU_FREQ_REQ",
    "DEBUG",
    "DELAY_BOOT",
    "GPU_FREQ",
    "NETWORK",
    "NO_KILL",
    "POWER",
    "PROFILE",
    "REQ_SWITCH",
    "SPREAD_JOB",
    "THREAD_SPEC",
];

/// The options that the variables with a prefix give.
pub(crate) fn from_environment(prefix: &str) -> Vec<Given> {
    let names = WITHOUT_EFFECT.into_iter().map(|name| format!("{prefix}_{name}"));
    for name in names.filter(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty())) {
        warn(&format!("{name} has no effect"));
    }
    read(prefix, |name| std::env::var(name).ok())
}

fn read(prefix: &str, variable: impl Fn(&str) -> Option<String>) -> Vec<Given> {
    let given = |prefix: &str, (name, option): (&str, &'static str)| {
        let value = variable(&format!("{prefix}_{name}"))?;
        if !OPTIONS.iter().any(|(known, _, takes)| *known == option && *takes == Takes::Nothing) {
            return Some((option, value));
        }
        let is_off = ["0", "no", "false"].iter().any(|word| value.eq_ignore_ascii_case(word));
        (!is_off).then(|| (option, String::new()))
    };
    let own = OF_SBATCH.into_iter().filter(|_| prefix == "SBATCH").chain(VARIABLES);
    let shared = SHARED.into_iter().filter_map(|known| given("SLURM", known));
    shared.chain(own.filter_map(|known| given(prefix, known))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_gives_its_option_and_0_turns_a_switch_off() {
        let set =
            [("SLURM_HINT", "a"), ("SBATCH_HINT", "b"), ("SBATCH_WAIT", "0"), ("SBATCH_OVERCOMMIT", "1")];
        let variable =
            |name: &str| set.iter().find(|(own, _)| *own == name).map(|(_, value)| (*value).to_owned());
        let expected =
            [("hint", "a"), ("hint", "b"), ("overcommit", "")].map(|(name, value)| (name, value.to_owned()));
        assert_eq!(read("SBATCH", variable), expected);
        assert_eq!(read("SALLOC", variable), expected[..1]);
        for (_, option) in VARIABLES.into_iter().chain(OF_SBATCH) {
            assert!(OPTIONS.iter().any(|(known, ..)| *known == option), "{option}");
        }
    }
}
