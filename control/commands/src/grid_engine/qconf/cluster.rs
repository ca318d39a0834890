//! What `qconf` shows of the cluster as a whole.

use std::time::Duration;

use files::layout::Layout;
use files::names::{self, HostNames};
use ha::failover::Failover;
use plan::config::ARRAY_TASKS_MAX;
use plan::config::settings::Settings;

use crate::Failure;

/// The parameters of Grid Engine's global configuration that have a counterpart, for `-sconf`.
pub(super) fn configuration(layout: &Layout, settings: &Settings) -> Result<Vec<String>, Failure> {
    // Only root may be able to read this file, and the other lines are of use without it.
    let failover = match Failover::load(layout) {
        Err(error) if error.is_denied() => None,
        other => Some(other?),
    };
    let time = |time: Duration| {
        format!("{:02}:{:02}:{:02}", time.as_secs() / 3600, time.as_secs() / 60 % 60, time.as_secs() % 60)
    };
    let mut values = Vec::from(["load_sensor", "prolog", "epilog"].map(|name| (name, "none".to_owned())));
    values.extend([("min_uid", "0"), ("min_gid", "0")].map(|(name, value)| (name, value.to_owned())));
    values
        .extend(["user_lists", "xuser_lists", "projects", "xprojects"].map(|name| (name, "none".to_owned())));
    values.push(("enforce_project", "false".into()));
    if let Some(failover) = failover {
        values.push(("load_report_time", time(failover.host_heartbeat(false))));
        values.extend(["max_unheard", "reschedule_unknown"].map(|name| (name, time(failover.host_timeout))));
    }
    values.extend([
        ("max_aj_instances", "0".to_owned()),
        ("max_aj_tasks", ARRAY_TASKS_MAX.to_string()),
        ("max_u_jobs", settings.policy.max_jobs_per_user.to_string()),
        ("max_jobs", "0".into()),
        ("auto_user_fshare", settings.policy.user_fshare.to_string()),
        ("jsv_url", "none".into()),
    ]);
    Ok(["#global:".to_owned()]
        .into_iter()
        .chain(values.iter().map(|(name, value)| format!("{name:<28} {value}")))
        .collect())
}

/// The hosts that are known to have a mount, for `-ss` and `-sh`. Every such host can submit and administer.
pub(super) fn mounting_hosts(layout: &Layout) -> Result<Vec<String>, Failure> {
    let mut hosts = HostNames::of_agents(layout)?;
    for other in
        queue::masters::active(layout)?.map(|active| active.host).into_iter().chain([names::hostname()])
    {
        if !hosts.contains(&other) {
            hosts.insert(other);
        }
    }
    Ok(hosts.iter().cloned().collect())
}
