//! Requests to a daemon: a command publishes a file, the daemon reads it, and the command waits for the effect.
//!
//! 1. The daemon takes the sender's identity from the file's owner (`request_arrives_with_its_owner`).
//! 2. A wait also polls, because no watch reports a released lock (`wait_sees_an_unreported_change`).
//! 3. A wait times out only after a check that began at or after the limit (`wait_checks_once_more_at_the_limit`).

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use crate::disk::{self, Disk};
use crate::sealed::{self, Kind, MESSAGE_MAX};
use crate::watch::{Interest, Watch};
use crate::{Result, Stop};

/// The first interval between two checks. It grows by a quarter each time.
const FIRST_INTERVAL: Duration = Duration::from_millis(5);

/// Publishes a private file under a unique name that starts with `prefix`, and returns the name. `sync` is as for
/// [`Disk::publish_with`].
pub fn publish(dir: &Path, prefix: &str, bytes: &[u8], sync: fn(&File) -> io::Result<()>) -> Result<String> {
    let name = format!("{prefix}{}", disk::unique());
    Disk::default().publish_with(dir, &name, bytes, 0o600, sync).map(|()| name)
}

/// Reads a sealed request. Returns the sender's uid and the content.
pub fn read<T: DeserializeOwned>(kind: Kind, path: &Path) -> Result<(u32, T)> {
    let found = disk::read_bounded(path, MESSAGE_MAX)?;
    Ok((found.uid, sealed::open_json(kind, &found.bytes, path)?))
}

/// Calls `check` with the elapsed time until it returns a result or an error. It is called after each change in `dir`,
/// and at least once in each `interval`.
pub fn wait<T, E>(
    dir: &Path,
    interval: Duration,
    mut check: impl FnMut(Duration) -> Result<Option<T>, E>,
) -> Result<T, E> {
    let (begun, mut pause, mut watch) = (Instant::now(), FIRST_INTERVAL, None);
    loop {
        if let Some(result) = check(begun.elapsed())? {
            return Ok(result);
        }
        // A watch costs a thread, and the first check often succeeds. The next check covers the gap.
        let watch = watch.get_or_insert_with(|| {
            let mut watch = Watch::new(Stop::new());
            watch.add(dir, (), Interest::Everything);
            watch
        });
        watch.wait(pause, &[]);
        pause = interval.min(pause * 5 / 4);
    }
}

/// Like [`wait`], but returns `None` once `limit` has elapsed.
pub fn wait_within<T, E>(
    dir: &Path,
    interval: Duration,
    limit: Duration,
    mut check: impl FnMut() -> Result<Option<T>, E>,
) -> Result<Option<T>, E> {
    wait(dir, interval, |elapsed| {
        let result = check()?;
        Ok((result.is_some() || elapsed >= limit).then_some(result))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);

    #[test]
    fn request_arrives_with_its_owner() {
        let (dir, kind) = (tempfile::tempdir().unwrap(), Kind { name: "test", version: 1 });
        let bytes = sealed::seal_json(kind, &7).unwrap();
        let [first, second] = [(); 2].map(|()| publish(dir.path(), "cmd.", &bytes, File::sync_all).unwrap());
        assert!(first.starts_with("cmd.") && first != second);
        assert_eq!(
            read::<u8>(kind, &dir.path().join(first)).unwrap(),
            (rustix::process::geteuid().as_raw(), 7)
        );
    }

    #[test]
    fn wait_sees_an_unreported_change() {
        let dir = tempfile::tempdir().unwrap();
        let failed =
            wait::<(), _>(
                dir.path(),
                INTERVAL,
                |elapsed| if elapsed > 3 * INTERVAL { Err("late") } else { Ok(None) },
            );
        assert_eq!(failed, Err("late"));
    }

    #[test]
    fn wait_checks_once_more_at_the_limit() {
        let (dir, begun, limit) = (tempfile::tempdir().unwrap(), Instant::now(), 3 * INTERVAL);
        let at_limit = || Ok::<_, ()>((begun.elapsed() >= limit).then_some(7));
        assert_eq!(wait_within(dir.path(), INTERVAL, limit, at_limit), Ok(Some(7)));
        assert_eq!(wait_within::<(), ()>(dir.path(), INTERVAL, limit, || Ok(None)), Ok(None));
    }
}
