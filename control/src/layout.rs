//! Where everything lies below the control directory (`.cluster` on the mount).
//!
//! ```text
//! id                       which cluster this is: 32 hex digits, made once
//! bin/ARCH/qrsh            where Open MPI looks for `qrsh`
//! config/                  queues.toml, hosts.toml, users.toml, scheduler.toml, machines.toml: see `config::settings`
//! config/failover.toml     timeouts and the notification command
//! master/lock              0600: the active master's guarded lock
//! master/active            who that is; replaced by rename every few seconds
//! master/processes/        HOST.PID: locked by each master process, active or standby
//! master/failover.accepted the last valid failover.toml
//! master/settings.accepted the last valid version of the other five
//! master/step-down         the term that is asked to end
//! hosts/HOST/lock          0600: the guarded lock of the host's agent
//! hosts/HOST/assign/       RUN: run this; RUN.kill, .evict, .suspend; ping: send a heartbeat (from the master)
//!                          RUN.lock: the guarded lock of a rerunnable run                (from its shepherd)
//! status/HOST              what the host has, and its heartbeat; replaced by rename
//! metrics/                 see `monitor`
//! nodes/                   0700: see the crate `nodes`
//! services/                see `services::files`
//! images/, vms/, clusters/ 1777: see `image`, `vm::create` and `vm::cluster`
//! machines/, hosts/HOST/vms/  see `vm::state` and `vm::files`
//! streams/                 1777: see `stream`
//! jobs/reports/            RUN@HOST.started, RUN@HOST.ended                             (to the master)
//! jobs/ids/                1777: one empty file a claimed job number, owned by who claimed it
//! jobs/first-id            numbers below this are used up
//! jobs/incoming/           1777: job.ID submissions and cmd.UNIQUE commands, renamed in by users
//! jobs/rejected/           what the master found in incoming and won't have
//! jobs/journal/TERM.PART   append-only log of the active master
//! jobs/state               snapshot of the queue, replaced by rename
//! jobs/spool/ID            the submission of an accepted job, until it is accounted for
//! accounting               one line per finished run
//! ```
//!
//! A RUN is `JOB.TASK.N`: the Nth time that task of that job runs. No RUN is ever given out twice, so its name is what
//! makes assignments and reports idempotent.

use std::fs::Permissions;
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};

use crate::config::{failover, settings};
use crate::error::{At, Error, Result};
use crate::ha::attributes;
use crate::plan::RunKey;
use crate::store::disk::{self, Disk};
use crate::store::message::LOCK_SUFFIX;

/// Mode of directories every user may put files into and nobody may take others' out of.
pub(crate) const DROP_BOX: u32 = 0o1777;
/// Mode of the directories only master and agents write.
pub(crate) const OURS: u32 = 0o755;

/// The architectures that get a `bin/ARCH/qrsh`.
const ARCHITECTURES: [&str; 3] = ["lx-amd64", "lx-arm64", "lx-other"];
/// Each host has the program in a place of its own, which a job finds in this variable.
const QRSH: &str = "#!/bin/sh\nexec \"${BRICKYARD_PROGRAM:-brickyard}\" qrsh \"$@\"\n";

/// Paths below one control directory.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
    /// The descriptor that `root` leads through, if this is [`Layout::pinned`].
    _pin: Option<Arc<OwnedFd>>,
}

