//! The alerts directory, which is on a local disk.
//!
//! ```text
//! alerts.toml     the rules
//! state-4.json    format 4: the alerts
//! delivery.json   format 1: what keeps messages from arriving
//! unsent/         0700: one file for each message and destination that it has not reached
//! silences.json   format 1
//! lock            locked by the dashboard
//! silences.lock   locked while a silence is added
//! ```
//!
//! 1. The alerts of formats 1 to 3 are in [`OLD_STATE`] and [`OLD_PARTS`]. Those files are removed once the alerts are saved,
//!    so an older dashboard finds nothing that it cannot read (`the_parts_of_an_old_state_are_merged_once`).

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use files::access::{self, Access};
use files::text_file::refuse;
use files::{Error, Result};
use monitor::mail::spool::Spool;
use monitor::now_s;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::delivery::Failed;
use super::engine::Engine;
use super::silences::Silence;
use crate::rules::{Rules, STOCK};

const VERSION: u32 = 4;
const STATE: &str = "state-4.json";
const OLD_STATE: &str = "state.json";
const OLD_PARTS: [&str; 2] = ["state-2.json", "state-3.json"];
const SILENCES_MAX: usize = 1000;
const FUSE_MAGIC: u32 = 0x6573_5546;

#[derive(Default, Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    content: T,
}

/// What the dashboard has written last.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct State {
    /// When that was, in seconds since 1970.
    pub written_s: u64,
    /// The alerts.
    pub engine: Engine,
}

/// What keeps messages from arriving.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The destinations that fail now, and the last messages that were dropped.
    pub failures: Vec<Failed>,
    /// Settings that cannot work, one clause each.
    pub notes: Vec<String>,
}

impl Delivery {
    /// One sentence for each failure and note.
    #[must_use]
    pub fn sentences(&self) -> Vec<String> {
        self.failures
            .iter()
            .map(Failed::describe)
            .chain(self.notes.iter().map(|note| format!("Note: {note}.")))
            .collect()
    }
}

/// See the module's documentation.
#[derive(Debug, Clone)]
pub struct Directory(PathBuf);

fn failed(act: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    move |why| Error::Io { act, path, why }
}

