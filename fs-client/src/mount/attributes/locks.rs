//! Locks as extended attributes of every file. They are never listed, so that no tool copies them.
//!
//! | attribute | |
//! |---|---|
//! | `user.brickyard.lock` | the holders of locks on the file: one JSON object a line |
//! | `user.brickyard.lock.token` | the number of the lock that the calling process holds |
//! | `user.brickyard.lock.break` | set to a number by the file's owner or root: breaks that lock |
//! | `user.brickyard.writers` | the number of [announced writers](crate::mount::locks::writers) |
//!
//! The kernel names only the calling thread, and not the open file. A token therefore belongs to the thread's process.

use bytes::Bytes;
use wire::id::{Ino, LockGeneration};
use wire::meta::{LockHeld, LockKind, LockMode, LockPlace, VIRTUAL_XATTR_PREFIX};
use wire::status::FsError;

use crate::client::{Client, LockList};
use crate::error::Error;
use crate::mount::json::{Object, fitting};
use crate::mount::locks::writers;
use crate::mount::process::Process;

const LOCKS: &[u8] = b"user.brickyard.lock";
const TOKEN: &[u8] = b"user.brickyard.lock.token";
const BREAK: &[u8] = b"user.brickyard.lock.break";
const WRITERS: &[u8] = b"user.brickyard.writers";

/// Whether an attribute is one of the filesystem's own.
pub(in crate::mount) fn is_own(attribute: &[u8]) -> bool {
    attribute.starts_with(VIRTUAL_XATTR_PREFIX)
}

/// Reads an attribute for the calling thread.
pub(in crate::mount) async fn get(
    client: &Client,
    ino: Ino,
    attribute: &[u8],
    thread: u32,
) -> Result<Bytes, Error> {
    match attribute {
        LOCKS => Ok(lines(&client.locks_on(ino).await?).into()),
        WRITERS => Ok(writers::count(&client.locks_on(ino).await?).to_string().into()),
        TOKEN => Ok(client
            .lock_token(ino, Process::of(thread).map_or(thread, |process| process.pid))
            .await?
            .0
            .to_string()
            .into()),
        _ => Err(FsError::NoAttribute.into()),
    }
}

/// Sets an attribute on behalf of a user.
pub(in crate::mount) async fn set(
    client: &Client,
    ino: Ino,
    attribute: &[u8],
    value: &[u8],
    uid: u32,
) -> Result<(), Error> {
    if attribute != BREAK {
        return Err(FsError::NotPermitted.into());
    }
    let generation = number(value).ok_or(FsError::Invalid)?;
    // The kernel lets any writer of the file get here. Breaking another user's lock needs more rights.
    if uid != 0 && client.getattr(ino).await?.uid != uid {
        return Err(FsError::NotPermitted.into());
    }
    client.break_lock(ino, generation).await
}

fn number(value: &[u8]) -> Option<LockGeneration> {
    let text = std::str::from_utf8(value).ok()?.trim_end_matches(['\n', '\0']);
    // Accept only the form in which tokens are printed, without a sign.
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits).map(LockGeneration)
}

fn line(kind: LockKind, lock: &LockHeld, place: Option<&LockPlace>) -> Object {
    let mode = match lock.mode {
        LockMode::Shared => "shared",
        LockMode::Exclusive => "exclusive",
    };
    let mut line = Object::default()
        .with("generation", lock.generation.0)
        .with("kind", kind.name())
        .with("mode", mode)
        .with("start", lock.range.start)
        .with("end", Some(lock.range.end).filter(|end| *end != u64::MAX));
    if let Some(place) = place {
        line = line.with("host", place.host.as_str()).with("mount", place.mount.as_str());
    }
    let since = lock.since.secs.saturating_mul(1000).saturating_add(i64::from(lock.since.nanos / 1_000_000));
    line.with("pid", lock.pid).with("since_ms", since)
}

/// One line per lock, as many as fit into an attribute.
fn lines(list: &LockList) -> String {
    fitting(list.locks.iter().map(|(kind, lock)| {
        let place = list.places.iter().find(|place| place.session == lock.session);
        line(*kind, lock, place)
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::{LockHandle, LockOwner, SessionId};
    use wire::meta::{LockRange, MAX_XATTR_VALUE_BYTES, Timestamp};

    use super::*;

    fn held(session: u64, range: LockRange, generation: u64) -> LockHeld {
        LockHeld {
            session: SessionId(session),
            owner: LockOwner(1),
            handle: LockHandle(1),
            range,
            mode: LockMode::Exclusive,
            pid: 77,
            generation: LockGeneration(generation),
            since: Timestamp { secs: 12, nanos: 345_678_901 },
        }
    }

    /// The format that programs parse.
    #[test]
    fn lines_are_golden() {
        let place = LockPlace { session: SessionId(3), host: "a\"b".into(), mount: "/mnt".into() };
        let shared = LockHeld { mode: LockMode::Shared, ..held(4, LockRange { start: 5, end: 9 }, 8) };
        let locks = vec![(LockKind::Flock, held(3, LockRange::ALL, 7)), (LockKind::Range, shared)];
        let expected = r#"{"generation":7,"kind":"flock","mode":"exclusive","start":0,"end":null,"host":"a\"b","mount":"/mnt","pid":77,"since_ms":12345}
{"generation":8,"kind":"range","mode":"shared","start":5,"end":9,"pid":77,"since_ms":12345}
"#;
        assert_eq!(lines(&LockList { locks, places: vec![place] }), expected);
        assert_eq!(lines(&LockList { locks: vec![], places: vec![] }), "");
    }

    /// The value fits the kernel's limit for any number of locks, and counts the omitted ones.
    #[test]
    fn there_is_a_last_line() {
        let locks: Vec<_> = (0..4000)
            .map(|n| (LockKind::Range, held(3, LockRange { start: 2 * n, end: 2 * n }, n)))
            .collect();
        let text = lines(&LockList { locks, places: vec![] });
        assert!(text.len() <= MAX_XATTR_VALUE_BYTES);
        let told = text.lines().count() - 1;
        assert_eq!(text.lines().last().unwrap(), format!("{{\"more\":{}}}", 4000 - told));
    }

    /// A token must be a plain decimal number.
    #[test]
    fn numbers_are_numbers() {
        assert_eq!(number(b"17"), Some(LockGeneration(17)));
        assert_eq!(number(b"17\n"), Some(LockGeneration(17)));
        for nonsense in [&b""[..], b"+1", b"-1", b"1 2", b"0x1", b"99999999999999999999", b"\xff"] {
            assert_eq!(number(nonsense), None, "{nonsense:?}");
        }
    }
}
