//! Makes the kernel drop the pages that differ from a file's content (`docs/internals/fuse.md`, "Page cache").
//!
//! Before each read the kernel fetches the attributes, and drops the pages if the size or the mtime has changed. This
//! file covers the cases that its check misses. In two of them the mount reports a substitute mtime, in a reply that no
//! program sees (`attributes_hide_no_write`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{Attr, FileKind};

use super::handles::Handles;
use super::kernel::{Notifier, Reply};
use crate::client::{Client, File, KernelPages};

/// The pause between two checks of the open files.
const REFRESH_PERIOD: Duration = Duration::from_secs(1);

/// Drops the kernel's pages of a file whose content has changed.
pub(super) async fn drop_stale(kernel: Notifier, pages: &KernelPages, attr: &Attr) {
    pages.until_unlocked().await;
    let node = attr.ino.0;
    // The task fails only when the runtime stops.
    if tokio::task::spawn_blocking(move || kernel.forget_pages(node)).await.is_ok() {
        pages.dropped(attr);
    }
}

/// Keeps the pages of open files current, and never returns.
///
/// The kernel fetches no attributes for a mapping, `sendfile`, `splice` or `copy_file_range`.
pub(super) async fn refresh(client: Client, kernel: Notifier, files: Arc<Handles<File>>) {
    loop {
        tokio::time::sleep(REFRESH_PERIOD).await;
        let readable: HashSet<Ino> =
            files.all().iter().filter(|file| file.options().read).map(|file| file.ino()).collect();
        for ino in readable {
            let Some(pages) = client.kernel_pages(ino) else { continue };
            match client.attr_unless_writing(ino).await {
                Ok(Some(attr)) if pages.are_behind_and_unread(&attr) => {
                    drop_stale(kernel.clone(), &pages, &attr).await;
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, %ino, "could not check an open file for changes"),
            }
        }
    }
}

/// Answers a write with an error, and then drops the pages into which the kernel has copied its data.
pub(super) fn fail_write(client: &Client, file: Arc<File>, range: (u64, u64), reply: Reply, number: Errno) {
    let kernel = reply.notifier();
    file.kernel_pages().write_failed();
    reply.error(number);
    client.runtime().spawn(async move {
        file.kernel_pages().until_unlocked().await;
        tokio::task::spawn_blocking(move || {
            kernel.forget_range(file.ino().0, range.0, range.1);
            file.kernel_pages().dropped_failed_write();
        });
    });
}

/// The reply to `setattr`. The kernel attributes any mtime in it to its own change and keeps its pages, so the next
/// reply must differ.
pub(super) fn after_setattr(attr: Attr) -> Attr {
    if attr.kind == FileKind::File { Attr { mtime: attr.mtime.before(), ..attr } } else { attr }
}

/// The reply before a read, if the mtime may have been reset. It reports the ctime, which no program can reset.
pub(super) fn by_last_change(attr: Attr) -> Attr {
    Attr { mtime: attr.ctime, ..attr }
}
