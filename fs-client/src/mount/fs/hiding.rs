//! Lets programs make a stored entry `.snapshots` below a volume's root. It then hides the snapshot directory.
//!
//! A caller that is about to create that name must not find the snapshot directory (`tests`:
//! `stored_entry_hides_the_snapshots`). The kernel would fail the creating call with `EEXIST`. A program that copies
//! trees looks first, and would take the snapshot directory for its copy.

use std::path::Path;

use wire::id::Ino;
use wire::meta::Attr;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::status::FsError;

use crate::client::{Client, SnapshotDir};
use crate::error::Error;
use crate::mount::process;
use crate::mount::syscall::{self, Purpose};

/// The snapshot directory of a directory that has no stored `.snapshots`.
pub(super) async fn look_up(client: &Client, thread: u32, live: Ino) -> Result<Attr, Error> {
    let attr = client.look_up_snapshot_dir(SnapshotDir::new(live)).await?;
    let creates = client.runtime().spawn_blocking(move || is_about_to_create(thread));
    if creates.await.is_ok_and(|creates| creates) { Err(FsError::NotFound.into()) } else { Ok(attr) }
}

fn is_about_to_create(thread: u32) -> bool {
    match syscall::named_path(thread) {
        Some((Purpose::Create, path)) => {
            path.file_name().is_some_and(|last| last.as_encoded_bytes() == SNAPSHOTS_NAME)
        }
        Some((Purpose::Look, path)) => ends_at_the_name(&path) && looks_before_creating(thread, &path),
        None => false,
    }
}

/// A final `/` or `/.` means the directory that is there.
fn ends_at_the_name(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().rsplit(|byte| *byte == b'/').next() == Some(SNAPSHOTS_NAME)
}

/// Whether a thread's program looks at this path because it may create it, and not on its way into a snapshot.
fn looks_before_creating(thread: u32, path: &Path) -> bool {
    match process::read(thread, "comm").as_deref().map(str::trim_end) {
        Some("cp" | "mv") => true,
        // It looks at the ancestors of a repository by their absolute paths.
        Some("git") => path.is_relative(),
        // It looks at each ancestor of an argument such as `--compare-dest`.
        Some("rsync") => process::read(thread, "cmdline").is_some_and(|words| !words.contains(".snapshots/")),
        _ => false,
    }
}
