//! The files of a service, format 1.
//!
//! ```text
//! services/NAME.toml                  the definition
//! services/NAME/accepted.toml         the last valid definition, used while NAME.toml has a mistake
//! services/NAME/outline.toml          what all users may know of a definition that has an environment
//! services/NAME/members               "HOST ADDRESS" for each instance that is up
//! services/NAME/stopped               exists between `service stop` and `service start`
//! services/NAME/move,FROM,TO          a move in progress
//! services/NAME/failed,HOST           the service has failed on this host; the content says why
//! services/NAME/locks/I               0600: the guarded lock of instance I
//! services/NAME/locks/I.host          a symbolic link whose target is the last host that ran it
//! services/NAME/instances/I,HOST,ADDRESS,STATE,REVISION    the presence entry of a supervisor with an instance
//! services/NAME/revisions/I           in a directory of mode 0700: a symbolic link to the revision that instance I runs
//! services/NAME/standby/HOST          the presence entry of one without
//! ```
//!
//! Failover depends on names and locks only, so it works while all bricks are full.
//!
//! The definition may hold secrets. `accepted.toml` and `failed,HOST` have no reader that it lacks. One that has an
//! environment is closed to other users (`an_environment_is_closed_wherever_it_is`).

use std::collections::BTreeSet;
use std::fmt;
use std::fs::Permissions;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use files::access::Access;
use files::disk::{self, Disk};
use files::layout::Layout;
use files::names::plain_name;
use files::{At, Error, Result, saved, text_file};
use serde::Serialize;

use crate::paths::ServicePaths;
use crate::spec::Spec;

const SUFFIX: &str = ".toml";
const ACCEPTED: &str = "accepted.toml";
const OUTLINE: &str = "outline.toml";
const FAILED: &str = "failed";
pub(crate) const MEMBERS: &str = "members";
pub(crate) const STOPPED: &str = "stopped";

/// Refuses a name that cannot be a service's.
pub(crate) fn check_name(name: &str) -> Result<()> {
    if plain_name(name) && !name.contains('.') {
        return Ok(());
    }
    Err(Error::Config(format!(
        "service name {name:?} may only have up to 64 letters, digits, \"_\" and \"-\""
    )))
}

/// The names of all service files, including those that [`check_name`] refuses. Hidden files are left out.
pub(crate) fn names(layout: &Layout) -> Result<Vec<String>> {
    let files = disk::names(&layout.services())?;
    let names =
        files.iter().filter(|file| !file.starts_with('.')).filter_map(|file| file.strip_suffix(SUFFIX));
    Ok(names.map(str::to_owned).collect())
}

/// The floating addresses of all services, including the stopped ones. It waits for no writer of a file.
///
/// # Errors
/// The control directory cannot be read.
pub fn floating_addresses(layout: &Layout) -> Result<BTreeSet<Ipv4Addr>> {
    let mut addresses = BTreeSet::new();
    for name in disk::optional(names(layout))?.unwrap_or_default() {
        let files = Files { layout: layout.clone(), name };
        for path in [files.file(), files.dir().join(ACCEPTED)] {
            match text_file::read(&path).and_then(|text| Spec::parse(&text, &path)) {
                Ok(spec) => addresses.extend(spec.address.map(|address| address.ip)),
                Err(error) if error.is_outage() => return Err(error),
                // `service list` shows the mistake.
                Err(error) => tracing::debug!(%error, "a service's address is unknown"),
            }
        }
    }
    Ok(addresses)
}

/// What an instance is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Its command is being started or restarted, or has not passed its health check yet.
    Starting,
    /// It is a member.
    Up,
    /// Its command has been sent SIGTERM.
    Stopping,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Starting => "starting",
            State::Up => "up",
            State::Stopping => "stopping",
        })
    }
}

/// Stands for the revision in an entry's name, by which any user could test guesses of a password.
pub(crate) const HIDDEN_REVISION: u32 = 0;

/// Takes the access of other users from a file, if it exists.
pub(crate) fn close(path: &Path) -> Result<()> {
    if disk::optional(Access::of(path))?.is_some_and(|access| !access.is_closed_to_others()) {
        std::fs::set_permissions(path, Permissions::from_mode(0o600)).at("set the mode of", path)?;
    }
    Ok(())
}

