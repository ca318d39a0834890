//! Requests that read ahead in a directory (`docs/internals/caching.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{DirCookie, Ino};
use crate::meta::{Attr, DirEntry, Name, ReadLeaseGrant, Timestamp};

/// Most files in one [`FsRequest::GetInline`](crate::meta::FsRequest::GetInline).
pub const MAX_INLINE_BATCH: usize = 64;
/// The most directories that one request lists or delegates.
pub const MAX_DIRECTORY_BATCH: usize = 256;

/// Where a page of a listing begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageStart {
    /// After the entry with this cookie. Cookie 0 is the start of the directory.
    After(DirCookie),
    /// At the start if the whole directory fits the page, and otherwise at this entry. The page is empty if there is no
    /// such entry.
    Near(Name),
}

/// Asks for a page of a listing, and for read leases on the directory and its entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The directory.
    pub dir: Ino,
    /// The first entry.
    pub start: PageStart,
    /// The most entries. A page has at most [`MAX_DIR_ENTRIES`](crate::meta::MAX_DIR_ENTRIES).
    pub max: u32,
    /// Whether the client wants the attributes of the entries.
    pub with_attrs: bool,
}

/// A page of a listing. An entry has attributes only if the reply grants a read lease on them, so a listing never waits
/// for the writer of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The directory. Pages with the same `ctime` show the same state of it.
    pub dir: Attr,
    /// Its parent.
    pub parent: Ino,
    /// The entries follow this cookie.
    pub after: DirCookie,
    /// The entries, in order.
    pub entries: Vec<DirEntry>,
    /// No entry follows.
    pub end: bool,
}

/// The first page of a directory in a batch. The payload of the reply has only the generation of the leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedPage {
    /// The page.
    pub page: Page,
    /// The leases on the directory and on the entries that have attributes.
    pub grant: Option<ReadLeaseGrant>,
}

/// The inline data of a file. A client may use it while it knows that the file has this `ctime`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineData {
    /// The file.
    pub ino: Ino,
    /// Its `ctime`.
    pub ctime: Timestamp,
    /// The start of the file. Zeros follow up to its size.
    pub bytes: Bytes,
}
