//! The job or VM to which a thread belongs.
//!
//! A thread belongs to the workload of its nearest ancestor that has one. A job's shepherd and a VM's supervisor name theirs
//! in a label: their standard input is an empty memory file called `brickyard job NUMBER TASK` or `brickyard vm NAME`. A
//! session of ssh has the workload of the job's cgroup that its `sshd` has joined.
//!
//! Under the label `brickyard warm NUMBER`, direct reads count for that job, and fill the read caches of the bricks.
//!
//! A shepherd can also give its descendants a [`Deadline`] for their changes. The label's mtime then holds the deadline's
//! milliseconds as negative seconds. That needs no request, and so holds on every mount of the host.
//!
//! 1. Only the processes and labels of root and of the mount's user count
//!    (`only_a_trusted_ancestor_names_a_workload`).
//! 2. No read can wait for this mount. `status` takes no lock of a process. A descriptor is read only from a process of
//!    Brickyard that has children, and such a process is never in `execve`. Another thread reads the cgroup.

use std::sync::LazyLock;
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, StatxFlags};
use wire::meta::load::Workload;

use super::process;
use crate::client::guards::Deadline;

/// Ends a walk that reused process numbers have turned into a loop.
const ANCESTORS_MAX: usize = 256;
/// How long a request waits for the cgroup of a process.
const CGROUP_WITHIN: Duration = Duration::from_millis(200);
/// How many requests can wait for a cgroup.
const CGROUP_READS_MAX: usize = 16;

/// What a thread has from its ancestor.
#[derive(Debug, Default)]
pub(super) struct Membership {
    pub(super) workload: Workload,
    pub(super) deadline: Option<Deadline>,
    /// The thread reads ahead for a job that waits.
    pub(super) only_warms: bool,
}

impl From<Workload> for Membership {
    fn from(workload: Workload) -> Membership {
        Membership { workload, ..Membership::default() }
    }
}

/// The workload of a thread. `None` if it has none, or has ended.
///
/// This reads one file of `/proc` for each ancestor, so the caller caches the result.
pub(super) fn of(thread: u32) -> Option<Membership> {
    let ancestors = std::iter::successors(Status::of(thread), |child| Status::of(child.parent)).skip(1);
    ancestors.take(ANCESTORS_MAX).find_map(|ancestor| ancestor.membership())
}

fn current_deadline(shepherd: u32) -> Option<Duration> {
    Some(Status::of(shepherd)?.membership()?.deadline?.known())
}

/// The lines of `/proc/PID/status` that the rule needs.
struct Status {
    pid: u32,
    parent: u32,
    /// The real uid, which a set-uid program inherits from its caller.
    uid: u32,
    name: String,
}

impl Status {
    fn of(pid: u32) -> Option<Status> {
        let text = process::read(pid, "status")?;
        let word =
            |key: &str| text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next();
        Some(Status {
            pid,
            parent: word("PPid:")?.parse().ok()?,
            uid: word("Uid:")?.parse().ok()?,
            name: word("Name:").unwrap_or_default().to_owned(),
        })
    }

    fn membership(&self) -> Option<Membership> {
        let is_trusted = |uid: u32| uid == 0 || uid == rustix::process::geteuid().as_raw();
        if !is_trusted(self.uid) {
            None
        } else if self.name.starts_with("brickyard") || self.name == "exe" {
            // A shepherd is started through `/proc/self/exe`.
            let input = format!("/proc/{}/fd/0", self.pid);
            let labelled = of_label(std::fs::read_link(&input).ok()?.to_str()?)?;
            // A user can pass a file to a process of root, as with `sudo`.
            let wanted = StatxFlags::UID | StatxFlags::MTIME;
            let file = rustix::fs::statx(CWD, input, AtFlags::STATX_DONT_SYNC, wanted).ok()?;
            let deadline = u64::try_from(-file.stx_mtime.tv_sec).ok().map(Duration::from_millis);
            let deadline = deadline.map(|known| Deadline::new(self.pid, current_deadline, known));
            is_trusted(file.stx_uid).then_some(Membership { deadline, ..labelled })
        } else if self.name.starts_with("sshd") {
            Some(Membership::from(of_cgroups(&read_cgroups(self.pid)?)?))
        } else {
            None
        }
    }
}