/// A name in `instances/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub number: u32,
    pub host: String,
    /// The host's own address.
    pub address: String,
    pub state: State,
    /// [`HIDDEN_REVISION`], or [`Spec::revision`] below cluster version 6.
    pub revision: u32,
}

impl Entry {
    pub fn parse(name: &str) -> Option<Entry> {
        let [number, host, address, state, revision] = name.split(',').collect::<Vec<_>>()[..] else {
            return None;
        };
        let state =
            [State::Starting, State::Up, State::Stopping].into_iter().find(|s| s.to_string() == state)?;
        let (number, revision) = (number.parse().ok()?, revision.parse().ok()?);
        Some(Entry { number, host: host.to_owned(), address: address.to_owned(), state, revision })
    }
}

/// A request to move an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Move {
    pub from: String,
    pub to: String,
}

/// What the names in a service's directory say.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    pub stopped: bool,
    pub moving: Option<Move>,
    /// The hosts on which the service has failed.
    pub failed: BTreeSet<String>,
}

/// A valid definition.
#[derive(Debug)]
pub(crate) struct Valid {
    pub spec: Spec,
    pub text: String,
    /// The access to the file that the text is from.
    access: Access,
}

/// A service's definition as it is in force.
#[derive(Debug)]
pub(crate) struct Definition {
    /// `None` if the file has never been valid.
    pub valid: Option<Valid>,
    /// What is wrong with the file now.
    pub mistake: Option<Error>,
}

/// The paths of one service.
#[derive(Debug, Clone)]
pub(crate) struct Files {
    pub layout: Layout,
    pub name: String,
}

impl Files {
    pub fn new(layout: &Layout, name: &str) -> Result<Files> {
        check_name(name).map(|()| Files { layout: layout.clone(), name: name.to_owned() })
    }

    pub fn file_name(&self) -> String {
        format!("{}{SUFFIX}", self.name)
    }
    pub fn file(&self) -> PathBuf {
        self.layout.services().join(self.file_name())
    }
    pub fn dir(&self) -> PathBuf {
        self.layout.services().join(&self.name)
    }
    pub fn locks(&self) -> PathBuf {
        self.dir().join("locks")
    }
    pub fn instances(&self) -> PathBuf {
        self.dir().join("instances")
    }
    pub fn standby(&self) -> PathBuf {
        self.dir().join("standby")
    }
    fn revisions(&self) -> PathBuf {
        self.dir().join("revisions")
    }
    pub fn entry(&self, Entry { number, host, address, state, revision }: &Entry) -> PathBuf {
        self.instances().join(format!("{number},{host},{address},{state},{revision}"))
    }
    pub fn move_order(&self, Move { from, to }: &Move) -> PathBuf {
        self.dir().join(format!("move,{from},{to}"))
    }
    pub fn failure(&self, host: &str) -> PathBuf {
        self.dir().join(format!("{FAILED},{host}"))
    }

    pub fn make_directories(&self) -> Result<()> {
        let dirs = [self.dir(), self.locks(), self.instances(), self.standby()];
        dirs.iter().try_for_each(|dir| Disk::default().make_dir(dir, 0o755).map(drop))
    }

    /// Reads the definition. A missing file is an error.
    pub fn definition(&self) -> Result<Definition> {
        let load = |path: PathBuf, read: fn(&Path) -> Result<(Access, String)>| -> Result<Valid> {
            let (access, text) = read(&path)?;
            Ok(Valid { spec: Spec::parse(&text, &path)?, text, access })
        };
        let mistake = match load(self.file(), saved::read_with_access) {
            Err(mistake @ Error::Config(_)) => Some(mistake),
            other => return Ok(Definition { valid: Some(other?), mistake: None }),
        };
        match disk::optional(load(self.dir().join(ACCEPTED), Access::with_text)) {
            Err(Error::Config(_)) => Ok(Definition { valid: None, mistake }),
            other => Ok(Definition { valid: other?, mistake }),
        }
    }

