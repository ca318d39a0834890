//! What the report says about the keys that no part of the import takes.

use super::source::{Remark, Setting, is_among};

/// The beginnings of the keys that concern only Slurm's own daemons.
const DAEMONS: &str = "AccountingStorage Auth Backup BatchStartTimeout BcastAddr CommunicationParameters CompleteWait \
    Control CredType CryptoType DebugFlags EioTimeout EpilogMsgTime FastSchedule GetEnvTimeout GresTypes GroupUpdate \
    InactiveLimit JobAcctGather JobCredential KeepAliveTime LaunchType LogTimeFormat MaxDBDMsgs MaxJobCount MaxJobId \
    MaxNodeCount MaxStepCount MaxTasksPerNode MessageTimeout MinJobAge MpiParams NodeAddr PluginDir Port PrEp \
    PriorityCalcPeriod ProctrackType ReconfigFlags ReturnToService RoutePlugin SchedulerAuth SlurmUser Slurmctld Slurmd \
    SlurmSched SrunPortRange StateSaveLocation Switch TCPTimeout TreeWidth UnkillableStepTimeout X11Parameters \
    AccountingStore CgroupAutomount CgroupMountpoint CgroupPlugin CgroupReleaseAgentDir IgnoreSystemd EnableControllers \
    Description Organization Classification";

/// Keys that have no setting here.
struct Rule {
    keys: &'static str,
    /// The values that ask for what the scheduler does anyway.
    harmless: &'static str,
    reason: &'static str,
}

const fn rule(keys: &'static str, harmless: &'static str, reason: &'static str) -> Rule {
    Rule { keys, harmless, reason }
}

