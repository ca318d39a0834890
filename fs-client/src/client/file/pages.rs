//! Hashes of the pages that the kernel has of a file which it may have mapped for writing.
//!
//! The kernel writes back a whole page when one byte of it was stored. If another client has changed that page since
//! the kernel read it, the write-back would undo that change. The hashes detect this.
//!
//! 1. They are used only after another client may have had a grant, because this client's own partial writes outdate
//!    them too (`only_a_gap_between_grants_makes_pages_stale`).

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;
use wire::id::DataVersion;
use wire::meta::WriteMode;

use super::handle::File;
use crate::saved::{Attachments, HandoverError, Span};

/// The bytes of one hash. The kernel's pages have this size or a multiple of it.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// Hashes are allocated for so many neighbouring pages at once.
const GROUP: u64 = 64;
/// The most groups for one file: 16 GiB of pages in 16 MiB. Further pages count as changed.
const MAX_GROUPS: usize = 1 << 16;

type Groups = HashMap<u64, Box<[u32; GROUP as usize]>>;

#[derive(Debug)]
pub(crate) struct PageHashes {
    /// The handles that can be mapped for writing.
    handles: usize,
    /// No other client has written between the drop of the kernel's pages and this version. `None` if one may have.
    sole_until: Option<DataVersion>,
    /// The version of this client's last grant.
    last_grant: DataVersion,
    /// 0 stands for a page that the kernel has not had.
    groups: Groups,
}

/// The hash of a page that begins with these bytes. Zeros follow them.
fn hash(bytes: &[u8]) -> u32 {
    let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    (XxHash3_64::oneshot(&bytes[..len]) as u32).max(1)
}

impl PageHashes {
    fn new(sole_until: Option<DataVersion>, groups: Groups) -> Self {
        Self { handles: 0, sole_until, last_grant: DataVersion(0), groups }
    }

    /// Whether another client may have written since the kernel dropped its pages. The caller has the write lease.
    pub(crate) fn may_be_stale(&self) -> bool {
        self.sole_until.is_none()
    }

    /// Follows this client's grants. Other replies cannot tell whose grant has raised the version, because they may
    /// overtake the reply with the grant.
    pub(super) fn granted(&mut self, version: DataVersion, mode: WriteMode) {
        self.last_grant = version;
        let is_next = |last: &DataVersion| matches!(version.0.checked_sub(last.0), Some(0 | 1));
        self.sole_until =
            self.sole_until.filter(is_next).and((mode == WriteMode::Exclusive).then_some(version));
    }

    /// The kernel has no page that is older than this version, which no other client was writing.
    pub(crate) fn are_current(&mut self, version: DataVersion) {
        // Another client may have had a grant between that version and a later one of this client.
        if self.last_grant <= version {
            self.sole_until = Some(version);
        }
    }

    /// Records the whole pages among `len` bytes from `offset`. Zeros follow `data`.
    fn record(&mut self, offset: u64, len: u64, data: &[u8]) {
        for page in offset.div_ceil(PAGE_BYTES)..offset.saturating_add(len) / PAGE_BYTES {
            if self.groups.len() < MAX_GROUPS || self.groups.contains_key(&(page / GROUP)) {
                let rest = data.get((page * PAGE_BYTES - offset) as usize..).unwrap_or_default();
                let group = self.groups.entry(page / GROUP).or_insert_with(|| Box::new([0; GROUP as usize]));
                group[(page % GROUP) as usize] = hash(&rest[..rest.len().min(PAGE_BYTES as usize)]);
            }
        }
    }

    /// Whether the page at `offset` had this content when the kernel last read or wrote it.
    pub(crate) fn had(&self, offset: u64, content: &[u8]) -> bool {
        let page = offset / PAGE_BYTES;
        self.groups.get(&(page / GROUP)).is_some_and(|group| group[(page % GROUP) as usize] == hash(content))
    }
}

impl File {
    /// The kernel can map this handle for writing, and is about to drop its pages of the file.
    pub(crate) fn hash_pages(&self) {
        let sole_until = {
            let stored = &self.inode.state().stored;
            (!stored.others_write).then_some(stored.versions.data)
        };
        self.inode.pages.lock().get_or_insert_with(|| PageHashes::new(sole_until, HashMap::new())).handles +=
            1;
        self.is_mappable.store(true, Ordering::Relaxed);
    }

