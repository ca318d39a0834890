//! The messages of a POSIX filesystem's operations.

mod arguments;
mod reply;
mod request;

pub use arguments::{Access, AttrChanges, LateChanges, NewInode, RenameMode, WriteReport, XattrMode};
pub use reply::{DirEntry, FsReply, Numbers, StatFs};
pub use request::FsRequest;
