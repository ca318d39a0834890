//! A user's secret key, by which one file proves its sender.
//!
//! The key is the target of the link `key` in a directory that proves its owner by the rule of
//! [`drop_box`](crate::drop_box). A user makes it once, so a signed request needs no directory of its own. A signature
//! does not expire. It therefore suits only a request that can take effect once, as a submission with its number does.
//!
//! 1. A key counts only in a private, sticky directory of its user (`a_key_in_any_other_directory_is_refused`).
//! 2. Another user who takes the directory's name only makes the user choose another (`a_taken_name_is_stepped_over`).

use std::io::{ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::disk::{self, Disk};
use crate::drop_box::{PROOF_MODE, is_proof_of};
use crate::names::plain_name;
use crate::{At, Error, Result, refuse, shown};

const LINK: &str = "key";
/// How many new names [`UserKey::own`] tries.
const NAMES_MAX: usize = 10;

/// One key of one user.
#[derive(Clone)]
pub struct UserKey {
    /// The name of its directory: the uid, and maybe a dot and a suffix.
    pub name: String,
    secret: blake3::Hash,
}

impl std::fmt::Debug for UserKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "UserKey({})", self.name)
    }
}

fn is_name_of(name: &str, uid: u32) -> bool {
    plain_name(name) && name.split('.').next() == Some(&uid.to_string())
}

impl UserKey {
    /// The user whose key a directory of this name would have.
    pub fn uid_in(name: &str) -> Option<u32> {
        name.split('.').next()?.parse().ok().filter(|uid| is_name_of(name, *uid))
    }

    /// The caller's key in the drop box `dir`. It is made if there is none.
    pub fn own(dir: &Path) -> Result<UserKey> {
        let uid = rustix::process::geteuid().as_raw();
        if let Some(key) = UserKey::read_or_make(dir, &uid.to_string(), uid)? {
            return Ok(key);
        }
        let earlier = disk::names(dir)?.into_iter().filter(|name| is_name_of(name, uid));
        for name in earlier.chain((0..NAMES_MAX).map(|_| format!("{uid}.{}", disk::unique()))) {
            if let Some(key) = UserKey::read_or_make(dir, &name, uid)? {
                return Ok(key);
            }
        }
        refuse(format!("other users keep taking the name of your key in {}: try again", dir.display()))
    }

    /// `None` if the name belongs to something else.
    fn read_or_make(dir: &Path, name: &str, uid: u32) -> Result<Option<UserKey>> {
        let read = match UserKey::read(dir, name, uid) {
            Err(error) if error.is_not_found() => {
                make(dir, &dir.join(name), uid)?;
                UserKey::read(dir, name, uid)
            }
            other => other,
        };
        match read {
            Err(Error::Format { .. }) => Ok(None),
            Err(error) if error.is_denied() => Ok(None),
            other => disk::optional(other),
        }
    }

    /// Reads the key of `uid` that a request names.
    ///
    /// # Errors
    /// [`Error::Format`] if the entry is not a key of that user, and [`Error::Io`] if it is missing.
    pub fn read(dir: &Path, name: &str, uid: u32) -> Result<UserKey> {
        let path = dir.join(name);
        let wrong = || Error::Format { path: shown(&path), reason: format!("it is not a key of uid {uid}") };
        // Only that user can replace the directory after this check.
        if !is_name_of(name, uid) || !is_proof_of(&path.symlink_metadata().at("stat", &path)?, uid) {
            return Err(wrong());
        }
        let target = match std::fs::read_link(path.join(LINK)) {
            Err(error) if error.kind() == ErrorKind::InvalidInput => return Err(wrong()),
            other => other.at("read the key in", &path)?,
        };
        let secret = blake3::Hash::from_hex(target.as_os_str().as_bytes()).map_err(|_| wrong())?;
        Ok(UserKey { name: name.to_owned(), secret })
    }

    /// The signature of some bytes. Two signatures compare in constant time.
    pub fn sign(&self, bytes: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(self.secret.as_bytes(), bytes)
    }
}

/// Makes the directory `path` and its key, durably. Of several commands that do so at once, all end up with the same key.
fn make(dir: &Path, path: &Path, uid: u32) -> Result<()> {
    let disk = Disk::default();
    disk.make_dir(path, PROOF_MODE)?;
    let entry = disk::optional(path.symlink_metadata().at("stat", path))?;
    if !entry.is_some_and(|entry| entry.is_dir() && entry.uid() == uid) {
        return Ok(());
    }
    let mut secret = [0; blake3::KEY_LEN];
    let source = Path::new("/dev/urandom");
    std::fs::File::open(source).and_then(|mut file| file.read_exact(&mut secret)).at("read", source)?;
    match disk.symlink(blake3::Hash::from(secret).to_hex().as_bytes(), &path.join(LINK)) {
        Err(Error::Io { why, .. }) if why.kind() == ErrorKind::AlreadyExists => {}
        other => other?,
    }
    disk.sync_dir(path).and_then(|()| disk.sync_dir(dir))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    const ANN: u32 = 60_001;

    #[test]
    fn a_key_in_any_other_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (name, path) = (ANN.to_string(), dir.path().join(ANN.to_string()));
        fs::create_dir(&path).and_then(|()| symlink("ab".repeat(32), path.join(LINK))).unwrap();
        for (uid, mode, counts) in [
            (0, 0o1700, false),
            (ANN, 0o700, false),
            (ANN, 0o1750, false),
            (ANN, 0o1777, false),
            (ANN, 0o1700, true),
        ] {
            chown(&path, Some(uid), None).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            assert_eq!(UserKey::read(dir.path(), &name, ANN).is_ok(), counts, "{uid} {mode:o}");
        }
        symlink(&path, dir.path().join(format!("{ANN}.link"))).unwrap();
        for other in [format!("{ANN}.link"), format!("{ANN}.link/.")] {
            assert!(matches!(UserKey::read(dir.path(), &other, ANN), Err(Error::Format { .. })), "{other}");
        }
    }

    #[test]
    fn a_taken_name_is_stepped_over() {
        let (dir, me) = (tempfile::tempdir().unwrap(), rustix::process::geteuid().as_raw());
        fs::create_dir(dir.path().join(me.to_string())).unwrap();
        let [first, again] = [(); 2].map(|()| UserKey::own(dir.path()).unwrap());
        assert!(first.name.starts_with(&format!("{me}.")) && first.sign(b"x") == again.sign(b"x"));
        assert_eq!(UserKey::read(dir.path(), &first.name, me).unwrap().sign(b"x"), first.sign(b"x"));
        let other = tempfile::tempdir().unwrap();
        assert_ne!(UserKey::own(other.path()).unwrap().sign(b"x"), first.sign(b"x"));
    }
}
