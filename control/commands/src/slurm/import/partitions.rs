//! The partitions of `slurm.conf` as queues.

use std::collections::BTreeSet;

use plan::config::resources::whole;
use queue::editor::kinds::{ACCESS_LIST, QUEUE};
use toml_edit::{Item, value};

use super::conf::Conf;
use super::nodes::Nodes;
use super::qos;
use super::source::{Record, Setting};
use super::wanted::{Wanted, is_name, names};
use crate::job::options::slurm::time_limit;
use crate::slurm::accounts::entries::{PROJECT, QOS, members_of};

struct Partition<'a> {
    name: &'a str,
    line: &'a Record,
    hosts: BTreeSet<String>,
    /// Seconds.
    time: Limit<'a>,
    /// MiB for each CPU.
    memory: Limit<'a>,
}

/// The default and the upper bound of a request. 0 means none.
struct Limit<'a> {
    default: u64,
    default_source: Option<&'a Setting>,
    max: u64,
}

impl<'a> Limit<'a> {
    fn new(
        default: Option<&'a Setting>,
        max: Option<&Setting>,
        read: fn(&Setting) -> Option<u64>,
    ) -> Limit<'a> {
        Limit {
            default: default.and_then(read).unwrap_or(0),
            default_source: default,
            max: max.and_then(read).unwrap_or(0),
        }
    }
}

fn seconds(setting: &Setting) -> Option<u64> {
    setting.read("minutes, or a time such as 2-12:00:00", |text| {
        time_limit(text).or(setting.is("NONE").then_some(0))
    })
}

fn mib(setting: &Setting) -> Option<u64> {
    setting
        .read("a number of megabytes", |text| whole(text).or(setting.is("UNLIMITED INFINITE").then_some(0)))
}

