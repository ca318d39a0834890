//! The identity file of a namespace directory. It is written first, and read before any other file is touched.
//!
//! | format | since | change |
//! |---|---|---|
//! | 1 | 0.1.0 | the first format |
//! | 2 | 0.3.0 | the log and the database may contain protocol version 4 |
//! | 3 | 0.4.0 | they may contain protocol version 5 |
//! | 4 | 0.5.0 | they may contain protocol version 6 |
//!
//! 1. A directory of another cluster or of a newer format is rejected and left unchanged
//!    (`foreign_directories_are_rejected_unchanged`).
//! 2. The format rises only when the directory is about to store a later protocol version
//!    (`format_rises_with_the_first_later_version`). Until then, the previous release opens the directory.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wire::id::ClusterId;
use wire::publish::publish;
use wire::version::{FORMAT_BASE, PROTOCOL_VERSION};

use crate::error::Error;

/// The file's name.
pub const FILE: &str = "namespace.json";
/// The newest directory format that this program reads.
pub const FORMAT: u32 = format_for(PROTOCOL_VERSION);
const MAGIC: &str = "brickyard-namespace";
/// The default directory of the database.
pub const DB: &str = "db";

#[derive(Serialize, Deserialize)]
struct Identity {
    magic: String,
    format: u32,
    cluster: String,
}

/// The format of a directory that stores this protocol version.
const fn format_for(version: u16) -> u32 {
    1 + (version - FORMAT_BASE) as u32
}

/// Raises the format of a directory before it stores a later protocol version.
#[derive(Debug)]
pub struct DirFormat {
    dir: PathBuf,
    /// The highest protocol version that the identity file is known to admit.
    admitted: Mutex<u16>,
}

impl DirFormat {
    /// The format of `dir`.
    pub fn of(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), admitted: Mutex::new(FORMAT_BASE) }
    }

    /// Makes the identity file durably reject programs that do not speak `version`.
    ///
    /// # Errors
    /// The file cannot be read or replaced.
    pub fn admit(&self, version: u16) -> Result<(), Error> {
        let mut admitted = self.admitted.lock();
        if version <= *admitted {
            return Ok(());
        }
        let file = self.dir.join(FILE);
        let bytes = fs::read(&file).map_err(|source| Error::Io { path: file, source })?;
        let identity: Identity = serde_json::from_slice(&bytes).map_err(|error| Error::NotNamespace {
            dir: self.dir.clone(),
            detail: format!("{FILE}: {error}"),
        })?;
        if identity.format < format_for(version) {
            write(&self.dir, &Identity { format: format_for(version), ..identity })?;
        }
        *admitted = version;
        Ok(())
    }
}

/// Checks that `dir` is the namespace of `cluster`. An empty or missing directory is initialised as that.
///
/// # Errors
/// The directory holds something else, or cannot be read or written.
pub fn claim(dir: &Path, cluster: ClusterId) -> Result<(), Error> {
    let io = |path: &Path| {
        let path = path.to_owned();
        move |source| Error::Io { path, source }
    };
    let file = dir.join(FILE);
    match fs::read(&file) {
        Ok(bytes) => return check(dir, &bytes, cluster),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(io(&file)(error)),
    }
    if dir.join(DB).exists() {
        return Err(Error::NotNamespace {
            dir: dir.to_owned(),
            detail: format!("it has a database and no {FILE}"),
        });
    }
    fs::create_dir_all(dir).map_err(io(dir))?;
    let format = format_for(FORMAT_BASE);
    write(dir, &Identity { magic: MAGIC.to_owned(), format, cluster: cluster.to_string() })
}

fn write(dir: &Path, identity: &Identity) -> Result<(), Error> {
    let file = dir.join(FILE);
    let text =
        serde_json::to_vec_pretty(identity).map_err(|error| Error::Encode { detail: error.to_string() })?;
    publish(&file, &dir.join("namespace.json.new"), &text, 0o666)
        .map_err(|source| Error::Io { path: file, source })
}

fn check(dir: &Path, bytes: &[u8], cluster: ClusterId) -> Result<(), Error> {
    /// The fields that every format has.
    #[derive(Deserialize)]
    struct Head {
        magic: String,
        format: u32,
    }
    let foreign = |detail: String| Error::NotNamespace { dir: dir.to_owned(), detail };
    let head: Head = serde_json::from_slice(bytes).map_err(|error| foreign(format!("{FILE}: {error}")))?;
    if head.magic != MAGIC {
        return Err(foreign(format!("{FILE} has the magic {:?}", head.magic)));
    }
    if head.format > FORMAT {
        return Err(Error::NewerFormat { dir: dir.to_owned(), found: head.format, known: FORMAT });
    }
    let identity: Identity =
        serde_json::from_slice(bytes).map_err(|error| foreign(format!("{FILE}: {error}")))?;
    let found: ClusterId = identity.cluster.parse().map_err(|error| foreign(format!("{FILE}: {error}")))?;
    if found != cluster {
        return Err(Error::OtherCluster { dir: dir.to_owned(), found, expected: cluster });
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The error names what was found, and the directory is unchanged.
    #[test]
    fn foreign_directories_are_rejected_unchanged() {
        let ours = ClusterId([1; 16]);
        let cases: [(&str, &str); 4] = [
            (
                r#"{"magic":"brickyard-namespace","format":1,"cluster":"02020202020202020202020202020202"}"#,
                "cluster 0202",
            ),
            (r#"{"magic":"brickyard-namespace","format":200,"shape":"unknown"}"#, "format 200"),
            (r#"{"magic":"something","format":1}"#, "something"),
            ("not json", "namespace.json"),
        ];
        for (text, expected) in cases {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(FILE), text).unwrap();
            let error = claim(dir.path(), ours).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), text);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn format_rises_with_the_first_later_version() {
        let dir = tempfile::tempdir().unwrap();
        let stored =
            || serde_json::from_slice::<Identity>(&fs::read(dir.path().join(FILE)).unwrap()).unwrap().format;
        claim(dir.path(), ClusterId([1; 16])).unwrap();
        for (version, format) in [(3, 1), (4, 2), (3, 2)] {
            DirFormat::of(dir.path()).admit(version).unwrap();
            assert_eq!(stored(), format);
        }
        claim(dir.path(), ClusterId([1; 16])).unwrap();
    }

    /// The first claim initialises the directory, and later ones check its cluster.
    #[test]
    fn directory_is_claimed_by_one_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/er");
        claim(&path, ClusterId([1; 16])).unwrap();
        claim(&path, ClusterId([1; 16])).unwrap();
        assert!(claim(&path, ClusterId([2; 16])).is_err());
    }
}
