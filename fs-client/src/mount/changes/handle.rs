//! An open `.brickyard.watch`: its journal position and its unread events.
//!
//! 1. Each event is delivered once and in order, even with concurrent reads, polls and fetches
//!    (`what_two_asked_for_is_given_once`).
//! 2. A read returns whole lines. If the first line does not fit, it returns a part, and the next read continues there
//!    (`a_read_gets_whole_lines`).
//! 3. The bytes of an undelivered reply go to the next reader (`what_nobody_heard_is_given_again`).
//! 4. A poller that found no events is woken when one arrives (`who_polled_is_woken`).

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use wire::id::{Ino, JournalIndex};
use wire::meta::Changes;

use super::text;
use crate::client::LongPoll;
use crate::saved::{Attachments, HandoverError, Span};

/// The duration of the shortest poll of the namespace.
const WAIT: Duration = Duration::from_secs(2);

/// An open watch file.
#[derive(Debug)]
pub(in crate::mount) struct WatchHandle {
    pub(in crate::mount) dir: Ino,
    state: Mutex<State>,
    /// Notified when the file is closed.
    pub(in crate::mount) closed: Notify,
    pub(in crate::mount) polls: Mutex<LongPoll>,
}

#[derive(Debug)]
struct State {
    after: JournalIndex,
    /// The unread lines. The first may be partly read.
    text: Vec<u8>,
    /// Nothing follows after the text.
    ended: bool,
    /// The kernel's poll handle, once a poller has waited.
    polled: Option<u64>,
    /// Whether a task is fetching events for the poller.
    has_lookout: bool,
}

impl State {
    fn is_ready(&self) -> bool {
        !self.text.is_empty() || self.ended
    }
}

/// The result of a poll.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::mount) enum Polled {
    /// There is something to read, or nothing will follow.
    Ready {
        /// Nothing will follow.
        ended: bool,
    },
    /// Not yet.
    Nothing {
        /// The caller must fetch events until [`WatchHandle::lookout`] returns a poll handle.
        look_out: bool,
    },
}

impl WatchHandle {
    pub(in crate::mount) fn new(dir: Ino, after: JournalIndex) -> Self {
        let state = State { after, text: Vec::new(), ended: false, polled: None, has_lookout: false };
        Self { dir, state: Mutex::new(state), closed: Notify::new(), polls: Mutex::new(LongPoll::new(WAIT)) }
    }

    /// The journal position.
    pub(in crate::mount) fn after(&self) -> JournalIndex {
        self.state.lock().after
    }

    /// Moves the position, so that the next read begins after this journal entry.
    pub(in crate::mount) fn begin_after(&self, after: JournalIndex) {
        let mut state = self.state.lock();
        state.after = after;
        state.text.clear();
        state.ended = false;
    }

    /// Adds the events that were fetched from position `asked`. It ignores them if the position has moved since.
    pub(in crate::mount) fn absorb(&self, asked: JournalIndex, told: &Changes) {
        let mut state = self.state.lock();
        if state.after != asked || state.ended {
            return;
        }
        state.after = told.until;
        state.ended = told.gone;
        state.text.extend_from_slice(text::lines(told).as_bytes());
    }

    /// Passes up to `room` unread bytes to `give`, or no bytes at the end. `give` returns whether its reply was
    /// delivered. Returns whether the handle was ready.
    pub(in crate::mount) fn give(&self, room: usize, give: impl FnOnce(&[u8]) -> bool) -> bool {
        let mut state = self.state.lock();
        if !state.is_ready() {
            return false;
        }
        let room = room.min(state.text.len());
        let whole = state.text[..room].iter().rposition(|byte| *byte == b'\n').map_or(room, |end| end + 1);
        if give(&state.text[..whole]) {
            state.text.drain(..whole);
        }
        true
    }

    /// Checks for events. If there are none, it registers the poll handle `waits`.
    pub(in crate::mount) fn poll(&self, waits: Option<u64>) -> Polled {
        let mut state = self.state.lock();
        if state.is_ready() {
            return Polled::Ready { ended: state.ended };
        }
        let look_out = waits.is_some() && !state.has_lookout;
        state.polled = waits.or(state.polled);
        state.has_lookout |= look_out;
        Polled::Nothing { look_out }
    }

    /// The poll handle to wake, if events have arrived. That ends the fetching task's duty.
    pub(in crate::mount) fn lookout(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if !state.is_ready() {
            return None;
        }
        state.has_lookout = false;
        state.polled
    }
}

/// An open watch file on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct SavedWatch {
    dir: Ino,
    after: JournalIndex,
    text: Span,
    ended: bool,
    polled: Option<u64>,
}

impl WatchHandle {
    /// The poll handle of a program that may be waiting.
    pub(in crate::mount) fn poller(&self) -> Option<u64> {
        self.state.lock().polled
    }

