//! The kinds of objects that `qconf` manages, and how Grid Engine's attributes map to keys of the TOML files.

use plan::config::{hosts, queues, users};

use super::forms::{ALL_SLOTS, Attribute, Form};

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
    /// Attributes that have no counterpart, each with the values that need none. `*` stands for any value.
    pub without_effect: &'static [(&'static str, &'static str)],
}

const fn renamed(name: &'static str, key: &'static str, form: Form, default: &'static str) -> Attribute {
    Attribute { name, key, form, default }
}

const fn same(name: &'static str, form: Form, default: &'static str) -> Attribute {
    renamed(name, name, form, default)
}

const fn limit(name: &'static str) -> Attribute {
    same(name, Form::Limit, "INFINITY")
}

const NONE: &str = "NONE";

/// Cluster queues.
pub const QUEUE: Kind = Kind {
    noun: "cluster queue",
    object: "queue",
    suffix: "q",
    file: queues::FILE,
    table: "queue",
    name: "qname",
    attributes: &[
        renamed("hostlist", "hosts", Form::List, "*"),
        same("seq_no", Form::Number, "0"),
        renamed("load_thresholds", "load_threshold", Form::Threshold, NONE),
        renamed("suspend_thresholds", "suspend_threshold", Form::Threshold, NONE),
        renamed("priority", "nice", Form::Number, "0"),
        renamed("qtype", "interactive", Form::QueueType, "BATCH INTERACTIVE"),
        same("ckpt_list", Form::List, "*"),
        same("pe_list", Form::List, "*"),
        same("rerun", Form::Flag, "FALSE"),
        same("slots", Form::Slots, ALL_SLOTS),
        same("max_slots_per_user", Form::Number, NONE),
        same("tmpdir", Form::Text, "/tmp"),
        same("shell", Form::Text, "/bin/sh"),
        same("prolog", Form::Text, NONE),
        same("epilog", Form::Text, NONE),
        same("shell_start_mode", Form::Text, "posix_compliant"),
        same("notify", Form::Time, "00:01:00"),
        same("user_lists", Form::List, NONE),
        same("xuser_lists", Form::List, NONE),
        renamed("subordinate_list", "subordinates", Form::List, NONE),
        renamed("complex_values", "resources", Form::Values, NONE),
        same("projects", Form::List, NONE),
        same("xprojects", Form::List, NONE),
        same("initial_state", Form::Text, "default"),
        limit("s_rt"),
        limit("h_rt"),
        limit("s_cpu"),
        limit("h_cpu"),
        limit("s_fsize"),
        limit("h_fsize"),
        limit("s_data"),
        limit("h_data"),
        limit("s_stack"),
        limit("h_stack"),
        limit("s_core"),
        limit("h_core"),
        limit("s_rss"),
        limit("h_rss"),
        limit("s_vmem"),
        limit("h_vmem"),
        limit("s_memorylocked"),
        limit("h_memorylocked"),
        limit("s_descriptors"),
        limit("h_descriptors"),
        limit("s_maxproc"),
        limit("h_maxproc"),
        limit("s_locks"),
        limit("h_locks"),
    ],
    without_effect: &[
        ("nsuspend", "*"),
        ("suspend_interval", "*"),
        ("min_cpu_interval", "*"),
        ("processors", "UNDEFINED"),
        ("starter_method", NONE),
        ("suspend_method", NONE),
        ("resume_method", NONE),
        ("terminate_method", NONE),
        ("owner_list", NONE),
        ("calendar", NONE),
    ],
};

/// Execution hosts.
pub const HOST: Kind = Kind {
    noun: "execution host",
    object: "exechost",
    suffix: "e",
    file: hosts::FILE,
    table: "host",
    name: "hostname",
    attributes: &[
        renamed("complex_values", "resources", Form::HostValues, NONE),
        same("workstation", Form::Flag, "FALSE"),
        same("idle_after", Form::Time, "00:15:00"),
        same("in_use_command", Form::Text, NONE),
    ],
    without_effect: &[
        ("load_scaling", NONE),
        ("load_values", "*"),
        ("processors", "*"),
        ("user_lists", NONE),
        ("xuser_lists", NONE),
        ("projects", NONE),
        ("xprojects", NONE),
        ("usage_scaling", NONE),
        ("report_variables", "*"),
    ],
};