impl Directory {
    /// # Errors
    /// No dashboard has used the directory.
    pub fn open(path: &Path) -> Result<Directory> {
        match std::fs::metadata(path.join("lock")) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(Error::Config(format!(
                "{} is not an alerts directory: give --alerts DIR as for `brickyard dashboard`, on its host; `brickyard up` uses DATA/alerts",
                path.display()
            ))),
            other => other.map(|_| Directory(path.to_owned())).map_err(failed("open", path)),
        }
    }

    /// Makes what is missing, and locks the directory until the file is closed.
    pub(super) fn take(path: &Path) -> Result<(Directory, File)> {
        std::fs::create_dir_all(path).map_err(failed("make directory", path))?;
        let kind = rustix::fs::statfs(path).map_err(|errno| failed("stat", path)(errno.into()))?.f_type;
        if kind as u32 == FUSE_MAGIC {
            return Err(Error::Config(format!(
                "{} is on a FUSE mount: alerts need a local disk, to work while the cluster does not",
                path.display()
            )));
        }
        let (directory, lock_path) = (Directory(path.to_owned()), path.join("lock"));
        // Another user must not be able to open it and take the lock.
        let options = std::os::unix::fs::OpenOptionsExt::mode(
            File::options().write(true).create(true).truncate(false),
            0o600,
        )
        .clone();
        let lock = options.open(&lock_path).map_err(failed("create", &lock_path))?;
        lock.try_lock().map_err(|_| Error::Held {
            path: lock_path,
            holder: " (another dashboard sends these alerts)".into(),
        })?;
        if !directory.rules().exists() {
            // A webhook's URL is a secret.
            files::publish(&directory.rules(), STOCK.as_bytes(), 0o600)?;
            files::saved::mark(&directory.rules(), STOCK.as_bytes());
        }
        Ok((directory, lock))
    }

    pub(super) fn spool(&self) -> Spool {
        Spool(self.0.join("unsent"))
    }

    fn rules(&self) -> PathBuf {
        self.0.join("alerts.toml")
    }

    /// Reads the rules in order to send by them.
    ///
    /// # Errors
    /// They have a mistake. Or they name a command or a password, and another user could have written them.
    pub fn load_rules(&self) -> Result<Rules> {
        let rules = Rules::load_saved(&self.rules())?;
        if rules.commands.is_empty() && rules.mail.password_file.is_none() {
            return Ok(rules);
        }
        for path in [self.0.clone(), self.rules()] {
            let found = path.metadata().map_err(failed("stat", &path))?;
            let is_sticky = found.is_dir() && found.mode() & 0o1000 != 0;
            if ![0, rustix::process::geteuid().as_raw()].contains(&found.uid())
                || (found.mode() & 0o022 != 0 && !is_sticky)
            {
                return Err(Error::Config(format!(
                    "another user can change {}, so alerts.toml may have no commands and no password_file",
                    path.display()
                )));
            }
        }
        Ok(rules)
    }

    /// What is wrong with the rules, if this user may read them.
    #[must_use]
    pub fn mistake(&self) -> Option<Error> {
        let path = self.rules();
        File::open(&path).ok().and_then(|_| Rules::load_saved(&path).err())
    }

    fn write(&self, name: &str, version: u32, content: &impl Serialize) -> Result<()> {
        let path = self.0.join(name);
        let json = serde_json::to_vec(&Versioned { version, content })
            .map_err(|error| refuse(&path, None, &error.to_string()))?;
        access::replace(&path, &json, 0o644)
    }

    fn read<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T> {
        Ok(self.read_versioned(name)?.content)
    }

    fn read_versioned<T: DeserializeOwned + Default>(&self, name: &str) -> Result<Versioned<T>> {
        let path = self.0.join(name);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Versioned::default()),
            other => other.map_err(failed("read", &path))?,
        };
        let damaged = |error: serde_json::Error| Error::Format {
            path: path.clone(),
            reason: format!("{error}; remove the file"),
        };
        let Versioned { version, content } = serde_json::from_slice(&bytes).map_err(damaged)?;
        if version > VERSION {
            return Err(Error::Newer { path, found: version, known: VERSION });
        }
        Ok(Versioned { version, content: serde_json::from_value(content).map_err(damaged)? })
    }

    /// # Errors
    /// The file cannot be read.
    pub fn state(&self) -> Result<State> {
        let Versioned::<State> { version, content: mut state } = self.read_versioned(STATE)?;
        if version < VERSION {
            state = self.read(OLD_STATE)?;
            for name in OLD_PARTS {
                state.engine.merge(self.read(name)?);
            }
        }
        Ok(state)
    }

    pub(super) fn save(&self, state: &State) -> Result<()> {
        self.write(STATE, VERSION, state)?;
        OLD_PARTS
            .iter()
            .chain([&OLD_STATE])
            .try_for_each(|name| files::disk::Disk::default().remove(&self.0.join(name)))
    }

    /// # Errors
    /// The file cannot be read.
    pub fn delivery(&self) -> Result<Delivery> {
        self.read("delivery.json")
    }

    pub(super) fn save_delivery(&self, delivery: &Delivery) -> Result<()> {
        self.write("delivery.json", 1, delivery)
    }

    /// The silences that have not ended.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn silences(&self) -> Result<Vec<Silence>> {
        let all: Vec<Silence> = self.read("silences.json")?;
        Ok(all.into_iter().filter(|silence| now_s() < silence.until_s).collect())
    }

    /// Adds a silence in place of one with the same pattern. One that has ended only removes the other.
    ///
    /// # Errors
    /// The silence is invalid or changes nothing, or the caller may not write to the directory.
    pub fn silence(&self, new: Silence) -> Result<()> {
        new.check().map_err(Error::Refused)?;
        // Not the directory itself: every user who can list it could hold that lock.
        let path = self.0.join("silences.lock");
        let turn = Access::of(&self.0)?.for_lock().create(&path)?;
        turn.lock().map_err(failed("lock", &path))?;
        let (mut silences, ends) = (self.silences()?, new.until_s <= now_s());
        let replaced = silences.extract_if(.., |old| old.pattern == new.pattern).count();
        if ends && replaced == 0 {
            return Err(Error::Refused(format!(
                "there is no silence {:?}: see `brickyard alert list`",
                new.pattern
            )));
        }
        silences.extend((!ends).then_some(new));
        if silences.len() > SILENCES_MAX {
            return Err(Error::Refused(format!("there are {SILENCES_MAX} silences, which is the limit")));
        }
        self.write("silences.json", 1, &silences).map(|()| drop(turn))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn silence(pattern: &str) -> Silence {
        Silence { pattern: pattern.into(), until_s: u64::MAX, comment: String::new() }
    }

    fn mode_of(path: PathBuf) -> u32 {
        path.metadata().unwrap().mode() & 0o777
    }

    #[test]
    fn a_user_who_can_only_read_the_directory_cannot_block_a_silence() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o775)).unwrap();
        let (reader, directory) = (File::open(dir.path()).unwrap(), Directory(dir.path().to_owned()));
        reader.lock().unwrap();
        let (sender, outcome) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(directory.silence(silence("*"))));
        outcome.recv_timeout(Duration::from_secs(120)).unwrap().unwrap();
        assert_eq!(mode_of(dir.path().join("silences.lock")), 0o620);
    }

    #[test]
    fn rules_that_another_user_can_replace_run_no_command() {
        let dir = tempfile::tempdir().unwrap();
        let (directory, _lock) = Directory::take(dir.path()).unwrap();
        let text = b"commands = ['true']\n";
        std::fs::write(directory.rules(), text).unwrap();
        files::saved::mark(&directory.rules(), text);
        let loads = |mode| {
            std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(mode)).unwrap();
            directory.load_rules().is_ok()
        };
        assert_eq!([0o755, 0o775, 0o1775].map(loads), [true, false, true]);
    }

    #[test]
    fn the_parts_of_an_old_state_are_merged_once() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory(dir.path().to_owned());
        let engine_with = |kind: &str| {
            let alert =
                json!({ "kind": kind, "subject": "", "severity": "warning", "message": "m", "since_s": 1 });
            let mut engine = Engine::default();
            engine.active.insert(kind.into(), serde_json::from_value(alert.clone()).unwrap());
            engine.ended.push(serde_json::from_value(json!({ "alert": alert, "ended_s": 5 })).unwrap());
            engine
        };
        let write_parts = || {
            directory.write(OLD_PARTS[0], 2, &engine_with("vm_failed")).unwrap();
            directory.write(OLD_PARTS[1], 3, &engine_with("brick_slow")).unwrap();
        };
        directory.write(OLD_STATE, 1, &State { written_s: 1, engine: engine_with("brick_down") }).unwrap();
        write_parts();
        let merged = directory.state().unwrap();
        assert_eq!(Vec::from_iter(merged.engine.active.keys()), ["brick_down", "brick_slow", "vm_failed"]);
        directory.save(&merged).unwrap();
        assert_eq!(files::disk::names(dir.path()).unwrap(), [STATE]);
        // A crash before their removal leaves the parts.
        write_parts();
        assert_eq!(directory.state().unwrap().engine, merged.engine);
    }

    #[test]
    fn a_restricted_file_stays_restricted() {
        let dir = tempfile::tempdir().unwrap();
        let (directory, path) = (Directory(dir.path().to_owned()), dir.path().join("silences.json"));
        directory.silence(silence("*")).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        directory.silence(silence("metric")).unwrap();
        assert_eq!((directory.silences().unwrap().len(), mode_of(path)), (2, 0o640));
    }
}