    /// Writes the service file. It keeps its access, unless that would show every user the text of a restricted `source`.
    pub fn install(&self, text: &str, source: &Access) -> Result<()> {
        let old = disk::optional(Access::of(&self.file()))?;
        if let Some(old) = old.filter(|old| source.is_public() || old.is_closed_to_others()) {
            old.publish(&self.file(), text.as_bytes())?;
        } else {
            let (disk, mode) = (Disk::default(), if source.is_public() { 0o644 } else { 0o600 });
            disk.publish(&self.layout.services(), &self.file_name(), text.as_bytes(), mode)?;
            disk.sync_dir(&self.layout.services())?;
        }
        saved::mark(&self.file(), text.as_bytes());
        Ok(())
    }

    /// Closes the files that may have a definition's environment to other users, and publishes its outline in their place.
    pub fn conceal(&self, spec: &Spec) -> Result<()> {
        if spec.environment.is_empty() {
            return Disk::default().remove(&self.dir().join(OUTLINE));
        }
        let failures = self.orders()?.failed.into_iter().map(|host| self.failure(&host));
        for path in [self.file(), self.dir().join(ACCEPTED)].into_iter().chain(failures) {
            close(&path)?;
        }
        self.make_directories()?;
        self.update(OUTLINE, &spec.outline(), 0o644)
    }

    /// The outline of a definition that has an environment.
    pub fn outline(&self) -> Result<Option<Spec>> {
        self.read(OUTLINE)?.map(|text| Spec::parse(&text, &self.dir().join(OUTLINE))).transpose()
    }

    /// Records which revision an instance runs. The caller holds its lock.
    pub fn record_revision(&self, number: u32, revision: u32) -> Result<()> {
        let disk = Disk::default();
        let path = self.revisions().join(number.to_string());
        disk.make_dir(&self.revisions(), 0o700)?;
        disk.remove(&path)?;
        std::os::unix::fs::symlink(revision.to_string(), &path).at("create", &path)
    }

    /// Whether an instance runs a definition. True for a user who may not find out.
    pub fn is_current(&self, entry: &Entry, spec: &Spec) -> Result<bool> {
        if entry.revision != HIDDEN_REVISION {
            return Ok(entry.revision == spec.revision());
        }
        let path = self.revisions().join(entry.number.to_string());
        match disk::optional(std::fs::read_link(&path).at("read", &path)) {
            Err(error) if error.is_denied() => Ok(true),
            recorded => Ok(recorded? == Some(spec.revision().to_string().into())),
        }
    }

    /// The access for a file that repeats a part of the definition in force. While the service file has a mistake, a reader
    /// must be admitted both by it and by the last valid one.
    fn access_for_copies(&self, valid: &Valid) -> Result<Access> {
        let (then, now) = (valid.access.for_copy(), Access::of(&self.file())?.for_copy());
        let is_exposed = !valid.spec.environment.is_empty() && !then.is_closed_to_others();
        Ok(if !is_exposed && (now == then || now.is_public()) { then } else { Access::private() })
    }

    /// Keeps a valid definition's text for the time when the file has a mistake.
    pub fn accept(&self, valid: &Valid) -> Result<()> {
        self.access_for_copies(valid)?.update(&self.dir().join(ACCEPTED), &valid.text)
    }

    /// Records why the service has failed on a host. The reason quotes the command's output.
    pub fn record_failure(&self, host: &str, reason: &str) -> Result<()> {
        // The name must appear even if the definition cannot be read, or the filesystem is full.
        let valid = self.definition().ok().and_then(|definition| definition.valid);
        let access = valid.and_then(|valid| self.access_for_copies(&valid).ok());
        let path = self.failure(host);
        let mut file = access.unwrap_or_else(Access::private).create(&path)?;
        file.write_all(format!("{reason}\n").as_bytes()).at("write", &path)
    }

    /// Replaces a file in the service's directory, unless it has this text already.
    pub fn update(&self, name: &str, text: &str, mode: u32) -> Result<()> {
        match self.read(name) {
            Ok(Some(old)) if old == text => Ok(()),
            Err(error) if !error.is_unreadable() => Err(error),
            _ => Disk::default().publish(&self.dir(), name, text.as_bytes(), mode),
        }
    }

