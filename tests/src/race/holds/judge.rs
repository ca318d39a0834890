//! Decides whether an answer about a held node fits the states that the call may have seen.

use super::model::{Id, State, TOP};

/// Whether the node may have a link, or may have none.
pub fn allows_links(states: &[State], id: Id, is_linked: bool) -> bool {
    states.iter().any(|state| state.path(id).is_some() == is_linked)
}

/// Whether the kernel may give this path for a directory while it follows the last changes.
///
/// The kernel moves one entry at a time, so each component may be from another state. Any other path must name nothing.
pub fn allows_path(states: &[State], id: Id, path: &str) -> bool {
    has_had(states, id, path) || states.last().is_some_and(|state| state.find(path).is_none())
}

fn has_had(states: &[State], id: Id, path: &str) -> bool {
    let Some((parent, name)) = path.rsplit_once('/') else { return id == TOP && path.is_empty() };
    let mut entries = states.iter().filter_map(|state| state.nodes.get(id)?.entry.as_ref());
    entries.any(|entry| entry.name == name && has_had(states, entry.parent, parent))
}

#[cfg(test)]
mod tests {
    use rustix::fs::FileType;

    use super::super::model::Change;
    use super::*;

    fn mkdir(path: &str) -> Change {
        Change::Create(path.to_owned(), FileType::Directory)
    }

    /// The empty tree, and the state after each change.
    fn states(changes: &[Change]) -> Vec<State> {
        let mut states = vec![State::empty()];
        for change in changes {
            let next = states.last().and_then(|state| state.after(change));
            assert!(next.is_some(), "{change:?} is impossible");
            states.extend(next);
        }
        states
    }

    #[test]
    fn an_old_path_is_allowed_only_while_the_kernel_follows() {
        let rename = Change::Rename("/a".to_owned(), "/c".to_owned());
        let states = states(&[mkdir("/a"), mkdir("/a/b"), rename, mkdir("/a"), mkdir("/a/b")]);
        assert!(allows_path(&states[2..], 2, "/a/b"));
        assert!(allows_path(&states[5..], 2, "/c/b"));
        assert!(!allows_path(&states[5..], 2, "/a/b"));
        assert!(!allows_path(&states[2..], 2, "/c"));
    }

    #[test]
    fn the_link_count_changes_only_with_the_removal() {
        let states = states(&[mkdir("/a"), Change::Rmdir("/a".to_owned())]);
        assert!(allows_links(&states[1..], 1, true) && allows_links(&states[1..], 1, false));
        assert!(!allows_links(&states[1..2], 1, false));
        assert!(!allows_links(&states[2..], 1, true));
    }
}