    /// The kernel's pages have this data, and zeros after it up to `len` bytes.
    pub(crate) fn note_pages(&self, offset: u64, len: u64, data: &[u8]) {
        if let Some(pages) = &mut *self.inode.pages.lock() {
            pages.record(offset, len, data);
        }
    }

    pub(super) fn stop_hashing_pages(&self) {
        if self.is_mappable.swap(false, Ordering::Relaxed) {
            self.inode.pages.lock().take_if(|pages| {
                pages.handles -= 1;
                pages.handles == 0
            });
        }
    }
}

/// Page hashes on their way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedHashes {
    sole_until: Option<DataVersion>,
    /// For each group its number and then its hashes, in little-endian order.
    groups: Span,
}

impl PageHashes {
    pub(super) fn save(&self, attachments: &mut Attachments) -> SavedHashes {
        let PageHashes { sole_until, groups, handles: _, last_grant: _ } = self;
        let mut bytes = Vec::new();
        for (number, hashes) in groups {
            bytes.extend_from_slice(&number.to_le_bytes());
            bytes.extend_from_slice(hashes.map(u32::to_le_bytes).as_flattened());
        }
        SavedHashes { sole_until: *sole_until, groups: attachments.add(&bytes) }
    }

    /// Each restored handle counts itself with [`File::hash_pages`].
    pub(super) fn restore(
        saved: &SavedHashes,
        attachments: &Attachments,
    ) -> Result<PageHashes, HandoverError> {
        let group = |bytes: &[u8]| {
            let (number, hashes) = bytes.split_first_chunk()?;
            let hashes: [[u8; 4]; GROUP as usize] = hashes.as_chunks::<4>().0.try_into().ok()?;
            Some((u64::from_le_bytes(*number), Box::new(hashes.map(u32::from_le_bytes))))
        };
        let groups =
            attachments.get(saved.groups)?.chunks(8 + 4 * GROUP as usize).map(group).collect::<Option<_>>();
        let groups = groups.ok_or_else(|| HandoverError::invalid("page hashes are missing"))?;
        Ok(PageHashes::new(saved.sole_until, groups))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_between_grants_makes_pages_stale() {
        use WriteMode::{Exclusive, Shared};
        for (grants, is_stale) in [
            ([(4, Exclusive), (5, Exclusive)], false),
            ([(5, Exclusive), (6, Exclusive)], false),
            ([(6, Exclusive), (7, Exclusive)], true),
            ([(5, Shared), (6, Exclusive)], true),
            ([(5, Exclusive), (3, Exclusive)], true),
        ] {
            let mut pages = PageHashes::new(Some(DataVersion(4)), HashMap::new());
            grants.iter().for_each(|(version, mode)| pages.granted(DataVersion(*version), *mode));
            assert_eq!(pages.may_be_stale(), is_stale, "{grants:?}");
        }
    }

    #[test]
    fn only_whole_pages_are_recorded_and_zeros_pad_them() {
        let mut pages = PageHashes::new(None, HashMap::new());
        pages.record(100, 4 * PAGE_BYTES, &[7; 2 * PAGE_BYTES as usize]);
        assert!(!pages.had(0, &[]) && !pages.had(4 * PAGE_BYTES, &[]));
        assert!(pages.had(PAGE_BYTES, &[7; PAGE_BYTES as usize]) && !pages.had(PAGE_BYTES, &[7; 100]));
        assert!(pages.had(2 * PAGE_BYTES, &[&[7; 100][..], &[0; 50]].concat()));
        assert!(pages.had(3 * PAGE_BYTES, &[]));
    }

    #[test]
    fn pages_are_current_again_unless_a_later_grant_may_have_missed_a_write() {
        let mut pages = PageHashes::new(None, HashMap::new());
        pages.are_current(DataVersion(4));
        pages.granted(DataVersion(5), WriteMode::Exclusive);
        assert!(!pages.may_be_stale());
        pages.granted(DataVersion(8), WriteMode::Exclusive);
        pages.are_current(DataVersion(6));
        assert!(pages.may_be_stale());
    }
}