    /// The text of a file in the service's directory. `None` if it is missing.
    pub fn read(&self, name: &str) -> Result<Option<String>> {
        let path = self.dir().join(name);
        let bytes = disk::optional(std::fs::read(&path).at("read", &path))?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    pub fn reason_of_failure(&self, host: &str) -> Result<Option<String>> {
        match self.read(&format!("{FAILED},{host}")) {
            Err(error) if error.is_denied() => Ok(Some("only root can read the reason".into())),
            other => other,
        }
    }

    pub fn orders(&self) -> Result<Orders> {
        let mut orders = Orders::default();
        for name in disk::optional(disk::names(&self.dir()))?.unwrap_or_default() {
            match name.split(',').collect::<Vec<_>>()[..] {
                [STOPPED] => orders.stopped = true,
                ["move", from, to] => orders.moving = Some(Move { from: from.to_owned(), to: to.to_owned() }),
                [FAILED, host] => _ = orders.failed.insert(host.to_owned()),
                _ => {}
            }
        }
        Ok(orders)
    }

    /// The entries in `instances/`, including those of supervisors that have just died.
    pub fn entries(&self) -> Result<Vec<Entry>> {
        Ok(disk::names(&self.instances())?.iter().filter_map(|name| Entry::parse(name)).collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn accept(files: &Files) {
        files.accept(&files.definition().unwrap().valid.unwrap()).unwrap();
    }

    fn mode_of(path: &Path) -> u32 {
        path.metadata().unwrap().mode() & 0o777
    }

    /// A new control directory.
    fn cluster() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[crate::paths::create]).unwrap();
        let layout = Layout::new(dir.path());
        (dir, layout)
    }

    #[test]
    fn the_last_valid_definition_stays_in_force_while_the_file_has_a_mistake() {
        let (_dir, layout) = cluster();
        let files = Files::new(&layout, "web").unwrap();
        files.make_directories().unwrap();
        std::fs::write(files.file(), "comand = 'x'").unwrap();
        assert!(files.definition().unwrap().valid.is_none());
        std::fs::write(files.file(), "command = 'x'").unwrap();
        accept(&files);
        std::fs::write(files.file(), "comand = 'x'").unwrap();
        let definition = files.definition().unwrap();
        assert_eq!(definition.valid.unwrap().text, "command = 'x'");
        assert!(definition.mistake.unwrap().to_string().contains("web.toml, line 1: unknown field `comand`"));
    }

    #[test]
    fn a_definition_that_is_being_saved_does_not_apply() {
        let (_dir, layout) = cluster();
        let (files, whole) = (Files::new(&layout, "web").unwrap(), "command = 'x'\nuser = 'nobody'\n");
        files.install(whole, &Access::private()).unwrap();
        assert_eq!(files.definition().unwrap().valid.unwrap().text, whole);
        let mut saving = std::fs::File::create(files.file()).unwrap();
        saving.write_all(b"command = 'x'\n").unwrap();
        assert_eq!(files.definition().unwrap().valid.unwrap().text, whole);
    }

    #[test]
    fn an_installed_file_keeps_its_mode_and_a_private_source_stays_private() {
        let (dir, layout) = cluster();
        let (files, source) = (Files::new(&layout, "web").unwrap(), dir.path().join("source"));
        for (old, of_source, expected) in [
            (None, 0o600, 0o600),
            (None, 0o640, 0o600),
            (Some(0o600), 0o644, 0o600),
            (Some(0o640), 0o600, 0o640),
            (Some(0o664), 0o644, 0o664),
            (Some(0o644), 0o600, 0o600),
        ] {
            Disk::default().remove(&files.file()).unwrap();
            old.into_iter().for_each(|mode| files::publish(&files.file(), b"old", mode).unwrap());
            files::publish(&source, b"new", of_source).unwrap();
            files.install("new", &Access::of(&source).unwrap()).unwrap();
            assert_eq!(mode_of(&files.file()), expected, "{old:?} from {of_source:o}");
            assert_eq!(std::fs::read(files.file()).unwrap(), b"new");
        }
    }

    #[test]
    fn the_accepted_copy_and_a_failure_have_no_reader_that_the_definition_lacks() {
        let (_dir, layout) = cluster();
        let files = Files::new(&layout, "web").unwrap();
        files.make_directories().unwrap();
        for (text, mode, expected) in [
            ("command = 'x'", 0o644, 0o644),
            ("command = 'x'", 0o640, 0o640),
            ("a public mistake", 0o644, 0o640),
            ("command = 'x'", 0o644, 0o644),
            ("a private mistake", 0o600, 0o600),
        ] {
            files::publish(&files.file(), text.as_bytes(), mode).unwrap();
            accept(&files);
            Disk::default().remove(&files.failure("a")).unwrap();
            files.record_failure("a", "wrong password: x").unwrap();
            let copies = [files.dir().join(ACCEPTED), files.failure("a")];
            assert_eq!(copies.map(|path| mode_of(&path)), [expected; 2], "{text}, {mode:o}");
        }
    }

    #[test]
    fn an_environment_is_closed_wherever_it_is() {
        let (_dir, layout) = cluster();
        let files = Files::new(&layout, "db").unwrap();
        files.make_directories().unwrap();
        let text =
            "command = 'secret'\nhosts = ['a', 'b']\naddress = '10.0.0.9/24'\n[environment]\nA = 'secret'";
        let paths = [files.file(), files.dir().join(ACCEPTED), files.failure("a")];
        for (mode, expected) in [(0o644, 0o600), (0o664, 0o600), (0o640, 0o640)] {
            paths.iter().for_each(|path| files::publish(path, text.as_bytes(), mode).unwrap());
            let valid = files.definition().unwrap().valid.unwrap();
            files.conceal(&valid.spec).unwrap();
            assert_eq!(paths.each_ref().map(|path| mode_of(path)), [expected; 3]);
            files.accept(&valid).unwrap();
            assert_eq!(mode_of(&paths[1]), expected);
            let outline = files.outline().unwrap().unwrap();
            assert_eq!((outline.hosts, outline.address), (valid.spec.hosts, valid.spec.address));
        }
        assert!(!files.read(OUTLINE).unwrap().unwrap().contains("secret"));
        files.conceal(&Spec::parse("command = 'x'", &paths[0]).unwrap()).unwrap();
        assert!(files.outline().unwrap().is_none());
    }

    #[test]
    fn a_revision_is_recorded_in_private() {
        let (_dir, layout) = cluster();
        let files = Files::new(&layout, "db").unwrap();
        files.make_directories().unwrap();
        let specs = ["a", "b"].map(|value| {
            Spec::parse(&format!("command = 'x'\nenvironment.A = '{value}'"), &files.file()).unwrap()
        });
        let entry = Entry::parse("0,a,10.0.0.1,up,0").unwrap();
        for (spec, expected) in specs.iter().zip([[true, false], [false, true]]) {
            files.record_revision(0, spec.revision()).unwrap();
            assert_eq!(specs.each_ref().map(|spec| files.is_current(&entry, spec).unwrap()), expected);
        }
        assert_eq!(mode_of(&files.revisions()), 0o700);
    }

    #[test]
    fn a_floating_address_counts_while_its_file_has_a_mistake() {
        let (_dir, layout) = cluster();
        let files = Files::new(&layout, "web").unwrap();
        files.make_directories().unwrap();
        for text in ["command = 'x'\naddress = '10.0.0.9/24'", "a mistake"] {
            files::publish(&files.file(), text.as_bytes(), 0o644).unwrap();
            assert_eq!(floating_addresses(&layout).unwrap(), [Ipv4Addr::new(10, 0, 0, 9)].into());
            accept(&files);
        }
    }

    #[test]
    fn the_names_of_format_1_are_read() {
        let (_dir, layout) = cluster();
        let files = Files::new(&layout, "web").unwrap();
        files.make_directories().unwrap();
        for name in ["stopped", "move,a.x,b", "failed,c", "instances/2,a.x,10.0.0.1,up,77"] {
            std::fs::write(files.dir().join(name), "").unwrap();
        }
        let (orders, entries) = (files.orders().unwrap(), files.entries().unwrap());
        assert!(orders.stopped && orders.failed.contains("c") && files.failure("c").exists());
        assert!(files.move_order(&orders.moving.unwrap()).exists() && files.entry(&entries[0]).exists());
        assert_eq!((entries[0].number, entries[0].state), (2, State::Up));
    }
}