impl Layout {
    /// The layout below `root`; looks at nothing.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Layout { root: root.to_path_buf(), _pin: None }
    }

    /// The layout below `root` on the mount that is there now. A new mount at the same place has forgotten this
    /// process's guard, so these paths never reach it: they fail once their own mount has ended.
    pub(crate) fn pinned(root: &Path) -> Result<Self> {
        Layout::new(root).cluster_id()?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let pin = rustix::fs::open(root, flags, Mode::empty()).at("open", root)?;
        Ok(Layout { root: format!("/proc/self/fd/{}", pin.as_raw_fd()).into(), _pin: Some(Arc::new(pin)) })
    }

    /// Lets this process change the filesystem again after it has lost a lock and stopped relying on it.
    pub(crate) fn lift_guards(&self) -> Result<()> {
        let root = std::fs::File::open(&self.root).at("open", &self.root)?;
        attributes::lift_guards(&root).at("lift the guards on", &self.root)
    }

    /// The control directory itself.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn id(&self) -> PathBuf {
        self.root.join("id")
    }
    pub(crate) fn master(&self) -> PathBuf {
        self.root.join("master")
    }
    pub(crate) fn master_processes(&self) -> PathBuf {
        self.master().join("processes")
    }
    pub(crate) fn config(&self) -> PathBuf {
        self.root.join("config")
    }
    pub(crate) fn hosts(&self) -> PathBuf {
        self.root.join("hosts")
    }
    pub(crate) fn host(&self, host: &str) -> PathBuf {
        self.hosts().join(host)
    }
    pub(crate) fn assign(&self, host: &str) -> PathBuf {
        self.host(host).join("assign")
    }
    pub(crate) fn run_lock(&self, host: &str, key: RunKey) -> PathBuf {
        self.assign(host).join(format!("{key}{LOCK_SUFFIX}"))
    }
    pub(crate) fn status(&self) -> PathBuf {
        self.root.join("status")
    }
    pub(crate) fn metrics(&self) -> PathBuf {
        self.root.join("metrics")
    }
    pub(crate) fn services(&self) -> PathBuf {
        self.root.join("services")
    }
    pub(crate) fn streams(&self) -> PathBuf {
        self.root.join("streams")
    }
    pub(crate) fn images(&self) -> PathBuf {
        self.root.join("images")
    }
    pub(crate) fn vms(&self) -> PathBuf {
        self.root.join("vms")
    }
    pub(crate) fn clusters(&self) -> PathBuf {
        self.root.join("clusters")
    }
    pub(crate) fn machines(&self) -> PathBuf {
        self.root.join("machines")
    }
    pub(crate) fn vm_requests(&self) -> PathBuf {
        self.machines().join("requests")
    }
    pub(crate) fn vm_reports(&self) -> PathBuf {
        self.machines().join("reports")
    }
    pub(crate) fn vm_runs(&self) -> PathBuf {
        self.machines().join("runs")
    }
    pub(crate) fn vm_deleted(&self) -> PathBuf {
        self.machines().join("deleted")
    }
    pub(crate) fn vm_assignments(&self, host: &str) -> PathBuf {
        self.host(host).join("vms")
    }
    pub(crate) fn bin(&self, arch: &str) -> PathBuf {
        self.root.join("bin").join(arch)
    }
    pub(crate) fn reports(&self) -> PathBuf {
        self.jobs().join("reports")
    }
    pub(crate) fn jobs(&self) -> PathBuf {
        self.root.join("jobs")
    }
    pub(crate) fn ids(&self) -> PathBuf {
        self.jobs().join("ids")
    }
    pub(crate) fn incoming(&self) -> PathBuf {
        self.jobs().join("incoming")
    }
    pub(crate) fn rejected(&self) -> PathBuf {
        self.jobs().join("rejected")
    }
    pub(crate) fn journal(&self) -> PathBuf {
        self.jobs().join("journal")
    }
    pub(crate) fn spool(&self) -> PathBuf {
        self.jobs().join("spool")
    }
    pub(crate) fn accounting(&self) -> PathBuf {
        self.root.join("accounting")
    }

    /// The uid that has made the control directory: root, or the user who runs `brickyard up`.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn administrator(&self) -> Result<u32> {
        Ok(std::fs::metadata(self.master()).at("stat", &self.master())?.uid())
    }

    /// The cluster's id.
    ///
    /// # Errors
    /// When the directory isn't a control directory or can't be read; the text says how to make one.
    pub fn cluster_id(&self) -> Result<String> {
        let path = self.id();
        let found = disk::read_bounded(&path, 64).map_err(|e| {
            if e.is_not_found() {
                Error::Config(format!(
                    "{} isn't a control directory (it has no file \"id\"): is the filesystem mounted? Has a master been started?",
                    self.root.display()
                ))
            } else {
                e
            }
        })?;
        let text = String::from_utf8_lossy(&found.bytes).trim().to_owned();
        if text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Ok(text);
        }
        Err(Error::Format { path, reason: "it isn't a cluster id of 32 hex digits".into() })
    }
}

