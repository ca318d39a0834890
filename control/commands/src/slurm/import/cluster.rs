//! The general settings of `slurm.conf` and `cgroup.conf`.

use plan::config::resources::whole;
use queue::editor::kinds::RESOURCE;
use toml_edit::value;

use super::conf::Conf;
use super::source::{Record, Setting, is_among};
use super::wanted::{Role, Wanted, is_name};

fn add_licences(wanted: &mut Wanted<'_>, licences: &Setting) {
    for entry in licences.value.split([',', ';']).filter(|entry| !entry.is_empty()) {
        let (name, count) = entry.split_once(':').unwrap_or((entry, "1"));
        let count = licences.read("a list such as matlab:10", |_| i64::try_from(whole(count)?).ok());
        match wanted.resource(name, Role::Licence) {
            Ok(name) => wanted.entry(&RESOURCE, &name)["total"] = value(count.unwrap_or(0)),
            Err(reason) => licences.refuse(format!("this one licence is left out: {reason}")),
        }
    }
}

fn set_confinement(wanted: &mut Wanted<'_>, general: &Record, cgroup: Option<&Conf>) {
    let plugins = general.take("TaskPlugin");
    let has_plugin = |names: &str| plugins.is_some_and(|plugins| plugins.has(names));
    let uses_cgroups = has_plugin("task/cgroup cgroup");
    let binds = has_plugin("task/affinity affinity");
    if let Some(plugins) = plugins {
        if !plugins.list().all(|name| is_among(name.trim_start_matches("task/"), "none cgroup affinity")) {
            plugins.refuse("there are only the effects of task/affinity and task/cgroup");
        }
        if uses_cgroups && cgroup.is_none() {
            plugins.differs(
                "cgroup.conf is missing, so bind_cores and confine_gpus are not turned off; see --cgroup",
            );
            wanted.policy.extend(binds.then_some(("bind_cores", true)));
            return;
        }
    }
    let constrains = |key: &str| {
        let Some(setting) = cgroup.and_then(|conf| conf.general.take(key)).filter(|own| own.is_yes()) else {
            return false;
        };
        if !uses_cgroups {
            setting.refuse("Slurm ignores it too, without TaskPlugin=task/cgroup");
        }
        uses_cgroups
    };
    wanted.policy["bind_cores"] = value(constrains("ConstrainCores") || binds);
    wanted.policy["confine_gpus"] = value(constrains("ConstrainDevices"));
}

pub(super) fn import(wanted: &mut Wanted<'_>, general: &Record, cgroup: Option<&Conf>) {
    if let Some(name) = general.take("ClusterName").filter(|name| is_name(name, &name.value)) {
        wanted.policy["cluster_name"] = value(name.value.to_ascii_lowercase());
    }
    if let Some(licences) = general.take("Licenses") {
        add_licences(wanted, licences);
    }
    super::priority::import(wanted, general);
    set_confinement(wanted, general, cgroup);
    if let Some(domain) = general.take("MailDomain") {
        wanted.policy["mail"]["domain"] = value(&domain.value);
    }
    if let Some(flags) = general.take("PrologFlags") {
        if !flags.list().all(|flag| is_among(flag, "Alloc Contain X11")) {
            flags.refuse("only Alloc, Contain and X11 have a counterpart");
        } else if flags.has("Contain") && !wanted.site.policy.ssh_needs_job {
            flags.differs("if the nodes use pam_slurm_adopt, set ssh_needs_job in scheduler.toml");
        }
    }
}