fn job(number: &str, task: &str) -> Option<Workload> {
    Some(Workload::Job { job: number.parse().ok()?, task: task.parse().ok()? })
}

fn of_label(link: &str) -> Option<Membership> {
    let words: Vec<&str> = link.strip_prefix("/memfd:brickyard ")?.split(' ').collect();
    match words[..] {
        ["job", number, task, "(deleted)"] => job(number, task).map(Membership::from),
        ["warm", number, "(deleted)"] => Some(Membership { only_warms: true, ..job(number, "0")?.into() }),
        ["vm", name, "(deleted)"] => Some(Workload::Vm(name.to_owned()).into()),
        _ => None,
    }
}

/// A job's cgroup is called `brickyard.CLUSTER.HOST.NUMBER.TASK.RUN`, in either version of cgroups.
fn of_cgroups(text: &str) -> Option<Workload> {
    text.split(['/', '\n']).filter(|name| name.starts_with("brickyard.")).find_map(|name| {
        let mut parts = name.rsplit('.').skip(1);
        let task = parts.next()?;
        job(parts.next()?, task)
    })
}

/// The cgroups of a process. The kernel's lock for them can wait for a process that waits for this mount.
fn read_cgroups(pid: u32) -> Option<String> {
    struct Read {
        pid: u32,
        reply: SyncSender<Option<String>>,
    }
    static READER: LazyLock<SyncSender<Read>> = LazyLock::new(|| {
        let (sender, reads) = mpsc::sync_channel::<Read>(CGROUP_READS_MAX);
        let serve = move || {
            for read in reads {
                let _caller_has_timed_out = read.reply.send(process::read(read.pid, "cgroup"));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("cgroups".into()).spawn(serve) {
            tracing::warn!(%error, "the I/O of ssh sessions does not count for their jobs");
        }
        sender
    });
    let (reply, replies) = mpsc::sync_channel(1);
    READER.try_send(Read { pid, reply }).ok()?;
    replies.recv_timeout(CGROUP_WITHIN).ok()?
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    const JOB: Option<Workload> = Some(Workload::Job { job: 12, task: 3 });

    #[test]
    fn only_a_trusted_ancestor_names_a_workload() {
        let label = memfd_create("brickyard job 12 3", MemfdFlags::CLOEXEC).unwrap();
        let mut child = Command::new("sleep").arg("60").stdin(label).spawn().unwrap();
        let me = rustix::process::geteuid().as_raw();
        let seen_as = |uid, name: &str| {
            Status { pid: child.id(), parent: 1, uid, name: name.to_owned() }
                .membership()
                .map(|found| found.workload)
        };
        let found =
            [seen_as(0, "brickyard"), seen_as(me, "exe"), seen_as(me + 1, "brickyard"), seen_as(0, "sh")];
        let workload_of = |pid| of(pid).map(|found| found.workload);
        let own = workload_of(child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, [JOB, JOB, None, None]);
        assert_eq!(own, workload_of(std::process::id()), "a process's own label does not count");
    }

    #[test]
    fn labels_and_cgroups_name_workloads() {
        let of_label = |link| of_label(link).map(|found| found.workload);
        assert_eq!(of_label("/memfd:brickyard vm web-1 (deleted)"), Some(Workload::Vm("web-1".into())));
        for link in ["/dev/null", "/memfd:brickyard job 12 (deleted)", "/memfd:brickyard job x 1 (deleted)"] {
            assert_eq!(of_label(link), None);
        }
        assert_eq!(of_cgroups("0::/jobs.service/brickyard.ab.n1.example.org.12.3.2/job\n"), JOB);
        assert_eq!(of_cgroups("5:cpu:/\n4:freezer:/brickyard.ab.n1.12.3.1\n0::/\n"), JOB);
        assert_eq!(of_cgroups("0::/brickyard.slice/ssh.service\n"), None);
    }
}