/// Host groups.
pub const HOST_GROUP: Kind = Kind {
    noun: "host group",
    object: "hostgroup",
    suffix: "hgrp",
    file: hosts::FILE,
    table: "host_group",
    name: "group_name",
    attributes: &[renamed("hostlist", "hosts", Form::List, NONE)],
    without_effect: &[],
};

const USER: Kind = Kind {
    noun: "user",
    object: "user",
    suffix: "user",
    file: users::FILE,
    table: "user",
    name: "name",
    attributes: &[
        same("fshare", Form::Number, NONE),
        same("shares", Form::Number, NONE),
        same("default_project", Form::Text, NONE),
        same("max_jobs", Form::Number, NONE),
        same("max_running", Form::Number, NONE),
        same("max_slots", Form::Number, NONE),
    ],
    without_effect: &[("oticket", "0"), ("delete_time", "*")],
};

/// Access lists.
pub const ACCESS_LIST: Kind = Kind {
    noun: "access list",
    object: "userset",
    suffix: "u",
    file: users::FILE,
    table: "access_list",
    name: "name",
    attributes: &[same("entries", Form::List, NONE)],
    without_effect: &[("type", "ACL*"), ("fshare", "0"), ("oticket", "0")],
};

const PROJECT: Kind = Kind {
    noun: "project",
    object: "project",
    suffix: "prj",
    file: users::FILE,
    table: "project",
    name: "name",
    attributes: &[
        same("fshare", Form::Number, "0"),
        same("shares", Form::Number, "0"),
        renamed("acl", "user_lists", Form::List, NONE),
        renamed("xacl", "xuser_lists", Form::List, NONE),
    ],
    without_effect: &[("oticket", "0")],
};

pub(super) const PARALLEL_ENVIRONMENT: Kind = Kind {
    noun: "parallel environment",
    object: "pe",
    suffix: "p",
    file: queues::FILE,
    table: "parallel_environment",
    name: "pe_name",
    attributes: &[
        same("slots", Form::Number, NONE),
        same("user_lists", Form::List, NONE),
        same("xuser_lists", Form::List, NONE),
        renamed("start_proc_args", "start", Form::Text, NONE),
        renamed("stop_proc_args", "stop", Form::Text, NONE),
        same("allocation_rule", Form::Text, "$pe_slots"),
    ],
    without_effect: &[
        ("control_slaves", "*"),
        ("job_is_first_task", "*"),
        ("urgency_slots", "*"),
        ("accounting_summary", "*"),
        ("qsort_args", NONE),
    ],
};

const CHECKPOINT: Kind = Kind {
    noun: "checkpointing environment",
    object: "ckpt",
    suffix: "ckpt",
    file: queues::FILE,
    table: "checkpoint",
    name: "ckpt_name",
    attributes: &[
        renamed("ckpt_command", "command", Form::Text, NONE),
        renamed("ckpt_dir", "directory", Form::Text, NONE),
        same("signal", Form::Text, NONE),
        same("interval", Form::Time, "00:00:00"),
        same("grace", Form::Time, "00:01:00"),
    ],
    without_effect: &[
        ("interface", "userdefined|application-level"),
        ("migr_command", NONE),
        ("restart_command", NONE),
        ("clean_command", NONE),
        ("when", "*"),
    ],
};

/// Every kind.
pub const ALL: [&Kind; 8] =
    [&QUEUE, &HOST, &HOST_GROUP, &USER, &ACCESS_LIST, &PROJECT, &PARALLEL_ENVIRONMENT, &CHECKPOINT];

impl Kind {
    /// An attribute by Grid Engine's name or by its key.
    pub fn attribute(&self, name: &str) -> Result<&'static Attribute, String> {
        let is_it = |known: &&Attribute| {
            known.name.eq_ignore_ascii_case(name) || known.key.eq_ignore_ascii_case(name)
        };
        self.attributes.iter().find(is_it).ok_or_else(|| format!("a {} has no attribute {name:?}", self.noun))
    }
}
