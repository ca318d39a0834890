//! The rule by which a daemon knows who has handed it something.
//!
//! A drop box is a directory of mode 1777. The owner of a file in it proves nothing: another user may have written the
//! file, linked it or moved it there. The proof is always a *directory* in the drop box that only its owner can write.
//! A directory cannot be linked, moving it to another parent needs write permission on it, and the sticky bit keeps
//! other users from renaming it within the drop box.
//!
//! | what a user hands in | its proof |
//! |---|---|
//! | a VM, a cluster, an image | the directory itself, opened as a [`UserDir`](crate::user_dir::UserDir) |
//! | a command, a VM request | an empty directory, named after the hash of the file's name and content |
//! | a submission | a signature by the [key](crate::user_key) in such a directory. |
//!
//! 1. A file of another user is not that user's request (`a_borrowed_file_is_refused`).
//! 2. A proof holds for one name and one content, until the daemon removes it (`a_proof_holds_for_one_request`).
//! 3. Another link to a request does not harm it (`a_proof_holds_for_one_request`).
//! 4. The clean-up spares the proof of a request that waits (`the_proof_of_a_waiting_request_is_not_litter`).

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::disk::{self, Disk, Found, UNFINISHED};
use crate::{At, Error, Result, refuse, shown};

/// No ordinary directory is both private and sticky, so one that a user has made for another purpose is no proof.
pub(crate) const PROOF_MODE: u32 = 0o1700;
/// How many names [`send`] tries.
const NAMES_MAX: usize = 10;

/// Whether only the owner can write. With an ACL the group's bits are its mask, so they cover all named users.
pub fn only_owner_writes(mode: u32) -> bool {
    mode & 0o022 == 0
}

/// Whether an entry of a drop box can only have been made by `uid`, and for this purpose.
pub(crate) fn is_proof_of(entry: &Metadata, uid: u32) -> bool {
    entry.is_dir() && entry.uid() == uid && entry.mode() & 0o1077 == PROOF_MODE & 0o1077
}

/// Whether a file has one link and no access for others.
pub fn is_private(file: &Found) -> bool {
    file.mode & 0o077 == 0 && file.links == 1
}

/// How the name of a request's proof begins. It hides the request's name, which another user could take first.
fn proof_stem(name: &OsStr) -> String {
    format!("{UNFINISHED}proof.{:.32}", blake3::hash(name.as_bytes()).to_hex().as_str())
}

/// The proof of the request at `path` with this content.
pub fn proof_path(path: &Path, bytes: &[u8]) -> PathBuf {
    let name = path.file_name().unwrap_or_default();
    let hash = blake3::Hasher::new().update(name.as_bytes()).update(b"/").update(bytes).finalize();
    path.with_file_name(format!("{}.{hash}", proof_stem(name)))
}

/// Publishes a request with its proof. False if another user's entry has the name. `sync` is as for
/// [`Disk::publish_with`], and both names are durable after the next [`Disk::sync_dir`].
pub fn publish(
    disk: &Disk,
    path: &Path,
    bytes: &[u8],
    sync: impl Fn(&File) -> io::Result<()>,
) -> Result<bool> {
    let proof = proof_path(path, bytes);
    if !disk.make_dir(&proof, PROOF_MODE)? {
        return Ok(false);
    }
    let temporary = path.with_file_name(format!("{UNFINISHED}{}", disk::unique()));
    let published = disk.publish_via(&temporary, path, bytes, 0o600, sync);
    if matches!(published, Err(Error::Io { .. })) {
        let _the_first_error_counts = disk.remove_tree(&proof);
    }
    match published {
        Err(Error::Io { act: "rename", why, .. })
            if matches!(why.kind(), ErrorKind::PermissionDenied | ErrorKind::IsADirectory) =>
        {
            Ok(false)
        }
        other => other.map(|()| true),
    }
}

/// Makes the proof of a request that was stored without one, in the name of its owner. For the master's migration.
pub fn vouch_for(disk: &Disk, path: &Path, file: &Found) -> Result<()> {
    let proof = proof_path(path, &file.bytes);
    disk.make_dir(&proof, PROOF_MODE)?;
    std::os::unix::fs::lchown(&proof, Some(file.uid), None).at("give away", &proof)
}

/// Publishes a request under a unique name that starts with `prefix`, and returns the name.
pub fn send(dir: &Path, prefix: &str, bytes: &[u8], sync: fn(&File) -> io::Result<()>) -> Result<String> {
    for _ in 0..NAMES_MAX {
        let name = format!("{prefix}{}", disk::unique());
        if publish(&Disk::default(), &dir.join(&name), bytes, sync)? {
            return Ok(name);
        }
    }
    refuse(format!("other users keep taking the request's name in {}: try again", dir.display()))
}

/// Removes the caller's own request, which no daemon has taken.
pub fn withdraw(path: &Path, bytes: &[u8]) -> Result<()> {
    let disk = Disk::default();
    disk.remove(path).and_then(|()| disk.remove_tree(&proof_path(path, bytes)))
}

/// A request whose sender is known.
#[derive(Debug)]
pub struct Request {
    /// Its owner is the sender.
    pub file: Found,
    /// The daemon removes it once the request's effect is durable, and before the file.
    pub proof: PathBuf,
}

