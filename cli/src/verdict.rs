//! Gathers what the commands need for a verdict: the namespace's status, the thresholds, and the reports of the mount.
//!
//! A thread that waits for a hung mount can keep its process from exiting. So a child process reads the mount, and this one
//! does not wait for it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dashboard::rules::Rules;
use files::names::{hostname, same_host};
use health::checks::{self, Report};
use health::observation::Outage;
use health::{Area, Installation, Observation, Thresholds, Verdict};
use wire::meta::ClusterStatus;

use crate::connect::connection::{Admin, ClusterOptions};
use crate::dirs::{self, DEFAULT_MOUNT, up_dir};
use crate::term::errors::one_line;

/// Longer than an election.
const STATUS_LIMIT: Duration = Duration::from_secs(4);
/// How long `status` waits for the mount.
const MOUNT_LIMIT: Duration = Duration::from_secs(10);

pub type Reports = BTreeMap<Area, Report>;

/// What the child prints: the reports, or why it has found no scheduler.
pub type MountAnswer = Result<Reports, String>;

/// Asks the leader, or else each server.
pub async fn read_storage(admin: &Admin) -> Result<ClusterStatus, Outage> {
    let error = match tokio::time::timeout(STATUS_LIMIT, admin.status()).await {
        Ok(Ok(status)) => return Ok(status),
        Ok(Err(error)) => one_line(&error),
        Err(_) => format!("no leader has answered within {} s", STATUS_LIMIT.as_secs()),
    };
    Err(outage(admin, error).await)
}

async fn outage(admin: &Admin, error: String) -> Outage {
    let quorum = admin.quorum().await;
    let members = quorum.members();
    let silent = Vec::from_iter(
        members.iter().filter(|member| quorum.own_answer(member).is_none()).map(|member| member.endpoint),
    );
    let answering = members.len() - silent.len();
    let has_quorum = members.is_empty() || answering > members.len() / 2;
    let why = if has_quorum {
        error
    } else {
        format!("no quorum, {answering} of {} servers answer", members.len())
    };
    Outage { why, silent }
}

/// The thresholds of a verdict, and their file.
#[derive(Debug, Default)]
pub struct Limits {
    pub thresholds: Thresholds,
    file: Option<PathBuf>,
}

impl Limits {
    /// Those of a file.
    pub fn load(file: &Path) -> Result<Limits> {
        Ok(Limits { thresholds: Rules::load(file)?.thresholds(), file: Some(file.to_owned()) })
    }

    /// Those of this host's dashboard, if this user may read them. A mistake in them becomes a remark.
    pub fn of_dashboard(data: Option<&Path>, remarks: &mut Vec<String>) -> Limits {
        let file = data.map_or_else(dirs::alerts, |data| data.join("alerts")).join("alerts.toml");
        if std::fs::File::open(&file).is_err() {
            return Limits::default();
        }
        Limits::load(&file).unwrap_or_else(|error| {
            remarks.push(format!("the default thresholds apply ({})", one_line(&error)));
            Limits::default()
        })
    }
}

/// The reports of those areas that an observation has.
pub fn reports(areas: &[Area], seen: &Observation, thresholds: &Thresholds) -> Reports {
    areas.iter().filter_map(|area| Some((*area, checks::check(*area, seen, thresholds)?))).collect()
}

pub fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<Receiver<T>> {
    let (give, take) = channel();
    std::thread::Builder::new().spawn(move || give.send(work()).is_ok()).context("cannot start a thread")?;
    Ok(take)
}

/// The child process that checks the mount.
pub struct MountCheck {
    answer: Receiver<Result<MountAnswer>>,
    areas: Vec<Area>,
}

