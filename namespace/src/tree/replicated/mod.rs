//! The replicated state of the tree, and the metadata operations that change it.

pub mod acl;
mod ascent;
pub mod classes;
mod counterparts;
pub mod dirs;
pub mod files;
pub mod flags;
pub mod hidden;
pub mod history;
pub mod inline_data;
pub mod inode_numbers;
pub mod journal;
pub mod layers;
pub mod lost_found;
pub mod misplaced;
pub mod mkfs;
pub mod queries;
pub mod recheck;
pub mod rename;
pub mod retired;
pub mod subtree;
pub mod trash;
pub mod usage;
pub mod usage_recount;
pub mod view;
pub mod volumes;
pub mod xattrs;
