//! The files of the control directory, `.cluster` on the mount: how they are published, read and watched. It also has
//! the small parts that all crates of `control` share.
//!
//! | module | job |
//! |---|---|
//! | [`layout`] | the root of the control directory, and its creation |
//! | [`disk`], [`staging`] | publishing a file or a directory by one rename |
//! | [`access`] | keeping owner, group, mode and ACL when a file is replaced or copied |
//! | [`message`] | a small message as a symbolic link |
//! | [`sealed`] | the envelope with kind, version and checksum |
//! | [`text_file`], [`typography`] | files that people edit, and their common typing mistakes |
//! | [`saved`] | reading such a file only when it is completely saved |
//! | [`units`] | parsing and printing sizes and durations |
//! | [`drop_box`], [`user_key`] | knowing who has handed something to a daemon |
//! | [`tree`] | removing a tree that a user has made |
//! | [`user_dir`] | reading a directory that a user controls |
//! | [`watch`] | waiting for a change in a directory |
//! | [`request`] | waiting for the effect of a request |
//! | [`version`] | the cluster version, which gates new formats |
//! | [`rollback`] | noticing a rollback of the namespace, and the files that it has left without data |
//! | [`advice`] | the commands that add a missing part of a cluster |
//! | [`mounts`] | the kernel's mount table |
//! | [`host_list`] | expanding and compressing lists such as `n[01-64]` |
//! | [`names`], [`pattern`], [`users`], [`clock`] | valid names, wildcards, the user database, time |
//!
//! This crate knows the filesystem only through POSIX calls and the watch file, so its tests run in a temporary directory.
//!
//! 1. A published file is complete before its name appears (`publishing_replaces_in_one_step_and_leaves_nothing_else`).
//! 2. A reader of another user's file follows no symbolic link, blocks on no FIFO and reads a bounded number of bytes
//!    (`hostile_files_are_refused`).
//! 3. A reader rejects a sealed file that is damaged or has a newer version (`damaged_bytes_are_refused`,
//!    `a_newer_version_is_refused_by_number`).
//! 4. The owner of a file does not prove who has sent it (`a_borrowed_file_is_refused`).

pub mod access;
pub mod advice;
pub mod clock;
pub mod disk;
pub mod drop_box;
mod error;
pub mod host_list;
pub mod layout;
pub mod message;
pub mod mounts;
pub mod names;
pub mod pattern;
pub mod progress;
pub mod request;
pub mod rollback;
pub mod saved;
pub mod sealed;
pub mod shell;
pub mod staging;
mod stop;
pub mod text_file;
pub mod tree;
pub mod typography;
pub mod units;
pub mod user_dir;
pub mod user_key;
pub mod users;
pub mod version;
pub mod watch;
pub mod words;

pub use disk::publish;
pub use error::{At, Error, Result, WarnOnce, refuse, shown};
pub use stop::{Interrupts, Stop};
