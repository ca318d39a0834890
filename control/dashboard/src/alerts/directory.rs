//! The alerts directory, which is on a local disk.
//!
//! ```text
//! alerts.toml     the rules
//! state.json      format 1: the alerts of the kinds that release 0.2.0 knows
//! state-2.json    format 2: the alerts of the kinds that release 0.3.0 has added, once there has been one
//! state-3.json    format 3: the same for the later kinds
//! delivery.json   format 1: what keeps messages from arriving
//! unsent/         0700: one file for each message and destination that it has not reached
//! silences.json   format 1
//! lock            locked by the dashboard
//! silences.lock   locked while a silence is added
//! ```
//!
//! 1. A dashboard of release 0.2.0 can use the directory, and loses nothing in it (`new_kinds_stay_out_of_the_old_state`).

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
use crate::finding::Kind;
use crate::rules::{Rules, STOCK};

const VERSION: u32 = 3;
/// The kinds of alert that need each format after the first.
const LATER_FORMATS: [(u32, &[Kind]); 2] = [(2, &KINDS_OF_FORMAT_2), (3, &KINDS_OF_FORMAT_3)];
const KINDS_OF_FORMAT_2: [Kind; 10] = [
    Kind::ClockSkew,
    Kind::FilesystemFull,
    Kind::VmFailed,
    Kind::SnapshotLate,
    Kind::MirrorLag,
    Kind::MergesStalled,
    Kind::PoolAtRisk,
    Kind::PoolSpaceLow,
    Kind::JobsStalled,
    Kind::RebuildFailed,
];
const KINDS_OF_FORMAT_3: [Kind; 5] =
    [Kind::BrickSlow, Kind::ScrubLate, Kind::RepairSpaceLow, Kind::NamespaceSpaceLow, Kind::BackgroundPaused];
const SILENCES_MAX: usize = 1000;
const FUSE_MAGIC: u32 = 0x6573_5546;

#[derive(Serialize, Deserialize)]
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
        let path = self.0.join(name);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(T::default()),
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
        serde_json::from_value(content).map_err(damaged)
    }

    /// # Errors
    /// The file cannot be read.
    pub fn state(&self) -> Result<State> {
        let mut state: State = self.read("state.json")?;
        for (format, _) in LATER_FORMATS {
            state.engine.merge(self.read(&format!("state-{format}.json"))?);
        }
        Ok(state)
    }

    pub(super) fn save(&self, mut state: State) -> Result<()> {
        let later = LATER_FORMATS.map(|(format, kinds)| (format, state.engine.split_off(kinds)));
        self.write("state.json", 1, &state)?;
        for (format, alerts) in later {
            let name = format!("state-{format}.json");
            if alerts != Engine::default() || self.0.join(&name).exists() {
                self.write(&name, format, &alerts)?;
            }
        }
        Ok(())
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
    fn new_kinds_stay_out_of_the_old_state() {
        let later_kinds: usize = LATER_FORMATS.iter().map(|(_, kinds)| kinds.len()).sum();
        assert_eq!(<Kind as strum::VariantNames>::VARIANTS.len() - later_kinds, 16, "0.2.0 has 16 kinds");
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory(dir.path().to_owned());
        let alert = |kind| json!({ "kind": kind, "subject": "", "severity": "warning", "message": "m", "since_s": 1 });
        let mut engine = Engine::default();
        for (kind, ended_s) in [
            ("vm_failed", 9),
            ("brick_down", 8),
            ("filesystem_full", 7),
            ("clock_skew", 6),
            ("brick_slow", 5),
        ] {
            engine.active.insert(kind.into(), serde_json::from_value(alert(kind)).unwrap());
            engine
                .ended
                .push(serde_json::from_value(json!({ "alert": alert(kind), "ended_s": ended_s })).unwrap());
        }
        directory.save(State { written_s: 1, engine: engine.clone() }).unwrap();
        let old = std::fs::read_to_string(dir.path().join("state.json")).unwrap();
        assert!(old.starts_with(r#"{"version":1,"#), "{old}");
        assert_eq!([r#""kind":"#, r#""kind":"brick_down""#].map(|text| old.matches(text).count()), [2, 2]);
        assert_eq!(directory.state().unwrap().engine, engine);
        directory.save(State::default()).unwrap();
        assert_eq!(directory.state().unwrap().engine, Engine::default());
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