    pub(in crate::mount) fn save(&self, attachments: &mut Attachments) -> SavedWatch {
        let WatchHandle { dir, state, closed: _, polls: _ } = self;
        let State { after, text, ended, polled, has_lookout: _ } = &*state.lock();
        SavedWatch { dir: *dir, after: *after, text: attachments.add(text), ended: *ended, polled: *polled }
    }

    pub(in crate::mount) fn restore(
        saved: &SavedWatch,
        attachments: &Attachments,
    ) -> Result<Self, HandoverError> {
        let SavedWatch { dir, after, text, ended, polled } = *saved;
        let state = State { after, text: attachments.get(text)?.to_vec(), ended, polled, has_lookout: false };
        Ok(Self {
            dir,
            state: Mutex::new(state),
            closed: Notify::new(),
            polls: Mutex::new(LongPoll::new(WAIT)),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::{Change, FileKind, Name, Timestamp, What};

    use super::*;

    fn told(indexes: std::ops::Range<u64>, gone: bool) -> Changes {
        let until = JournalIndex(indexes.end - 1);
        let change = |index: u64| {
            let name = Name::new(index.to_string().into_bytes()).unwrap();
            let at = Timestamp::default();
            (JournalIndex(index), Change { at, name, ino: Ino(1), kind: FileKind::File, what: What::Create })
        };
        Changes { changes: indexes.map(change).collect(), until, lost: false, gone }
    }

    fn handle() -> WatchHandle {
        WatchHandle::new(Ino(1), JournalIndex(9))
    }

    fn read(handle: &WatchHandle, room: usize) -> Option<String> {
        let mut given = None;
        let any = handle.give(room, |bytes| {
            given = Some(String::from_utf8(bytes.to_vec()).unwrap());
            true
        });
        assert_eq!(any, given.is_some());
        given
    }

    fn all(handle: &WatchHandle) -> String {
        std::iter::from_fn(|| read(handle, 4096)).collect()
    }

    /// The second of two fetches from one position adds nothing. A fetch from before a change of position is ignored.
    #[test]
    fn what_two_asked_for_is_given_once() {
        let handle = handle();
        handle.absorb(JournalIndex(9), &told(10..12, false));
        handle.absorb(JournalIndex(9), &told(10..13, false));
        assert_eq!(handle.after(), JournalIndex(11));
        handle.absorb(JournalIndex(11), &told(12..13, false));
        let expected = text::lines(&told(10..13, false));
        assert_eq!(all(&handle), expected);
        assert_eq!(read(&handle, 4096), None);
        handle.begin_after(JournalIndex(3));
        handle.absorb(JournalIndex(12), &told(13..14, false));
        assert_eq!(read(&handle, 4096), None);
        handle.absorb(JournalIndex(3), &told(4..5, true));
        handle.absorb(JournalIndex(4), &told(5..6, true));
        assert_eq!(read(&handle, 4096).unwrap(), text::lines(&told(4..5, true)));
        // The end.
        assert_eq!(read(&handle, 4096).unwrap(), "");
    }

    /// Every buffer size yields the same text, in whole lines if a line fits.
    #[test]
    fn a_read_gets_whole_lines() {
        let expected = text::lines(&told(10..14, false));
        let longest = expected.lines().map(str::len).max().unwrap() + 1;
        for room in 1..expected.len() + 9 {
            let handle = handle();
            handle.absorb(JournalIndex(9), &told(10..14, false));
            let mut parts = Vec::new();
            while let Some(part) = read(&handle, room) {
                assert!(!part.is_empty() && part.len() <= room);
                assert!(room < longest || part.ends_with('\n'), "{room}: {part:?}");
                parts.push(part);
            }
            assert_eq!(parts.concat(), expected);
        }
    }

    /// A reader that has exited before its reply consumes nothing.
    #[test]
    fn what_nobody_heard_is_given_again() {
        let handle = handle();
        handle.absorb(JournalIndex(9), &told(10..12, false));
        assert!(handle.give(4096, |_| false));
        assert_eq!(all(&handle), text::lines(&told(10..12, false)));
    }

    /// The first poller that finds nothing starts fetching. New events wake the pollers once.
    #[test]
    fn who_polled_is_woken() {
        let handle = handle();
        assert_eq!(handle.poll(None), Polled::Nothing { look_out: false });
        assert_eq!(handle.poll(Some(5)), Polled::Nothing { look_out: true });
        assert_eq!(handle.poll(Some(5)), Polled::Nothing { look_out: false });
        assert_eq!(handle.lookout(), None);
        handle.absorb(JournalIndex(9), &told(10..11, false));
        assert_eq!(handle.lookout(), Some(5));
        assert_eq!(handle.poll(Some(5)), Polled::Ready { ended: false });
        all(&handle);
        assert_eq!(handle.poll(Some(5)), Polled::Nothing { look_out: true });
        handle.absorb(JournalIndex(10), &told(11..12, true));
        assert_eq!(handle.poll(None), Polled::Ready { ended: true });
    }
}
