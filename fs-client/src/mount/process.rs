//! What `/proc` says about the process behind a request.
//!
//! This reads `status` and never `stat`. Reading `stat` waits for an `execve` in progress, which may itself wait for
//! this mount to answer a `FLUSH`.

/// A file of a thread. `None` if the thread has ended. The names of programs and cgroups need not be UTF-8, and the kernel
/// cuts that of a program even within a character.
pub(super) fn read(thread: u32, file: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&std::fs::read(format!("/proc/{thread}/{file}")).ok()?).into_owned())
}

/// A process and its relatives, in the process numbers of the mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Process {
    pub(super) pid: u32,
    pub(super) parent: u32,
    pub(super) session: u32,
}

impl Process {
    /// The process that a thread belongs to. `None` if it has ended.
    pub(super) fn of(thread: u32) -> Option<Process> {
        parse(&read(thread, "status")?)
    }

    /// This process, its parent, and so on.
    pub(super) fn lineage(self) -> impl Iterator<Item = Process> {
        /// Ends a walk that reused process numbers have turned into a loop.
        const MOST_DEPTH: usize = 1024;
        std::iter::successors(Some(self), |process| Process::of(process.parent)).take(MOST_DEPTH)
    }

    /// Its path in the cgroup v2 hierarchy.
    pub(super) fn cgroup(self) -> Option<std::path::PathBuf> {
        let text = read(self.pid, "cgroup")?;
        text.lines().find_map(|line| line.strip_prefix("0::")).map(Into::into)
    }
}

/// Whether a thread has a program in its memory. It has none while `execve` closes its descriptors, and while it exits.
/// `None` if it has ended.
pub(super) fn has_code(thread: u32) -> Option<bool> {
    read(thread, "status").map(|status| shows_code(&status))
}

fn shows_code(status: &str) -> bool {
    let size = status.lines().find_map(|line| line.strip_prefix("VmExe:"));
    size.is_some_and(|size| size.trim() != "0 kB")
}

/// The supplementary groups of a thread. `None` if it has ended, or acts for another user than `uid`, as an NFS server does.
pub(super) fn supplementary_groups(thread: u32, uid: u32) -> Option<Vec<u32>> {
    parse_groups(&read(thread, "status")?, uid)
}

/// The effective capabilities of a thread. `None` if its groups are unknown, or if its user namespace lacks an inode's owner or group.
pub(super) fn capabilities(thread: u32, uid: u32, (owner, group): (u32, u32)) -> Option<u64> {
    let status = read(thread, "status").filter(|status| parse_groups(status, uid).is_some())?;
    let bits = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    let bits = u64::from_str_radix(bits.trim(), 16).ok()?;
    (is_mapped(&read(thread, "uid_map")?, owner) && is_mapped(&read(thread, "gid_map")?, group))
        .then_some(bits)
}

/// Each line of a map has the first id inside the namespace, the first one outside, and a count.
fn is_mapped(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&u64::from(id)))
    })
}

fn parse_groups(status: &str, uid: u32) -> Option<Vec<u32>> {
    let numbers = |name: &str| -> Option<Vec<u32>> {
        let values = status.lines().find_map(|line| line.strip_prefix(name))?;
        values.split_whitespace().map(|value| value.parse().ok()).collect()
    };
    // The last user id is the one for file access.
    if numbers("Uid:")?.last() == Some(&uid) { numbers("Groups:") } else { None }
}

fn parse(status: &str) -> Option<Process> {
    let number = |name: &str| {
        let values = status.lines().find_map(|line| line.strip_prefix(name))?;
        // Nested PID namespaces add further values.
        values.split_whitespace().next()?.parse().ok()
    };
    Some(Process { pid: number("Tgid:")?, parent: number("PPid:")?, session: number("NSsid:")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_leads_to_its_process_and_that_to_its_parent() {
        let thread = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        let pids: Vec<u32> =
            Process::of(thread).into_iter().flat_map(Process::lineage).map(|p| p.pid).collect();
        assert_eq!(pids[..2], [std::process::id(), std::os::unix::process::parent_id()]);
    }

    #[test]
    fn a_thread_has_no_code_between_two_programs() {
        assert_eq!(has_code(std::process::id()), Some(true));
        assert!(!shows_code("Name:\tsh\nVmExe:\t       0 kB\n"));
        assert!(!shows_code("Name:\tsh\nThreads:\t1\n"));
    }

    #[test]
    fn groups_count_only_for_the_user_of_the_request() {
        let status = "Name:\tGroups: 0\nUid:\t0\t0\t0\t7\nGroups:\t20 30 \n";
        assert_eq!([7, 0].map(|uid| parse_groups(status, uid)), [Some(vec![20, 30]), None]);
    }

    #[test]
    fn a_user_namespace_maps_only_its_ranges() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert_eq!([0, 1000, 1001, 165_535].map(|id| is_mapped(map, id)), [false, true, false, true]);
    }

    #[test]
    fn the_outermost_numbers_count() {
        let status = "Name:\tTgid: 9\nTgid:\t30\nPPid:\t20\nNSsid:\t10\t1\n";
        assert_eq!(parse(status), Some(Process { pid: 30, parent: 20, session: 10 }));
    }
}
