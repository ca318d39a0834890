//! The kinds of objects that `qconf` manages, and how Grid Engine's attributes map to keys of the TOML files.

use plan::config::{hosts, policy, queues, users};

use super::forms::{ALL_SLOTS, Attribute, Form, NONE};

/// A kind of object in the configuration.
#[derive(Debug)]
pub struct Kind {
    /// For messages.
    pub noun: &'static str,
    /// For `-mattr` and its kin.
    pub object: &'static str,
    /// Its options are this after `-s`, `-a`, `-A`, `-m`, `-M` and `-d`.
    pub suffix: &'static str,
    /// The file in `config/` that holds its objects.
    pub file: &'static str,
    /// The array of tables in that file.
    pub table: &'static str,
    /// The attribute that holds the name.
    pub name: &'static str,
    /// Its attributes, in the order in which `qconf` shows them.
    pub attributes: &'static [Attribute],
    /// The width of the names in Grid Engine's `qconf -s`.
    pub width: usize,
}

const fn renamed(name: &'static str, key: &'static str, form: Form, default: &'static str) -> Attribute {
    Attribute { name, key, form, default, is_per_host: false, is_own: false }
}

const fn same(name: &'static str, form: Form, default: &'static str) -> Attribute {
    renamed(name, name, form, default)
}

/// One that Grid Engine lacks.
const fn own(name: &'static str, form: Form, default: &'static str) -> Attribute {
    Attribute { is_own: true, ..same(name, form, default) }
}

/// One of a queue that can differ from host to host.
const fn per_host(attribute: Attribute) -> Attribute {
    Attribute { is_per_host: true, ..attribute }
}

const fn limit(name: &'static str) -> Attribute {
    per_host(same(name, Form::Limit, "INFINITY"))
}

/// A limit for which a job has the finite value of its host, unless the queue has one.
const fn host_limit(name: &'static str) -> Attribute {
    Attribute { default: NONE, ..limit(name) }
}

const fn own_limit(limit: Attribute) -> Attribute {
    Attribute { is_own: true, ..limit }
}

/// One that is refused unless it has this value.
const fn refused(name: &'static str, default: &'static str) -> Attribute {
    same(name, Form::Unsupported { harmless: default, instead: None }, default)
}

/// One that gives a warning unless it has a harmless value.
const fn ignored(
    name: &'static str,
    default: &'static str,
    harmless: &'static str,
    instead: &'static str,
) -> Attribute {
    same(name, Form::Unsupported { harmless, instead: Some(instead) }, default)
}

/// One whose value does not matter.
const fn unneeded(name: &'static str, default: &'static str) -> Attribute {
    ignored(name, default, "*", "")
}

const OTICKET: Attribute = ignored("oticket", "0", "0", "there are no override tickets");
const ALL_AT_ONCE: &str = "a suspend threshold suspends all jobs of the instance at once";

/// Cluster queues.
pub const QUEUE: Kind = Kind {
    noun: "cluster queue",
    object: "queue",
    suffix: "q",
    file: queues::FILE,
    table: "queue",
    name: "qname",
    width: 21,
    attributes: &[
        renamed("hostlist", "hosts", Form::List, "*"),
        per_host(same("seq_no", Form::Number, "0")),
        per_host(renamed("load_thresholds", "load_threshold", Form::Thresholds, NONE)),
        per_host(renamed("suspend_thresholds", "suspend_threshold", Form::Thresholds, NONE)),
        ignored("nsuspend", "1", "1", ALL_AT_ONCE),
        ignored("suspend_interval", "00:05:00", "00:05:00", ALL_AT_ONCE),
        per_host(renamed("priority", "nice", Form::Number, "0")),
        ignored("min_cpu_interval", "00:05:00", "00:05:00", "the checkpointing environment has the interval"),
        ignored("processors", "UNDEFINED", "UNDEFINED", "jobs can use all processors"),
        per_host(renamed("qtype", "interactive", Form::QueueType, "BATCH INTERACTIVE")),
        per_host(same("ckpt_list", Form::List, "*")),
        per_host(same("pe_list", Form::List, "*")),
        per_host(same("rerun", Form::Flag, "FALSE")),
        per_host(same("slots", Form::Slots, ALL_SLOTS)),
        own("max_slots_per_user", Form::Number, NONE),
        per_host(same("tmpdir", Form::Text, "/tmp")),
        per_host(same("shell", Form::Text, "/bin/sh")),
        per_host(same("prolog", Form::Text, NONE)),
        per_host(same("epilog", Form::Text, NONE)),
        per_host(same("shell_start_mode", Form::Text, "posix_compliant")),
        refused("starter_method", NONE),
        ignored("suspend_method", NONE, "NONE|SIGSTOP", "a job is suspended with SIGSTOP"),
        ignored("resume_method", NONE, "NONE|SIGCONT", "a job is resumed with SIGCONT"),
        ignored("terminate_method", NONE, "NONE|SIGKILL", "a job is ended with SIGKILL"),
        per_host(same("notify", Form::Time, "00:01:00")),
        per_host(renamed("owner_list", "owners", Form::List, NONE)),
        per_host(same("user_lists", Form::List, NONE)),
        per_host(same("xuser_lists", Form::List, NONE)),
        per_host(renamed("subordinate_list", "subordinates", Form::Subordinates, NONE)),
        per_host(renamed("complex_values", "resources", Form::Values, NONE)),
        per_host(same("projects", Form::List, NONE)),
        per_host(same("xprojects", Form::List, NONE)),
        refused("calendar", NONE),
        per_host(same("initial_state", Form::Text, "default")),
        limit("s_rt"),
        limit("h_rt"),
        limit("s_cpu"),
        limit("h_cpu"),
        limit("s_fsize"),
        limit("h_fsize"),
        limit("s_data"),
        limit("h_data"),
        host_limit("s_stack"),
        limit("h_stack"),
        host_limit("s_core"),
        limit("h_core"),
        limit("s_rss"),
        limit("h_rss"),
        limit("s_vmem"),
        limit("h_vmem"),
        own_limit(limit("s_memorylocked")),
        own_limit(limit("h_memorylocked")),
        own_limit(host_limit("s_descriptors")),
        own_limit(host_limit("h_descriptors")),
        own_limit(host_limit("s_maxproc")),
        own_limit(host_limit("h_maxproc")),
        own_limit(limit("s_locks")),
        own_limit(limit("h_locks")),
    ],
};

