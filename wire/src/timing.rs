//! The durations on which both sides of a connection rely. `fs-client/src/timing.rs` has those of a mount alone.
//!
//! Each says what it assumes, what goes wrong otherwise, and which section of `docs/limits.md` lists that.
//!
//! 1. A brick fences itself before the namespace declares it dead: `fence_after` is less than `dead_after`
//!    (`fencing_comes_before_death`). The brick counts from when it *sent* its last acknowledged heartbeat, and the
//!    namespace from when it last *received* one. Both use monotonic clocks. The namespace rejects the heartbeats of a
//!    brick whose `fence_after` is too long.
//! 2. A brick survives two lost heartbeats: `fence_after` is at least three times `heartbeat` (the same test).

use std::time::Duration;

/// How long a client may use its cache, counted from when it sent the last request that granted or renewed the lease.
pub const LEASE: Duration = Duration::from_millis(300);

/// How long the leader honours a lease, counted from its reply. Assumes that clock rates differ by at most a tenth.
/// Otherwise a client can show old names and data ("After a stall or a suspend").
pub const LEASE_AT_LEADER: Duration = Duration::from_millis(330);
const _: () = assert!(LEASE.as_millis() * 11 <= LEASE_AT_LEADER.as_millis() * 10);

/// How long after their expiry a client can resume its leases. The leader keeps sending it recalls meanwhile, but does
/// not wait for them.
pub const LEASE_RESUMABLE: Duration = Duration::from_secs(60);

/// How long the leader keeps a removed inode. Assumes that a client reports within this time that it uses the inode.
/// Otherwise calls on it fail with `ESTALE` ("Loss with an error").
pub const USE_REPORTED_WITHIN: Duration = Duration::from_secs(1);

/// The time to report the use of a file of 1 MiB or more that was not leased, and of whose removal all mounts have heard.
/// It is short because the file still counts toward its quotas.
pub const OWN_USE_REPORTED_WITHIN: Duration = Duration::from_millis(100);

/// Assumes that a request is applied within this time, or never. Otherwise a change whose reply was lost can outdate
/// what its client has cached since ("During a failure").
pub const REQUEST_APPLIED_WITHIN: Duration = Duration::from_secs(120);

/// How long a client may use a list of layers, from the moment at which it asked for the list.
pub const LIST_LIFETIME: Duration = Duration::from_secs(60);

/// How long the namespace keeps the chunks of a layer that no list names any more. A client checks the age of its list
/// after each read.
pub const RETIRED_LAYER_LIFETIME: Duration = Duration::from_secs(120);
const _: () = assert!(2 * LIST_LIFETIME.as_secs() <= RETIRED_LAYER_LIFETIME.as_secs());

/// Assumes that the kernel's release arrives within this time after the last `close` of an open file. Otherwise another
/// machine can be refused a lock of a program that has exited ("Loss with an error").
pub const RELEASED_WITHIN: Duration = Duration::from_millis(250);

/// How long an `fsync` or a `close` waits for other mounts to drop their pages of the file. The mapping on a slower mount
/// shows the old bytes for up to a second more ("After a stall or a suspend").
pub const PAGES_DROPPED_WITHIN: Duration = Duration::from_secs(1);

/// A disk that serves a request within this time is never reported as slow.
pub const SLOW_DISK_ABOVE: Duration = Duration::from_millis(100);

/// The timeouts of the bricks' failure detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrickTiming {
    /// The interval between a brick's heartbeats.
    pub heartbeat: Duration,
    /// A brick stops serving this long after it sent its last acknowledged heartbeat.
    pub fence_after: Duration,
    /// The namespace declares a brick dead after this long without a heartbeat.
    pub dead_after: Duration,
}

impl Default for BrickTiming {
    /// 0.5 s, 2.0 s, 2.5 s.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            fence_after: Duration::from_millis(2000),
            dead_after: Duration::from_millis(2500),
        }
    }
}

impl BrickTiming {
    /// Checks that fencing precedes death, and that `fence_after` covers three heartbeats.
    ///
    /// # Errors
    /// A description of the violated rule.
    pub fn check(&self) -> Result<(), String> {
        if self.fence_after >= self.dead_after {
            return Err(format!(
                "bricks must fence themselves before they are declared dead, but they fence after {} ms and are \
                 declared dead after {} ms",
                self.fence_after.as_millis(),
                self.dead_after.as_millis()
            ));
        }
        if self.heartbeat * 3 > self.fence_after {
            return Err(format!(
                "the heartbeat interval of {} ms is more than a third of the {} ms after which bricks fence themselves",
                self.heartbeat.as_millis(),
                self.fence_after.as_millis()
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_comes_before_death() {
        let good = BrickTiming::default();
        assert_eq!(good.check(), Ok(()));
        let late = BrickTiming { fence_after: good.dead_after, ..good };
        assert!(late.check().is_err_and(|why| why.contains("2500 ms")));
        let rare = BrickTiming { heartbeat: Duration::from_secs(1), ..good };
        assert!(rare.check().is_err_and(|why| why.contains("1000 ms")));
    }
}
