//! How much memory this process may use.

use std::path::Path;

/// The machine's memory, or the lowest limit of the process's control groups (cgroup v2), in bytes.
pub fn limit_bytes() -> usize {
    let machine = rustix::system::sysinfo();
    let total = (machine.totalram as usize).saturating_mul(machine.mem_unit as usize);
    // A machine without these files has no such limit.
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    lowest_limit(Path::new("/sys/fs/cgroup"), &groups).map_or(total, |limit| limit.min(total))
}

/// `groups` is the content of `/proc/self/cgroup`.
fn lowest_limit(hierarchy: &Path, groups: &str) -> Option<usize> {
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let files = own.ancestors().flat_map(|group| ["memory.max", "memory.high"].map(|name| group.join(name)));
    files.filter_map(|file| std::fs::read_to_string(hierarchy.join(file)).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_all_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("a/b")).unwrap();
        let set = |file: &str, text: &str| std::fs::write(root.path().join(file), text).unwrap();
        let limit = || lowest_limit(root.path(), "1:name=x:/y\n0::/a/b\n");
        set("a/b/memory.max", "max\n");
        assert_eq!(limit(), None);
        set("memory.max", "9000\n");
        assert_eq!(limit(), Some(9000));
        set("a/memory.high", "7000\n");
        assert_eq!(limit(), Some(7000));
    }
}
