//! The files of a service, format 1.
//!
//! ```text
//! services/NAME.toml                  the definition
//! services/NAME/accepted.toml         the last valid definition, used while NAME.toml has a mistake
//! services/NAME/members               "HOST ADDRESS" for each instance that is up
//! services/NAME/stopped               exists between `service stop` and `service start`
//! services/NAME/move,FROM,TO          a move in progress
//! services/NAME/failed,HOST           the service has failed on this host; the content says why
//! services/NAME/locks/I               0600: the guarded lock of instance I
//! services/NAME/locks/I.host          a symbolic link whose target is the last host that ran it
//! services/NAME/instances/I,HOST,ADDRESS,STATE,REVISION    the presence entry of a supervisor with an instance
//! services/NAME/standby/HOST          the presence entry of one without
//! ```
//!
//! Failover depends on names and locks only, so it works while all bricks are full.

use std::collections::BTreeSet;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::names::plain_name;
use files::{At, Error, Result, text_file};
use serde::Serialize;

use crate::paths::ServicePaths;
use crate::spec::Spec;

const SUFFIX: &str = ".toml";
const ACCEPTED: &str = "accepted.toml";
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

/// A name in `instances/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub number: u32,
    pub host: String,
    /// The host's own address.
    pub address: String,
    pub state: State,
    /// See [`Spec::revision`].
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

/// A service's definition as it is in force.
#[derive(Debug)]
pub(crate) struct Definition {
    /// The definition and its text. `None` if the file has never been valid.
    pub valid: Option<(Spec, String)>,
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
        let load =
            |path: PathBuf| text_file::read(&path).and_then(|text| Ok((Spec::parse(&text, &path)?, text)));
        let mistake = match load(self.file()) {
            Err(mistake @ Error::Config(_)) => Some(mistake),
            other => return Ok(Definition { valid: Some(other?), mistake: None }),
        };
        match disk::optional(load(self.dir().join(ACCEPTED))) {
            Err(Error::Config(_)) => Ok(Definition { valid: None, mistake }),
            other => Ok(Definition { valid: other?, mistake }),
        }
    }

    /// Keeps a valid definition's text for the time when the file has a mistake. It is as private as the file.
    pub fn accept(&self, text: &str) -> Result<()> {
        let mode = self.file().metadata().at("stat", &self.file())?.mode();
        self.update(ACCEPTED, text, if mode & 0o004 == 0 { 0o600 } else { 0o644 })
    }

    /// Replaces a file in the service's directory, unless it has this text already.
    pub fn update(&self, name: &str, text: &str, mode: u32) -> Result<()> {
        if self.read(name)?.is_some_and(|old| old == text) {
            return Ok(());
        }
        Disk::default().publish(&self.dir(), name, text.as_bytes(), mode)
    }

    /// The text of a file in the service's directory. `None` if it is missing.
    pub fn read(&self, name: &str) -> Result<Option<String>> {
        let path = self.dir().join(name);
        let bytes = disk::optional(std::fs::read(&path).at("read", &path))?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    pub fn reason_of_failure(&self, host: &str) -> Result<Option<String>> {
        self.read(&format!("{FAILED},{host}"))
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
    use super::*;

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
        files.accept("command = 'x'").unwrap();
        let definition = files.definition().unwrap();
        assert_eq!(definition.valid.unwrap().1, "command = 'x'");
        assert!(definition.mistake.unwrap().to_string().contains("web.toml, line 1: unknown field `comand`"));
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