impl Request {
    /// Reads a request of at most `max` bytes.
    ///
    /// # Errors
    /// [`Error::Format`] if nothing proves that the file's owner has sent it, and as for [`disk::read_bounded`].
    pub fn read(path: &Path, max: u64) -> Result<Request> {
        let file = disk::read_bounded(path, max)?;
        let proof = proof_path(path, &file.bytes);
        let is_proof = |dir: Metadata| is_proof_of(&dir, file.uid);
        if disk::optional(proof.symlink_metadata().at("stat", &proof))?.is_some_and(is_proof) {
            return Ok(Request { file, proof });
        }
        let reason = format!("nothing proves that uid {} has sent it: it is forged or repeated", file.uid);
        Err(Error::Format { path: shown(path), reason })
    }
}

/// Those of all the names in a drop box for requests that no request needs.
pub fn litter<'a>(names: &[&'a OsStr]) -> BTreeSet<&'a OsStr> {
    let is_request = |name: &&OsStr| name.to_str().is_some_and(|name| !name.starts_with(UNFINISHED));
    let stems: BTreeSet<String> = names.iter().copied().filter(is_request).map(proof_stem).collect();
    let is_needed = |name: &&OsStr| {
        name.to_str().and_then(|name| name.rsplit_once('.')).is_some_and(|(stem, _)| stems.contains(stem))
    };
    names.iter().copied().filter(|name| !is_request(name) && !is_needed(name)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;
    use crate::layout::{self, DROP_BOX};

    const ANN: u32 = 60_001;
    const BOB: u32 = 60_002;

    /// A control directory with one drop box.
    fn cluster() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        layout::create(dir.path(), &[]).unwrap();
        let drop_box = dir.path().join("box");
        layout::make(&Disk::default(), &drop_box, DROP_BOX, true).unwrap();
        (dir, drop_box)
    }

    fn as_user<T: Send>(uid: u32, work: impl FnOnce() -> T + Send) -> T {
        let work = || {
            rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(uid)).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(work).join().unwrap())
    }

    fn publish_as(uid: u32, path: &Path, bytes: &[u8]) -> bool {
        as_user(uid, || publish(&Disk::default(), path, bytes, |_| Ok(())).unwrap())
    }

    /// `None` if the request is refused.
    fn sender(path: &Path) -> Option<u32> {
        match Request::read(path, 100) {
            Err(Error::Format { .. }) => None,
            other => Some(other.unwrap().file.uid),
        }
    }

    fn give(path: &Path, uid: u32, mode: u32) {
        chown(path, Some(uid), None).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn a_borrowed_file_is_refused() {
        let (dir, drop_box) = cluster();
        let (path, real) = (drop_box.join("job.1"), dir.path().join("real"));
        let proof = proof_path(&path, b"x");
        fs::write(&path, "x").unwrap();
        give(&path, ANN, 0o600);
        assert_eq!(sender(&path), None);
        fs::create_dir(&proof).unwrap();
        for (uid, mode) in [(BOB, PROOF_MODE), (ANN, 0o1770), (ANN, 0o1777), (ANN, 0o700)] {
            give(&proof, uid, mode);
            assert_eq!(sender(&path), None, "{uid} {mode:o}");
        }
        give(&proof, ANN, PROOF_MODE);
        assert_eq!(sender(&path), Some(ANN));
        fs::rename(&proof, &real).unwrap();
        symlink(&real, &proof).unwrap();
        assert_eq!(sender(&path), None);
        fs::remove_file(&proof).and_then(|()| fs::write(&proof, "")).unwrap();
        give(&proof, ANN, PROOF_MODE);
        assert_eq!(sender(&path), None);
    }

    #[test]
    fn a_proof_holds_for_one_request() {
        let (_dir, drop_box) = cluster();
        let [path, link] = ["cmd.1", "cmd.2"].map(|name| drop_box.join(name));
        assert!(publish_as(ANN, &path, b"x"));
        fs::hard_link(&path, &link).unwrap();
        assert_eq!([&path, &link].map(|path| sender(path)), [Some(ANN), None]);
        fs::write(&path, "y").unwrap();
        assert_eq!(sender(&path), None);
        fs::write(&path, "x").unwrap();
        fs::remove_dir(Request::read(&path, 100).unwrap().proof).unwrap();
        assert_eq!(sender(&path), None);
    }

    #[test]
    fn a_taken_name_is_reported_and_leaves_nothing() {
        let (_dir, drop_box) = cluster();
        let [file, dir] = ["job.1", "job.2"].map(|name| drop_box.join(name));
        fs::write(&file, "").and_then(|()| fs::create_dir(&dir)).unwrap();
        assert!(!publish_as(ANN, &file, b"x") && !publish_as(0, &dir, b"x"));
        assert_eq!(fs::read_dir(&drop_box).unwrap().count(), 2);
    }

    #[test]
    fn the_proof_of_a_waiting_request_is_not_litter() {
        let [needed, orphan] = ["job.1", "job.2"].map(|name| proof_path(Path::new(name), b"x"));
        let junk = [orphan.as_os_str(), OsStr::new(".tmp.1"), OsStr::from_bytes(b"\xff")];
        let names = [&junk[..], &[OsStr::new("job.1"), needed.as_os_str()]].concat();
        assert_eq!(litter(&names), BTreeSet::from(junk));
    }

    /// The commands and the master of different releases must agree on it.
    #[test]
    fn the_name_of_a_proof_is_fixed() {
        let [name, whole] = ["job.1", "job.1/x"].map(|text| blake3::hash(text.as_bytes()).to_string());
        let expected = format!("box/.tmp.proof.{}.{whole}", &name[..32]);
        assert_eq!(proof_path(Path::new("box/job.1"), b"x"), Path::new(&expected));
    }
}
