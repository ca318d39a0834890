//! Cached directory entries, and how this client's own metadata operations change them.

use std::collections::HashMap;

use wire::id::Ino;
use wire::meta::{FsRequest, Name, RenameMode};

use super::random_lookups::LookupCount;

/// The cached entries of a directory.
#[derive(Debug, Default)]
pub(super) struct Names {
    pub(super) known: HashMap<Name, Ino>,
    /// There are no others.
    pub(super) whole: bool,
    /// [`State::replies`](super::State::replies) when a reply last added an entry.
    pub(super) kept: u64,
    pub(super) lookups: LookupCount,
}

impl Names {
    pub(super) fn of_empty() -> Self {
        Self { whole: true, ..Self::default() }
    }

    /// A name that is not known any more may stand for something.
    fn doubt(&mut self, name: &Name) {
        self.known.remove(name);
        self.whole = false;
    }
}

/// Applies a successful change to the cached entries of its directories.
pub(super) fn follow(names: &mut HashMap<Ino, Names>, request: &FsRequest, made: Option<Ino>) {
    use FsRequest as F;
    let mut put = |dir: &Ino, name: &Name, ino: Option<Ino>| {
        let Some(names) = names.get_mut(dir) else { return };
        match ino {
            Some(ino) => _ = names.known.insert(name.clone(), ino),
            None => names.doubt(name),
        }
    };
    match request {
        F::Create { parent, name, .. }
        | F::Mkdir { parent, name, .. }
        | F::Mknod { parent, name, .. }
        | F::Symlink { parent, name, .. }
        | F::Link { parent, name, .. } => put(parent, name, made),
        F::Unlink { parent, name, .. } | F::Rmdir { parent, name, .. } => {
            if let Some(names) = names.get_mut(parent) {
                names.known.remove(name);
            }
        }
        F::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode: RenameMode::Replace | RenameMode::NoReplace,
            ..
        } => {
            let replaced = names.get(new_parent).and_then(|names| match names.known.get(new_name) {
                None if !names.whole => None,
                replaced => Some(replaced.copied()),
            });
            let moved = names.get_mut(parent).and_then(|names| names.known.remove(name));
            if let Some(names) = names.get_mut(new_parent) {
                match moved {
                    Some(ino) => _ = names.known.insert(new_name.clone(), ino),
                    None => names.doubt(new_name),
                }
            }
            // Two names of one file stay as they are.
            let is_gone =
                replaced.is_some_and(|replaced| replaced.is_none() || (moved.is_some() && replaced != moved));
            if let Some(names) = names.get_mut(parent).filter(|_| !is_gone) {
                names.doubt(name);
            }
        }
        F::Rename { parent, name, new_parent, new_name, .. } => {
            put(parent, name, None);
            put(new_parent, new_name, None);
        }
        _ => {}
    }
}
