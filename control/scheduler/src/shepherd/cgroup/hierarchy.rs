//! Where the cgroups of runs are. Version 2 is used where it has the memory controller, and version 1 otherwise.
//!
//! In version 1 a job's cgroups are below the agent's own. In version 2 that would need the memory controller in the agent's
//! `cgroup.subtree_control`. The kernel then admits no process to that cgroup, so systemd could not restart the agent while
//! a job runs. The agent's unit therefore names another delegated cgroup in its slice, in [`PARENT_VARIABLE`].

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::Access;
use rustix::io::Errno;

const ROOT: &str = "/sys/fs/cgroup";
/// Names the delegated cgroup that holds the jobs' cgroups in version 2, as `/proc/PID/cgroup` would.
const PARENT_VARIABLE: &str = "BRICKYARD_CGROUP";
/// Holds them for an agent to which nothing is delegated.
const UNDELEGATED: &str = "brickyard.jobs";
/// Takes the processes of a cgroup of version 2 that has controllers for its children.
pub(super) const LEAF: &str = "main";

/// What a cgroup does. Each has a directory of its own in version 1, and all share one in version 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::shepherd) enum Controller {
    Memory,
    CpuTime,
    Cpuset,
    Devices,
    /// It only holds the processes. No user gets a child cgroup in it.
    Freezer,
}

impl Controller {
    pub const ALL: [Controller; 5] = [
        Controller::Memory,
        Controller::CpuTime,
        Controller::Cpuset,
        Controller::Devices,
        Controller::Freezer,
    ];

    fn name(self) -> &'static str {
        match self {
            Controller::Memory => "memory",
            Controller::CpuTime => "cpuacct",
            Controller::Cpuset => "cpuset",
            Controller::Devices => "devices",
            Controller::Freezer => "freezer",
        }
    }

    /// Every cgroup of version 2 has the others.
    fn must_be_enabled(self) -> bool {
        matches!(self, Controller::Memory | Controller::Cpuset)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::shepherd) enum Hierarchy {
    /// `membership` is the text of `/proc/self/cgroup`.
    V1 {
        root: PathBuf,
        membership: String,
    },
    V2 {
        parent: PathBuf,
    },
}

impl Hierarchy {
    pub fn of_host() -> Hierarchy {
        Hierarchy::below(std::env::var(PARENT_VARIABLE).as_deref().unwrap_or(UNDELEGATED))
    }

    pub fn undelegated() -> Hierarchy {
        Hierarchy::below(UNDELEGATED)
    }

    fn below(parent: &str) -> Hierarchy {
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Hierarchy::find(Path::new(ROOT), membership, parent)
    }

    /// `parent` counts only in version 2.
    fn find(root: &Path, membership: String, parent: &str) -> Hierarchy {
        if lists(&root.join("cgroup.controllers"), Controller::Memory) {
            return Hierarchy::V2 { parent: root.join(parent.trim_start_matches('/')) };
        }
        Hierarchy::V1 { root: root.to_owned(), membership }
    }

    pub fn is_v2(&self) -> bool {
        matches!(self, Hierarchy::V2 { .. })
    }

    /// The cgroup that holds those of the runs.
    pub fn parent(&self, controller: Controller) -> io::Result<PathBuf> {
        let name = controller.name();
        match self {
            Hierarchy::V2 { parent } => Ok(parent.clone()),
            Hierarchy::V1 { root, membership } => own_in_v1(&root.join(name), membership, name)
                .ok_or_else(|| io::Error::other(format!("the cgroup controller {name} is not mounted"))),
        }
    }

    /// The cgroups of version 1 by which systemd knows the unit of this process.
    pub fn of_unit(&self) -> Vec<PathBuf> {
        let Hierarchy::V1 { root, membership } = self else { return Vec::new() };
        let named = own_in_v1(&root.join("systemd"), membership, "name=systemd");
        let unified = own_in_v1(&root.join("unified"), membership, "");
        named.into_iter().chain(unified).filter(|dir| dir.exists()).collect()
    }

    /// Fails if [`Hierarchy::make`] would. It changes nothing.
    pub fn check(&self, controller: Controller) -> io::Result<()> {
        let parent = self.parent(controller)?;
        let top = parent.parent().filter(|_| parent.ends_with(UNDELEGATED)).unwrap_or(&parent);
        if self.is_v2() && controller.must_be_enabled() && !lists(&top.join("cgroup.controllers"), controller)
        {
            return Err(io::Error::other(format!(
                "{} lacks the controller {}",
                top.display(),
                controller.name()
            )));
        }
        let existing = top.ancestors().find(|dir| dir.exists()).unwrap_or(top);
        Ok(rustix::fs::access(existing, Access::WRITE_OK)?)
    }