fn clock(seconds: u64) -> String {
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// The default that `sge_request` can give to all partitions. A job without a request gets its queue's upper bound.
fn common_default(limits: &[&Limit<'_>], key: &str) -> Option<u64> {
    let applies = |limit: &Limit<'_>| if limit.default > 0 { limit.default } else { limit.max };
    let first = applies(limits.first()?);
    let is_common =
        limits.iter().all(|limit| applies(limit) == first && (limit.max == 0 || first <= limit.max));
    let mut own = limits.iter().filter(|limit| applies(limit) != limit.max).peekable();
    if is_common {
        return own.peek().map(|_| first);
    }
    own.filter_map(|limit| limit.default_source).for_each(|default| {
        default.refuse(format!(
            "the partitions differ, so a job without a request gets its partition's upper bound; \
             `-l {key}=...` in sge_request sets one default for all"
        ));
    });
    None
}

fn set_access(wanted: &mut Wanted<'_>, partition: &Partition<'_>, needs_account: bool) {
    let Partition { name, line, .. } = *partition;
    let restriction = |key: &str| line.take(key).filter(|list| !list.value.is_empty() && !list.is("ALL"));
    let is_for_root = line.take("RootOnly").is_some_and(Setting::is_yes);
    let groups = restriction("AllowGroups");
    if is_for_root || groups.is_some() {
        let list = format!("{name}.groups");
        let groups = groups.into_iter().flat_map(Setting::list).filter(|_| !is_for_root);
        let entries = groups.map(|group| format!("@{group}")).chain(["root".to_owned()]);
        wanted.entry(&ACCESS_LIST, &list)["entries"] = names(entries);
        wanted.entry(&QUEUE, name)["user_lists"] = names([list]);
    }
    if needs_account {
        wanted.entry(&QUEUE, name)["projects"] = names(["*"]);
    }
    let (key, list) = match (restriction("AllowAccounts"), restriction("DenyAccounts")) {
        (Some(allowed), denied) => {
            denied.into_iter().for_each(|denied| denied.refuse("Slurm ignores it too, beside AllowAccounts"));
            ("projects", allowed)
        }
        (None, Some(denied)) => ("xprojects", denied),
        (None, None) => return,
    };
    let accounts: Vec<String> =
        list.list().filter(|name| is_name(list, name)).map(str::to_lowercase).collect();
    for account in &accounts {
        if wanted.get(&PROJECT, account).is_none() && !wanted.site.projects.contains_key(account) {
            list.differs(format!(
                "the account {account} is unknown, so it is made without users; see --accounts"
            ));
            let members = members_of(account);
            wanted.entry(&ACCESS_LIST, &members);
            wanted.entry(&PROJECT, account)["user_lists"] = names([members]);
        }
    }
    wanted.entry(&QUEUE, name)[key] = names(accounts);
}

/// Turns the limits of a partition's QOS into quota sets, and into its time limit.
fn apply_qos(wanted: &mut Wanted<'_>, partition: &mut Partition<'_>) {
    let Some(setting) = partition.line.take("QOS").filter(|qos| !qos.value.is_empty() && !qos.is("N/A"))
    else {
        return;
    };
    let Some(own) = wanted.get(&QOS, &setting.value.to_lowercase()).cloned() else {
        return setting.refuse("the import does not know this QOS; see --qos");
    };
    let name = partition.name;
    let mut left_out: Vec<String> = Vec::new();
    for (key, item) in own.as_table_like().into_iter().flat_map(|own| own.iter()) {
        let filter = match key {
            "per_user" => "users {*} ",
            "per_project" => "projects {*} ",
            "total" => "",
            "max_wall" => {
                let wall = item.as_str().and_then(|text| humantime::parse_duration(text).ok());
                let limits = wall.map(|wall| wall.as_secs()).into_iter().chain([partition.time.max]);
                partition.time.max = limits.filter(|limit| *limit > 0).min().unwrap_or(0);
                continue;
            }
            // Slurm takes these from the job's own QOS.
            "name" | "description" | "priority" | "preempt" | "grace" | "user_lists" | "projects" => continue,
            _ => {
                left_out.push(key.to_owned());
                continue;
            }
        };
        let (limits, rest) = qos::quota(wanted, item);
        if !limits.is_empty() {
            wanted.limit(&format!("partitions.{key}"), &format!("{filter}queues {name} to {limits}"));
        }
        left_out.extend(rest.iter().map(|part| format!("{key}.{part}")));
    }
    if !left_out.is_empty() {
        setting.refuse(format!("a queue cannot have these limits of the QOS: {}", left_out.join(", ")));
    }
}

/// A partition's `PriorityTier`.
struct Tier<'a> {
    source: Option<&'a Setting>,
    level: u32,
    /// Slurm suspends its jobs for those of a higher tier.
    is_suspended: bool,
}

/// Lets the partitions of lower tiers yield, if Slurm suspends their jobs.
fn set_subordinates(wanted: &mut Wanted<'_>, general: &Record, partitions: &[Partition<'_>]) {
    let is_by_tier = general.take("PreemptType").is_some_and(|kind| kind.is("preempt/partition_prio"));
    let general_mode = general.take("PreemptMode");
    let mut tiers = Vec::new();
    for partition in partitions {
        let tier = partition.line.take("PriorityTier Priority");
        let own_mode = partition.line.take("PreemptMode");
        let mode = own_mode.or(general_mode).filter(|mode| !mode.has("OFF"));
        if let Some(mode) = mode.filter(|mode| is_by_tier && !mode.has("SUSPEND")) {
            mode.refuse("a queue can only suspend the jobs of another; a QOS with Preempt requeues them");
        }
        if let Some(own) =
            own_mode.filter(|own| !is_by_tier && general_mode.is_some_and(|all| !all.is(&own.value)))
        {
            own.refuse("only the QOS decides whether a job is preempted");
        }
        let is_suspended = is_by_tier && mode.is_some_and(|mode| mode.has("SUSPEND"));
        tiers.push(Tier { source: tier, level: tier.and_then(Setting::number).unwrap_or(1), is_suspended });
    }
    for (partition, tier) in partitions.iter().zip(&tiers) {
        let mut below = Vec::new();
        for (other, other_tier) in partitions.iter().zip(&tiers) {
            if other_tier.level >= tier.level || other.hosts.is_disjoint(&partition.hosts) {
                continue;
            }
            if other_tier.is_suspended {
                below.push(other.name);
            } else if let Some(setting) = tier.source.or(other_tier.source) {
                setting.refuse("a partition does not change the order of jobs; use the Priority of a QOS");
            }
        }
        if !below.is_empty() {
            wanted.entry(&QUEUE, partition.name)["subordinates"] = names(below);
        }
    }
}