const RULES: &[Rule] = &[
    rule("SchedulerType", "sched/backfill", "later jobs always fill the gaps before a reserved one"),
    rule("SchedulerParameters SchedulerTimeSlice", "", "see `window` and `reservations` in scheduler.toml"),
    rule("SelectType", "select/cons_tres select/cons_res", "jobs share a node unless they use --exclusive"),
    rule(
        "SelectTypeParameters",
        "CR_CPU_Memory",
        "the scheduler counts CPU threads, and the memory that jobs request",
    ),
    rule("OverSubscribe Shared", "NO", "a job gets its own CPUs, and a whole node only with --exclusive"),
    rule("ExclusiveUser", "NO", "a job gets a whole node only with --exclusive"),
    rule("MpiDefault", "none pmi2 pmix pmix_v2 pmix_v3 pmix_v4 pmix_v5", "srun serves PMI-2 and PMIx"),
    rule("KillWait", "30", "a job has 30 seconds between SIGTERM and SIGKILL"),
    rule("JobRequeue", "1", "a batch job may be requeued unless it has --no-requeue"),
    rule("KillOnBadExit WaitTime", "0", "give srun --kill-on-bad-exit or --wait"),
    rule("JobFileAppend", "0", "give sbatch --open-mode"),
    rule("OverTimeLimit", "0", "a job ends at its time limit"),
    rule("EnforcePartLimits", "NO", "a job that exceeds a partition's limits gets a warning and waits"),
    rule("MaxArraySize", "75001", "an array may have up to 75,000 tasks"),
    rule("FirstJobId", "1", "the cluster keeps its own job numbers"),
    rule(
        "MaxNodes",
        "UNLIMITED INFINITE",
        "a partition does not limit a job's nodes; use MaxTRES=node=N of a QOS",
    ),
    rule("MinNodes", "0 1", "a partition takes jobs of any size"),
    rule("MaxMemPerNode", "0 UNLIMITED", "a partition limits memory only for each CPU"),
    rule(
        "DefMemPerNode DefMemPerGPU DefCPUPerGPU",
        "0 UNLIMITED",
        "the only default is one of memory for each CPU",
    ),
    rule("AllowQos DenyQos", "ALL", "a partition takes every QOS that a job's user and account may use"),
    rule("AllocNodes", "ALL", "every host that has the mount can submit"),
    rule("Hidden", "NO", "listings show every partition"),
    rule("PrivateData", "none", "listings show the jobs of all users"),
    rule("ReqResv", "NO", "a partition also takes jobs without a reservation"),
    rule("DisableRootJobs", "NO 0", "root may run jobs; use xuser_lists of the queues"),
    rule("Alternate", "", "a job stays in the partition that it names"),
    rule("LLN", "NO", "the scheduler chooses among nodes by its own order"),
    rule("GraceTime PreemptExemptTime", "0 00:00:00", "only a QOS has a grace time, and no job is exempt"),
    rule(
        "PriorityJobFactor",
        "1",
        "a partition does not change the order of jobs; use the Priority of a QOS",
    ),
    rule(
        "PriorityWeightAssoc PriorityWeightJobSize PriorityWeightPartition PriorityWeightTRES PriorityFavorSmall \
         FairShareDampeningFactor",
        "0 NO NONE",
        "jobs go by QOS, priority, fair share and age",
    ),
    rule("TaskProlog TaskEpilog SrunProlog SrunEpilog", "", "no command runs around a step or a task"),
    rule("PrologSlurmctld EpilogSlurmctld ResvProlog ResvEpilog", "", "the master runs no commands"),
    rule("PrologEpilogTimeout", "600", "a prolog or epilog may take 10 minutes"),
    rule(
        "JobSubmitPlugins CliFilterPlugins PlugStackConfig JobContainerType NodeFeaturesPlugins MCSPlugin BurstBufferType \
         TopologyPlugin JobCompType AcctGatherEnergyType AcctGatherProfileType AcctGatherFilesystemType",
        "job_container/none mcs/none topology/none jobcomp/none acct_gather_energy/none acct_gather_profile/none \
         acct_gather_filesystem/none",
        "there are no plugins",
    ),
    rule(
        "JobCompLoc JobCompHost JobCompUser JobCompPass JobCompPort",
        "",
        "sacct reads the cluster's accounting file",
    ),
    rule(
        "HealthCheckProgram HealthCheckInterval HealthCheckNodeState",
        "0",
        "run the check from a timer; it can drain with scontrol",
    ),
    rule(
        "SuspendProgram ResumeProgram ResumeFailProgram SuspendTime SuspendTimeout ResumeTimeout SuspendRate ResumeRate \
         SuspendExcNodes SuspendExcParts RebootProgram",
        "-1 INFINITE",
        "the scheduler does not power or reboot nodes",
    ),
    rule("PropagateResourceLimits", "NONE", "the queue and the host set the limits of a job's processes"),
    rule(
        "PropagateResourceLimitsExcept",
        "ALL",
        "the queue and the host set the limits of a job's processes",
    ),
    rule("UsePAM", "0 NO", "the queue and the host set the limits of a job's processes"),
    rule(
        "MailProg",
        "/bin/mail /usr/bin/mail",
        "the master uses sendmail or a relay; see [mail] in scheduler.toml",
    ),
    rule("TmpDisk", "0", "the agent measures the filesystem of TMPDIR"),
    rule("CpuSpecList CoreSpecCount MemSpecLimit", "0", "lower the host's slots or memory in hosts.toml"),
    rule("CpuBind TaskPluginParam", "", "give srun --cpu-bind"),
    rule("Reason", "", "drain the node with `scontrol update NodeName=...`"),
    rule("ConstrainRAMSpace", "yes", "a job that requests memory is always held to it"),
    rule("AllowedRAMSpace MaxRAMPercent", "100", "a job is held to the memory that it requests"),
    rule(
        "ConstrainSwapSpace AllowedSwapSpace",
        "yes 0",
        "swap adds nothing to the memory that a job requests",
    ),
    rule("TaskAffinity ConstrainKmemSpace", "no", "the shepherd has no such setting"),
    rule("AutoDetect", "nvml off", "the agent finds GPUs in its own way"),
    rule("Links", "", "GPUs are chosen by their NUMA node, and not by their links"),
    rule("Flags", "CountOnly nvidia_gpu_env", "a job gets the same variables for every resource"),
    rule("File Files Type Cores", "", "only GPUs have files, types and cores"),
    rule("Coordinator", "", "only the administrator changes accounts"),
    rule("DefaultWCKey WCKeys TrackWCKey", "no", "a job's wckey is only a label"),
    rule("Partition", "", "the user may use the account in every partition, with the same limits"),
    rule(
        "GrpTRESMins GrpTRESRunMins GrpWall MaxTRESMinsPerJob MaxTRESRunMins",
        "",
        "the only budget is that of an account for gres/gpu",
    ),
    rule(
        "MaxWallDurationPerJob MaxWall MaxTRESPerJob MaxTRES GrpJobs Priority",
        "",
        "an association cannot have it; set it in a QOS",
    ),
];

/// The remark on a setting that is not taken. `None` if the scheduler does what it asks for.
pub(super) fn remark(setting: &Setting) -> Option<Remark> {
    let begins =
        |start: &str| setting.key.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start));
    match RULES.iter().find(|rule| is_among(&setting.key, rule.keys)) {
        Some(rule) if setting.value.is_empty() || setting.is(rule.harmless) => None,
        Some(rule) => Some(Remark::Refused(rule.reason.into())),
        None if DAEMONS.split_whitespace().any(begins) => Some(Remark::Unneeded),
        None => Some(Remark::Refused("the scheduler has no such setting".into())),
    }
}
