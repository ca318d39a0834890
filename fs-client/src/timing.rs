//! The durations on which a mount's right results depend. [`wire::timing`] has those that the servers use too. A wait
//! that affects only speed stands beside its code.
//!
//! Each says what it assumes, what goes wrong otherwise, and which section of `docs/limits.md` lists that.

use std::time::Duration;

use wire::timing::{LEASE, LEASE_AT_LEADER, OWN_USE_REPORTED_WITHIN};

/// A loan ends so long before its lease. Assumes that a thread runs within 100 ms after its reply, plus two clock ticks.
/// Otherwise the kernel can show old names and attributes ("After a stall or a suspend").
pub(crate) const LOAN_MARGIN: Duration = Duration::from_millis(120);

/// The mount takes a loan back for so long after its end. That covers a slower thread while the lease lasts.
pub(crate) const LOAN_OVERRUN: Duration = Duration::from_secs(1);

/// A lease in use is renewed when it has less than this time left, so that there is time to lend.
pub(crate) const RENEW_BEFORE: Duration = Duration::from_millis(240);
const _: () = assert!(LOAN_MARGIN.as_millis() < RENEW_BEFORE.as_millis());
const _: () = assert!(RENEW_BEFORE.as_millis() < LEASE.as_millis());

/// A request for attributes gets the result of its thread's lookup within this time. Assumes that no change on another
/// machine and no message about it are faster. Otherwise one `fstat` can miss that change ("After a stall or a suspend").
pub(crate) const SAME_CALL_WITHIN: Duration = Duration::from_micros(200);

/// A suspend of this length ends the leases. A shorter one cannot be told from the delay between two readings of clocks,
/// and uses up the leader's margin.
pub(crate) const SUSPEND_NOTICED_ABOVE: Duration = Duration::from_millis(10);
const _: () = assert!(LEASE.as_millis() + SUSPEND_NOTICED_ABOVE.as_millis() < LEASE_AT_LEADER.as_millis());

/// When the kernel's size has fallen under a `READ`, it does not rise for so long after the reply. Assumes that the reader
/// checks the size within 100 ms after that reply, plus two clock ticks. Otherwise it can see zeros in the last page of a
/// growing file. Nothing holds the size for a reader that finds its pages in the cache, so that reader can see them after
/// a stall of any length ("After a stall or a suspend").
pub(crate) const SIZE_CHECKED_WITHIN: Duration = Duration::from_millis(120);

/// Assumes that a read copies its pages within this time after its request for the attributes. Otherwise it can see an
/// append through the page cache at the wrong offset ("What Linux does not tell the mount").
pub(crate) const READ_CONTINUES_WITHIN: Duration = Duration::from_secs(1);

/// The pause between two checks of the open files that have pages. A mapping shows another machine's writes so much
/// later, unless a lock, an `fsync` or a `close` follows them ("What Linux does not tell the mount").
pub(crate) const CHECK_PAGES_EVERY: Duration = Duration::from_secs(1);

/// Assumes that the next part of a split append arrives within this time. Otherwise another machine's append can come
/// between the parts ("After a stall or a suspend").
pub(crate) const NEXT_PART_WITHIN: Duration = Duration::from_secs(2);

/// Assumes that a whole append ends within this time after a recall, with the same consequence.
pub(crate) const APPEND_ENDS_WITHIN: Duration = Duration::from_secs(5);
const _: () = assert!(NEXT_PART_WITHIN.as_millis() < APPEND_ENDS_WITHIN.as_millis());

/// Assumes that the kernel applies new permissions within this time. It applies none during a write that extends the
/// file. Otherwise it checks one call against the old ones ("Gaps in access control").
pub(crate) const PERMISSIONS_APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// Assumes that a request arrives within this time after the kernel has checked its call. Otherwise a former owner's call
/// is not checked again ("Gaps in access control").
pub(crate) const REQUEST_ARRIVES_WITHIN: Duration = Duration::from_secs(60);

/// Assumes that the kernel does not reuse a process number within this time. Otherwise a new process can have the guards
/// of an old one, or lack its own ("Locks and guards"). Its requests can also count for the old one's job.
pub(crate) const PID_UNUSED_FOR: Duration = Duration::from_secs(1);

/// An operation runs under a delegation only if the namespace has answered within this time. For so long, a partitioned
/// machine can make changes that another one overtakes. No lock depends on it.
pub(crate) const DELEGATION_USED_UNHEARD_FOR: Duration = Duration::from_secs(1);

/// How long the client tries to cancel a failed write. Assumes that the network delivers no write later. Otherwise that
/// write can change a snapshot ("During a failure").
pub(crate) const WRITE_DELIVERED_WITHIN: Duration = Duration::from_secs(300);

/// An inode that this kernel has removed is reported as open after once or twice this time, unless the kernel has forgotten
/// it. The rest of [`OWN_USE_REPORTED_WITHIN`] is for the report.
pub(crate) const HOLD_AFTER: Duration = Duration::from_millis(5);
const _: () = assert!(10 * HOLD_AFTER.as_millis() <= OWN_USE_REPORTED_WITHIN.as_millis());