/// The keys of a queue that are not about access.
fn set_keys(queue: &mut Item, partition: &Partition<'_>, general: &Record) {
    if partition.time.max > 0 {
        queue["limits"]["h_rt"] = value(clock(partition.time.max));
    }
    if partition.memory.max > 0 {
        queue["limits"]["h_vmem"] = value(format!("{}M", partition.memory.max));
    }
    let most = partition.line.take("MaxCPUsPerNode").filter(|most| !most.is("UNLIMITED INFINITE"));
    if let Some(most) = most.and_then(Setting::number).filter(|most| *most > 0) {
        queue["slots"] = value(i64::from(most));
    }
    if let Some(state) = partition.line.take("State").filter(|state| !state.is("UP")) {
        queue["initial_state"] = value("disabled");
        if !state.is("DOWN") {
            state.differs("the queue is disabled: it accepts jobs, and starts none");
        }
    }
    let path = |key: &str| {
        let setting = general.take(key).filter(|setting| !setting.value.is_empty())?;
        setting.read("an absolute path", |path| path.starts_with('/').then_some(setting))
    };
    if let Some(dir) = path("TmpFS") {
        queue["tmpdir"] = value(&dir.value);
    }
    for key in ["prolog", "epilog"] {
        let Some(script) = path(key) else { continue };
        script.differs("it runs as root on a job's first node only, with the variables of a queue's prolog");
        // Slurm takes a pattern too, and runs the matching programs in reverse order.
        let is_safe = |char: char| char.is_ascii_alphanumeric() || "/._-*?[]".contains(char);
        let command = if script.value.contains(['*', '?', '[']) && script.value.chars().all(is_safe) {
            format!("root@for each in $(ls -dr {}); do \"$each\" || exit; done", script.value)
        } else {
            format!("root@{}", files::shell::quote(&script.value))
        };
        queue[key] = value(command);
    }
}

/// With `needs_account`, the queues take only jobs that have a project.
pub(super) fn import(wanted: &mut Wanted<'_>, conf: &Conf, nodes: &Nodes, needs_account: bool) {
    let mut partitions: Vec<Partition<'_>> = Vec::new();
    let mut default: Option<&Setting> = None;
    for (head, line) in conf.all("PartitionName").filter(|(head, _)| is_name(head, &head.value)) {
        let name = head.value.as_str();
        if partitions.iter().any(|earlier| earlier.name == name) {
            head.mistake("the partition is defined twice");
        }
        let inherited = |key: &str| {
            let general = conf.general.take(key);
            line.take(key).or(general)
        };
        let hosts = line.take("Nodes").map(|list| nodes.hosts(list)).unwrap_or_default();
        wanted.entry(&QUEUE, name)["hosts"] = names(&hosts);
        for (group, weight) in &nodes.weights {
            wanted.entry(&QUEUE, name)["on"][group]["seq_no"] = value(i64::from(*weight));
        }
        let most_memory = inherited("MaxMemPerCPU");
        let mut partition = Partition {
            name,
            line,
            hosts: hosts.into_iter().collect(),
            time: Limit::new(line.take("DefaultTime"), line.take("MaxTime"), seconds),
            memory: Limit::new(inherited("DefMemPerCPU"), most_memory, mib),
        };
        if let Some(most) = most_memory.filter(|_| partition.memory.max > 0) {
            most.differs("a job that asks for more gets no further CPUs, and waits");
        }
        apply_qos(wanted, &mut partition);
        set_keys(wanted.entry(&QUEUE, name), &partition, &conf.general);
        set_access(wanted, &partition, needs_account);
        super::priority::set_billing(wanted, &conf.general, name, line);
        if let Some(own) = line.take("Default").filter(|own| own.is_yes()) {
            if let Some(earlier) = default.replace(own) {
                earlier.refuse("the last partition with Default=YES is the default");
            }
            wanted.requests = vec![format!("-q {name}")];
        }
        partitions.push(partition);
    }
    set_subordinates(wanted, &conf.general, &partitions);
    let times: Vec<&Limit<'_>> = partitions.iter().map(|partition| &partition.time).collect();
    wanted
        .requests
        .extend(common_default(&times, "h_rt").map(|seconds| format!("-l h_rt={}", clock(seconds))));
    let sizes: Vec<&Limit<'_>> = partitions.iter().map(|partition| &partition.memory).collect();
    wanted.requests.extend(common_default(&sizes, "h_vmem").map(|mib| format!("-l h_vmem={mib}M")));
}