const LOAD_SCALING: Attribute = ignored("load_scaling", NONE, NONE, "load values are not scaled");
const USAGE_SCALING: Attribute = ignored("usage_scaling", NONE, NONE, "usage is not scaled");
const REPORT_VARIABLES: Attribute = ignored("report_variables", NONE, NONE, "there is no reporting file");

/// Execution hosts.
pub const HOST: Kind = Kind {
    noun: "execution host",
    object: "exechost",
    suffix: "e",
    file: hosts::FILE,
    table: "host",
    name: "hostname",
    width: 21,
    attributes: &[
        LOAD_SCALING,
        renamed("complex_values", "resources", Form::HostValues, NONE),
        unneeded("load_values", NONE),
        unneeded("processors", "0"),
        same("user_lists", Form::List, NONE),
        same("xuser_lists", Form::List, NONE),
        same("projects", Form::List, NONE),
        same("xprojects", Form::List, NONE),
        USAGE_SCALING,
        REPORT_VARIABLES,
        own("workstation", Form::Flag, "FALSE"),
        own("idle_after", Form::Time, "00:15:00"),
        own("in_use_command", Form::Text, NONE),
    ],
};

/// The name of the host that stands for the whole cluster.
pub const GLOBAL_NAME: &str = "global";

/// That host. It has no entry: its `complex_values` are the totals of the resources.
pub const GLOBAL: Kind = Kind {
    table: GLOBAL_NAME,
    attributes: &[
        LOAD_SCALING,
        renamed("complex_values", "resources", Form::Values, NONE),
        unneeded("load_values", NONE),
        unneeded("processors", "0"),
        refused("user_lists", NONE),
        refused("xuser_lists", NONE),
        refused("projects", NONE),
        refused("xprojects", NONE),
        USAGE_SCALING,
        REPORT_VARIABLES,
    ],
    ..HOST
};

/// The administrator's resources. `qconf` shows them as one table, and not one by one.
pub const RESOURCE: Kind = Kind {
    noun: "complex entry",
    object: "complex",
    suffix: "c",
    file: hosts::FILE,
    table: "resource",
    name: "name",
    width: 0,
    attributes: &[],
};

/// Host groups.
pub const HOST_GROUP: Kind = Kind {
    noun: "host group",
    object: "hostgroup",
    suffix: "hgrp",
    file: hosts::FILE,
    table: "host_group",
    name: "group_name",
    width: 0,
    attributes: &[renamed("hostlist", "hosts", Form::List, NONE)],
};

/// Maintenance windows.
pub const MAINTENANCE: Kind = Kind {
    noun: "maintenance window",
    object: "maintenance",
    suffix: "mw",
    file: hosts::FILE,
    table: "maintenance",
    name: "name",
    width: 8,
    attributes: &[
        renamed("hostlist", "hosts", Form::List, hosts::ALL_HOSTS),
        same("start", Form::Moment, NONE),
        same("end", Form::Moment, NONE),
    ],
};