impl MountCheck {
    /// Checks one area, or all that are on the mount. The child shares no descriptor with the caller, who may wait for the
    /// end of the output.
    pub fn start(area: Option<Area>, root: Option<&Path>, limits: &Limits) -> Result<MountCheck> {
        let mut command = Command::new("/proc/self/exe");
        command.arg("health").args(area.map(Area::name)).args(["--parent", &std::process::id().to_string()]);
        for (option, path) in [("--root", root), ("--rules", limits.file.as_deref())] {
            command.args(path.into_iter().flat_map(|path| [Path::new(option), path]));
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let child = command.spawn().context("cannot start a process")?;
        let answer = in_background(move || {
            let printed = child.wait_with_output()?.stdout;
            serde_json::from_slice(&printed).with_context(|| {
                format!("the check of the mount has failed: {}", String::from_utf8_lossy(&printed))
            })
        })?;
        Ok(MountCheck { answer, areas: areas(area, true) })
    }

    /// `limit` is the time that the caller has in all.
    pub fn finish(self, deadline: Instant, limit: Duration, mount_point: &Path) -> Result<MountAnswer> {
        self.answer.recv_timeout(deadline.saturating_duration_since(Instant::now())).unwrap_or_else(|_| {
            let report = Report::without_mount(
                format!("the mount gives no answer within {} s", limit.as_secs()),
                mount_point,
            );
            Ok(Ok(self.areas.iter().map(|area| (*area, report.clone())).collect()))
        })
    }
}

/// The areas on the mount, or the others, that a check of `only` has.
pub fn areas(only: Option<Area>, on_mount: bool) -> Vec<Area> {
    Area::ALL
        .into_iter()
        .filter(|area| area.is_on_mount() == on_mount && only.is_none_or(|only| only == *area))
        .collect()
}

/// The mount points of this host that the cluster has sessions for.
fn own_mounts(status: &ClusterStatus) -> impl Iterator<Item = &Path> {
    let host = hostname();
    status
        .sessions
        .iter()
        .filter(move |session| same_host(&session.host, &host))
        .map(|session| Path::new(&session.mount))
}

/// The observation of a namespace, with the mount point that its hosts use.
pub fn observe(answer: Result<ClusterStatus, Outage>) -> Observation {
    let usual = answer.as_ref().ok().and_then(|status| {
        let all = status.sessions.iter().map(|session| Path::new(&session.mount));
        own_mounts(status).chain(all).find(|path| path.is_absolute()).map(Path::to_owned)
    });
    Observation::of_storage(answer, usual.unwrap_or(DEFAULT_MOUNT.into()))
}

pub fn installation(data: Option<&Path>) -> Result<Installation> {
    Ok(Installation {
        data: data.map(std::path::absolute).transpose().context("cannot find the working directory")?,
        is_single_host: data.map(up_dir::bricks_of).transpose()?.flatten().is_some(),
    })
}

/// Whether the options name no cluster, and so mean the one that this host belongs to.
fn is_own(cluster: &ClusterOptions) -> bool {
    cluster.data.is_none() && cluster.cred.is_none() && cluster.join.is_none()
}

/// The reports of a member of the cluster that has nothing mounted. `None` unless it has a session, as after `umount -l`.
pub fn of_lost_mount(status: &ClusterStatus, only: Option<Area>) -> Option<Reports> {
    let mount = own_mounts(status).find(|mount| mount.is_absolute())?;
    let report = Report::without_mount(format!("{} is not mounted on this host", mount.display()), mount);
    Some(areas(only, true).into_iter().map(|area| (area, report.clone())).collect())
}

/// The verdict on a cluster that has not answered. `None` if all its servers run.
pub async fn of_outage(
    admin: &Admin,
    error: &anyhow::Error,
    cluster: &ClusterOptions,
) -> Result<Option<Verdict>> {
    let outage = outage(admin, one_line(error)).await;
    let installation = installation(cluster.data.as_deref())?;
    Ok((!outage.silent.is_empty())
        .then(|| health::judge(&observe(Err(outage)), &Thresholds::default(), &installation)))
}

/// A mount of the cluster on this host. One that has lost its session is known only if the cluster is this host's own.
fn local_mount(status: &ClusterStatus, cluster: &ClusterOptions) -> Result<Option<PathBuf>> {
    let all = Vec::from_iter(
        files::mounts::read()?.into_iter().filter(|mount| mount.is_brickyard()).map(|mount| mount.path),
    );
    let known = own_mounts(status).find(|own| all.iter().any(|path| path == own));
    let is_own = is_own(cluster);
    let usual = all
        .iter()
        .find(|path| is_own && status.sessions.iter().any(|session| Path::new(&session.mount) == *path));
    Ok(known.or(usual.map(PathBuf::as_path)).map(Path::to_owned))
}

/// The verdict on the filesystem alone, by the default thresholds.
#[must_use]
pub fn of_filesystem(status: &ClusterStatus) -> Verdict {
    health::judge(&observe(Ok(status.clone())), &Thresholds::default(), &Installation::default())
}

/// The verdict on a cluster whose leader has answered, and remarks on what was not checked.
///
/// # Errors
/// The mount table cannot be read, or no process can be started.
pub fn of_cluster(
    status: &ClusterStatus,
    cluster: &ClusterOptions,
    reads_mount: bool,
) -> Result<(Verdict, Vec<String>)> {
    let mut remarks = Vec::new();
    let limits = Limits::of_dashboard(cluster.data.as_deref(), &mut remarks);
    let seen = observe(Ok(status.clone()));
    let mut found = reports(&areas(None, false), &seen, &limits.thresholds);
    // The mount serves nothing while the namespace is damaged or rolled back.
    if reads_mount && found.values().all(|report| !report.is_blind) {
        let answer = match local_mount(status, cluster)? {
            Some(mount) => MountCheck::start(None, Some(&mount), &limits)?.finish(
                Instant::now() + MOUNT_LIMIT,
                MOUNT_LIMIT,
                &mount,
            )?,
            None => of_lost_mount(status, None)
                .filter(|_| is_own(cluster))
                .ok_or("nothing is mounted here".to_owned()),
        };
        match answer {
            Ok(of_mount) => found.extend(of_mount),
            Err(why) => remarks.push(format!("the scheduler is not checked ({why})")),
        }
    }
    let installation = installation(cluster.data.as_deref())?;
    Ok((Verdict::new(found, &seen, &limits.thresholds, &installation), remarks))
}