    /// Makes a run's cgroup unless it exists, and returns its directory.
    pub fn make(&self, controller: Controller, name: &str) -> io::Result<PathBuf> {
        let parent = self.parent(controller)?;
        let is_undelegated = parent.ends_with(UNDELEGATED);
        // A container with version 1 has its own cgroup mounted as the root, so the parent is missing there too.
        if is_undelegated || !self.is_v2() {
            fs::create_dir_all(&parent)?;
        }
        let is_needed = self.is_v2() && controller.must_be_enabled();
        if is_needed && !lists(&parent.join("cgroup.subtree_control"), controller) {
            match parent.parent().filter(|_| is_undelegated) {
                Some(root) => enable(root, controller)?,
                None => move_to_leaf(&parent)?,
            }
            enable(&parent, controller)?;
        }
        make_child(&parent, name)
    }
}

/// This process's cgroup in the hierarchy of version 1 that has `controller`, if that is mounted at `mount`.
fn own_in_v1(mount: &Path, membership: &str, controller: &str) -> Option<PathBuf> {
    let mut lines = membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
    let (_, own) = lines.find(|(list, _)| list.split(',').any(|listed| listed == controller))?;
    mount.join("cgroup.procs").exists().then(|| mount.join(own))
}

/// Whether a file with a list of controllers has one.
fn lists(file: &Path, controller: Controller) -> bool {
    fs::read_to_string(file).unwrap_or_default().split_whitespace().any(|name| name == controller.name())
}

/// Makes a cgroup unless it exists, and returns its directory.
pub(super) fn make_child(parent: &Path, name: &str) -> io::Result<PathBuf> {
    let dir = parent.join(name);
    match fs::create_dir(&dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(dir),
    }
}

/// Enables a controller for the children of a cgroup of version 2. That cgroup may have no processes then.
pub(super) fn enable(dir: &Path, controller: Controller) -> io::Result<()> {
    fs::write(dir.join("cgroup.subtree_control"), format!("+{}", controller.name()))
}

fn move_to_leaf(dir: &Path) -> io::Result<()> {
    for pid in fs::read_to_string(dir.join("cgroup.procs"))?.lines() {
        match fs::write(make_child(dir, LEAF)?.join("cgroup.procs"), pid) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => {}
            moved => moved?,
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn version_2_is_used_only_if_it_has_the_memory_controller() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let find =
            || Hierarchy::find(root, "5:devices:/\n4:memory:/a/b\n2:cpu,cpuacct:/\n0::/\n".into(), "/unit");
        for mounted in ["memory", "cpuacct", "cpuset", "unified"] {
            fs::write(make_child(root, mounted).unwrap().join("cgroup.procs"), "").unwrap();
        }
        fs::write(root.join("cgroup.controllers"), "hugetlb\n").unwrap();
        let parents = Controller::ALL.map(|controller| find().parent(controller).ok());
        assert_eq!(parents, [Some(root.join("memory/a/b")), Some(root.join("cpuacct")), None, None, None]);
        assert_eq!(find().of_unit(), [root.join("unified")]);
        fs::write(root.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        assert_eq!(find(), Hierarchy::V2 { parent: root.join("unit") });
    }

    #[test]
    fn nothing_is_changed_above_a_delegated_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();
        let unit = root.path().join("unit");
        let delegated = Hierarchy::V2 { parent: unit.clone() };
        for controller in Controller::ALL {
            assert!(delegated.make(controller, "run").is_err() && !unit.exists());
        }
        fs::create_dir(&unit).unwrap();
        fs::write(unit.join("cgroup.procs"), "77\n").unwrap();
        assert_eq!(delegated.make(Controller::Memory, "run").unwrap(), unit.join("run"));
        assert_eq!(["unit/main/cgroup.procs", "unit/cgroup.subtree_control"].map(read), ["77", "+memory"]);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);

        Hierarchy::V2 { parent: root.path().join(UNDELEGATED) }.make(Controller::Cpuset, "run").unwrap();
        let enabled = ["cgroup.subtree_control", "brickyard.jobs/cgroup.subtree_control"].map(read);
        assert_eq!(enabled, ["+cpuset"; 2]);
    }
}