const USER: Kind = Kind {
    noun: "user",
    object: "user",
    suffix: "user",
    file: users::FILE,
    table: "user",
    name: "name",
    width: 0,
    attributes: &[
        OTICKET,
        same("fshare", Form::Number, NONE),
        own("shares", Form::Number, NONE),
        unneeded("delete_time", "0"),
        same("default_project", Form::Text, NONE),
        own("max_jobs", Form::Number, NONE),
        own("max_running", Form::Number, NONE),
        own("max_slots", Form::Number, NONE),
        own("qos", Form::List, NONE),
        own("default_qos", Form::Text, NONE),
    ],
};

/// Access lists.
pub const ACCESS_LIST: Kind = Kind {
    noun: "access list",
    object: "userset",
    suffix: "u",
    file: users::FILE,
    table: "access_list",
    name: "name",
    width: 7,
    attributes: &[
        ignored("type", "ACL", "ACL", "there are no departments, so it is only an access list"),
        ignored("fshare", "0", "0", "only users and projects have shares"),
        OTICKET,
        same("entries", Form::List, NONE),
    ],
};

const PROJECT: Kind = Kind {
    noun: "project",
    object: "project",
    suffix: "prj",
    file: users::FILE,
    table: "project",
    name: "name",
    width: 0,
    attributes: &[
        OTICKET,
        same("fshare", Form::Number, "0"),
        own("shares", Form::Number, "0"),
        renamed("acl", "user_lists", Form::List, NONE),
        renamed("xacl", "xuser_lists", Form::List, NONE),
        own("qos", Form::List, NONE),
        own("default_qos", Form::Text, NONE),
    ],
};

/// Parallel environments.
pub const PARALLEL_ENVIRONMENT: Kind = Kind {
    noun: "parallel environment",
    object: "pe",
    suffix: "p",
    file: queues::FILE,
    table: "parallel_environment",
    name: "pe_name",
    width: 18,
    attributes: &[
        same("slots", Form::Number, NONE),
        same("user_lists", Form::List, NONE),
        same("xuser_lists", Form::List, NONE),
        renamed("start_proc_args", "start", Form::Text, NONE),
        renamed("stop_proc_args", "stop", Form::Text, NONE),
        same("allocation_rule", Form::Text, "$pe_slots"),
        ignored("control_slaves", "TRUE", "TRUE", "every parallel job can use qrsh -inherit"),
        unneeded("job_is_first_task", "TRUE"),
        unneeded("urgency_slots", "min"),
        ignored("accounting_summary", "TRUE", "TRUE", "a parallel job gets one accounting line"),
        ignored("qsort_args", NONE, NONE, "the planner orders the hosts"),
    ],
};

const CHECKPOINT: Kind = Kind {
    noun: "checkpointing environment",
    object: "ckpt",
    suffix: "ckpt",
    file: queues::FILE,
    table: "checkpoint",
    name: "ckpt_name",
    width: 18,
    attributes: &[
        same(
            "interface",
            Form::Unsupported { harmless: "userdefined|application-level", instead: None },
            "userdefined",
        ),
        renamed("ckpt_command", "command", Form::Text, NONE),
        refused("migr_command", NONE),
        refused("restart_command", NONE),
        refused("clean_command", NONE),
        renamed("ckpt_dir", "directory", Form::Text, NONE),
        same("signal", Form::Text, NONE),
        ignored(
            "when",
            "sx",
            "*x*&!*m*",
            "a job is moved when its host is needed, and the attribute interval sets periodic checkpoints",
        ),
        own("interval", Form::Time, "00:00:00"),
        own("grace", Form::Time, "00:01:00"),
    ],
};

/// Resource quota sets. Their rules are not among the attributes, because each is a line of its own.
pub const QUOTA_SET: Kind = Kind {
    noun: "resource quota set",
    object: "resource_quota",
    suffix: "rqs",
    file: policy::FILE,
    table: "quota_set",
    name: "name",
    width: 12,
    attributes: &[same("description", Form::Text, NONE), same("enabled", Form::Flag, "TRUE")],
};

/// Every kind whose objects have names.
pub const ALL: [&Kind; 10] = [
    &QUEUE,
    &HOST,
    &HOST_GROUP,
    &USER,
    &ACCESS_LIST,
    &PROJECT,
    &PARALLEL_ENVIRONMENT,
    &CHECKPOINT,
    &QUOTA_SET,
    &MAINTENANCE,
];

impl Kind {
    /// The kind of the object with this name. Only the host `global` has another.
    pub fn of(&self, name: &str) -> &Kind {
        if self.table == HOST.table && name == GLOBAL_NAME { &GLOBAL } else { self }
    }

    /// An attribute by Grid Engine's name or by its key.
    pub fn attribute(&self, name: &str) -> Result<&'static Attribute, String> {
        let is_it = |known: &&Attribute| {
            known.name.eq_ignore_ascii_case(name) || known.key.eq_ignore_ascii_case(name)
        };
        self.attributes.iter().find(is_it).ok_or_else(|| format!("a {} has no attribute {name:?}", self.noun))
    }
}