/// Makes the control directory `root` with everything a master, an agent and the `q` commands expect. What is
/// there already stays, so it may be called at every start; the modes of the directories users write to are
/// set right again.
///
/// # Errors
/// When a directory or file can't be made.
pub fn init(root: &Path) -> Result<()> {
    let layout = Layout::new(root);
    let disk = Disk::default();
    match std::fs::create_dir_all(root) {
        Ok(()) => {}
        Err(e) => return Err(e).at("make directory", root),
    }
    for dir in [
        layout.master(),
        layout.master_processes(),
        layout.config(),
        layout.hosts(),
        layout.status(),
        layout.services(),
        layout.jobs(),
        layout.reports(),
        layout.rejected(),
        layout.journal(),
        layout.spool(),
        layout.machines(),
        layout.vm_reports(),
        root.join("bin"),
    ] {
        make(&disk, &dir, OURS, false)?;
    }
    for dir in [layout.vm_runs(), layout.vm_deleted()] {
        make(&disk, &dir, 0o700, false)?;
    }
    let machines = [layout.images(), layout.vms(), layout.clusters(), layout.vm_requests()];
    for dir in [layout.ids(), layout.incoming(), layout.streams()].into_iter().chain(machines) {
        make(&disk, &dir, DROP_BOX, true)?;
    }
    for dir in ARCHITECTURES.map(|arch| layout.bin(arch)) {
        make(&disk, &dir, OURS, false)?;
        create_once(&disk, &dir, "qrsh", QRSH, 0o755)?;
    }
    let mut random = [0u8; 16];
    let source = Path::new("/dev/urandom");
    std::fs::File::open(source).and_then(|mut f| f.read_exact(&mut random)).at("read", source)?;
    let id: String = random.iter().map(|b| format!("{b:02x}")).chain(["\n".to_owned()]).collect();
    for (name, content) in settings::STOCK.into_iter().chain([(failover::FILE, failover::DEFAULT)]) {
        create_once(&disk, &layout.config(), name, content, 0o644)?;
    }
    create_once(&disk, root, "id", &id, 0o644)?;
    disk.sync_dir(&layout.jobs())?;
    disk.sync_dir(root)
}

/// Creates a file unless it exists. Of several masters that start at once, all end up with the same file.
fn create_once(disk: &Disk, dir: &Path, name: &str, content: &str, mode: u32) -> Result<()> {
    let path = dir.join(name);
    if exists(&path)? {
        return Ok(());
    }
    let own = format!("{}{}", disk::UNFINISHED, disk::unique());
    disk.publish(dir, &own, content.as_bytes(), mode)?;
    let linked = std::fs::hard_link(dir.join(&own), &path);
    disk.remove(&dir.join(own))?;
    match linked {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => Err(error).at("create", &path),
        _ => disk.sync_dir(dir),
    }
}

pub(crate) fn make(disk: &Disk, dir: &Path, mode: u32, mend: bool) -> Result<()> {
    if disk.make_dir(dir, mode)? || mend {
        // The umask may have taken bits away; a directory of another owner that is right already needs no change.
        let now = std::fs::symlink_metadata(dir).at("stat", dir)?;
        if !now.is_dir() {
            return Err(Error::Format { path: dir.to_path_buf(), reason: "it isn't a directory".into() });
        }
        if now.permissions().mode() & 0o7777 != mode {
            std::fs::set_permissions(dir, Permissions::from_mode(mode)).at("set the mode of", dir)?;
        }
    }
    Ok(())
}

pub(crate) fn exists(path: &Path) -> Result<bool> {
    match std::fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e).at("stat", path),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// A new control directory, for tests of what lies in one.
    pub(crate) fn cluster() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path()).unwrap();
        let layout = Layout::new(dir.path());
        (dir, layout)
    }

    #[test]
    fn a_second_init_changes_nothing_but_wrong_modes() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join(".cluster");
        init(&root).unwrap();
        let layout = Layout::new(&root);
        let id = layout.cluster_id().unwrap();
        let mode = |p: PathBuf| std::fs::metadata(p).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(layout.incoming()), 0o1777);
        assert_eq!(mode(layout.ids()), 0o1777);
        assert_eq!(mode(layout.spool()), 0o755);
        std::fs::write(layout.config().join("queues.toml"), "# mine\n").unwrap();
        std::fs::set_permissions(layout.incoming(), Permissions::from_mode(0o700)).unwrap();
        init(&root).unwrap();
        assert_eq!(layout.cluster_id().unwrap(), id);
        assert_eq!(mode(layout.incoming()), 0o1777);
        assert_eq!(std::fs::read(layout.config().join("queues.toml")).unwrap(), b"# mine\n");
    }

    #[test]
    fn a_directory_without_an_id_is_named_with_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let error = Layout::new(dir.path()).cluster_id().unwrap_err().to_string();
        assert!(error.contains("is the filesystem mounted?"), "{error}");
    }
}
