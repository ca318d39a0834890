//! What the kernel is told so that it drops its pages of a file that other machines may have written to.
//!
//! Before each read it asks for the attributes, and drops the pages if size or time of modification are others than it knew. That misses two cases.
//! In both it is told another time than the file has, in an answer that no program gets to see: `stat` asks for itself.
//!
//! 1. What was written elsewhere and closed is read here, whatever was done to the attributes since, and where (`attributes_hide_no_write`).

use wire::meta::{Attr, FileKind};

use super::kernel::Notifier;
use crate::client::KernelPages;

/// Drops the kernel's pages of a file whose content has changed.
pub(super) async fn drop_stale(kernel: Notifier, pages: &KernelPages, attr: &Attr) {
    pages.until_unlocked().await;
    let node = attr.ino.0;
    // The task fails only when the runtime stops.
    if tokio::task::spawn_blocking(move || kernel.forget_pages(node)).await.is_ok() {
        pages.dropped(attr);
    }
}

/// The answer to a change of attributes. The kernel takes any time in it for its own doing, and keeps its pages: so the next answer has to differ.
pub(super) fn after_setattr(attr: Attr) -> Attr {
    if attr.kind == FileKind::File { Attr { mtime: attr.mtime.before(), ..attr } } else { attr }
}

/// The answer before a read, where the time of modification may have been put back. Nobody can put back that of the last change.
pub(super) fn by_last_change(attr: Attr) -> Attr {
    Attr { mtime: attr.ctime, ..attr }
}
