//! Replies that may lend names and attributes.
//!
//! Only `LOOKUP`, `GETATTR`, `STATX` and `READDIRPLUS` lend. No notification voids the attributes in any other reply.
//!
//! 1. Nothing is lent of a file that this client may write (`tests`: `a_written_file_is_never_shown_stale`).
//! 2. A reply that this process was slow to send is taken back, because the kernel counts from its arrival.

use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::meta::{Attr, FileKind, Name, Place, TRASH_NAME};
use wire::timing::LEASE;

use super::names::{Loan, Target};
use super::{AttributeLoan, Lent, ReplyKind};
use crate::client::{Borrower, Cover};
use crate::mount::kernel::{Listing, Reply};
use crate::mount::lookups::PendingLookup;
use crate::mount::root::node_of;
use crate::timing::LOAN_MARGIN;

/// A name is lent when its directory and its inode have not changed for so long. Taking a name back costs more
/// than a lookup.
const QUIET_FOR: Duration = Duration::from_millis(250);
/// A listing leaves out an entry that stays lent for so long. Sending it again makes the kernel drop its ACLs.
const STILL_LENT: Duration = Duration::from_millis(40);

/// The time for which the kernel may cache a loan that ends at `until`.
fn time_left(until: Option<Instant>) -> Duration {
    until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now() + LOAN_MARGIN))
}

/// The loans of one reply. It is dropped when the kernel has the reply.
pub(in crate::mount) struct Offer {
    lent: Arc<Lent>,
    /// The time of the first loan.
    begun: Option<Instant>,
    inodes: Vec<(Ino, bool)>,
    names: Vec<(Ino, Name, Target)>,
}

impl Offer {
    /// Records attributes before their reply. Returns the end of their loan.
    fn attributes(&mut self, attr: &Attr, kind: ReplyKind) -> Option<Instant> {
        let lent = &self.lent;
        let is_file = attr.kind == FileKind::File;
        // Rule 1. A writer that comes after the second check finds the loan.
        let is_at_rest = || !is_file || lent.client.is_at_rest(attr.ino);
        let may_lend =
            lent.rights.note(attr, kind) && is_at_rest() && (!is_file || lent.pages.may_lend(attr));
        let (now, mut until) = (Instant::now(), None);
        let takes = |end: Instant| {
            let mut shard = lent.shard(attr.ino);
            if now + LOAN_MARGIN < end && lent.is_lending() && shard.is_open(attr.ino) {
                let new = AttributeLoan { until: end, arrives_by: None, is_file };
                let loan = shard.attributes.entry(attr.ino).or_insert(new);
                loan.until = loan.until.max(end);
                loan.arrives_by = loan.arrives_by.max((kind == ReplyKind::ByName).then(|| now + LOAN_MARGIN));
                until = Some(end);
            }
            until.is_some()
        };
        if may_lend && lent.client.lend(attr, takes) {
            self.begun.get_or_insert(now);
            self.inodes.push((attr.ino, is_file));
        }
        until.filter(|_| is_at_rest())
    }

    /// Returns the end of the loan of a name, or of its absence.
    fn name(&mut self, (dir, name): (Ino, &Name), found: Option<&Attr>) -> Option<Instant> {
        // The lookup of a trash waits for this client's delegated removals. No lease covers a volume's settings.
        if [TRASH_NAME, SNAPSHOTS_NAME].contains(&name.as_bytes()) {
            return None;
        }
        let lent = &self.lent;
        let (now, clock, mut until) = (Instant::now(), lent.client.now(), None);
        let (target, is_quiet) =
            (Target::of(found), |cover: &Cover| clock.since(cover.changed_at) >= QUIET_FOR);
        let of_target = match found {
            Some(attr) => {
                Some(lent.client.cover_of(attr).filter(|cover| cover.is_delegation || is_quiet(cover))?)
            }
            None => None,
        };
        let takes = |cover: Cover| {
            let end = of_target.map_or(cover.until, |other| other.until.min(cover.until));
            // Programs walk through directories whose other entries change.
            let is_on_path = matches!(target, Target::Directory(_));
            if now + LOAN_MARGIN < end && (is_on_path || is_quiet(&cover)) {
                let (mut shard, loan) = (lent.shard(dir), Loan { target, until: end });
                let is_lent = lent.is_lending() && shard.directories.entry(dir).or_default().lend(name, loan);
                until = is_lent.then_some(end);
            }
            until.is_some()
        };
        if lent.client.lend_entry((dir, name), target.ino(), takes) {
            lent.lookups.lent((dir, name.as_bytes()));
            self.begun.get_or_insert(now);
            self.names.push((dir, name.clone(), target));
        }
        if let Some((attr, until)) = found.zip(until)
            && lent.follow_target((dir, name), attr, until).is_none()
        {
            lent.uncover(attr.ino);
        }
        until
    }

    /// The attributes of a listed entry, with the validity of the name and of the attributes. `None` if the kernel could
    /// not use them.
    pub(in crate::mount) fn listed(
        &mut self,
        (dir, name): (Ino, &Name),
        ino: Ino,
    ) -> Option<(Attr, (Duration, Duration))> {
        let name_until = self.lent.shard(dir).directories.get(&dir).and_then(|names| names.lent_until(name));
        let until = self.lent.shard(ino).attributes.get(&ino).map(|loan| loan.until);
        if time_left(name_until.min(until)) > STILL_LENT {
            return None;
        }
        let attr = self.lent.client.known_name(dir, name)?.filter(|attr| attr.ino == ino)?;
        // The size of an open file has to pass its `KernelView`.
        if self.lent.pages.show_if_closed(&attr).is_some()
            || !self.lent.client.is_at_rest(ino)
            || !self.lent.has_rights(&attr)
        {
            return None;
        }
        let name_valid = time_left(self.name((dir, name), Some(&attr)));
        if name_valid.is_zero() {
            return None;
        }
        let attr_valid = time_left(self.attributes(&attr, ReplyKind::ByName));
        self.lent.close_if_moved((dir, name), &attr);
        self.lent.link_unless_directory((dir, name), &attr);
        Some((attr, (name_valid, attr_valid)))
    }

    pub(in crate::mount) fn reply_listing(self, reply: Reply, mut listing: Listing) {
        if self.is_late() {
            listing.expire();
        }
        self.join(reply).listing(&listing);
    }

    /// Leaves the loans to their reply.
    fn join(self, reply: Reply) -> Reply {
        if self.begun.is_some() { reply.keeping(self) } else { reply }
    }

    fn is_late(&self) -> bool {
        self.begun.is_some_and(|begun| begun.elapsed() > LOAN_MARGIN / 2)
    }
}

impl Drop for Offer {
    /// Rule 2.
    fn drop(&mut self) {
        if self.is_late() {
            let lent = &self.lent;
            let now = Instant::now();
            for (ino, is_file) in self.inodes.drain(..) {
                let mut shard = lent.shard(ino);
                shard
                    .attributes
                    .insert(ino, AttributeLoan { until: now, arrives_by: Some(now + LOAN_MARGIN), is_file });
                lent.take_back(&mut shard, ino);
            }
            for (dir, name, target) in self.names.drain(..) {
                let (mut shard, loan) = (lent.shard(dir), Loan { target, until: now + LEASE });
                shard.directories.entry(dir).or_default().add_unchecked(name, loan);
                lent.take_back(&mut shard, dir);
            }
        }
        if self.begun.is_some() {
            self.lent.start_sweeping();
        }
    }
}

/// How to answer a request for attributes.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct AttrReply {
    /// The request is `STATX`.
    pub(in crate::mount) is_extended: bool,
    /// One of the mount's own threads has sent it. Those use no lent name, and get no loan.
    pub(in crate::mount) is_own: bool,
}

impl Lent {
    pub(in crate::mount) fn offer(self: &Arc<Self>) -> Offer {
        Offer { lent: self.clone(), begun: None, inodes: Vec::new(), names: Vec::new() }
    }

    /// Replies with a directory entry, and lends nothing.
    pub(in crate::mount) fn reply_entry(&self, reply: Reply, attr: &Attr) {
        self.pages.show(attr);
        self.note(attr, ReplyKind::ByName);
        reply.entry(node_of(attr.ino, self.root), Duration::ZERO, Duration::ZERO, attr);
    }

    /// Records the entry of a new inode or a new link, before its reply.
    pub(in crate::mount) fn made(&self, (dir, name): (Ino, &Name), attr: &Attr) {
        self.place(attr, dir, name);
        self.link_unless_directory((dir, name), attr);
    }

    fn link_unless_directory(&self, (dir, name): (Ino, &Name), attr: &Attr) {
        if attr.kind != FileKind::Directory {
            self.link(attr.ino, dir, name);
        }
    }

    /// The kernel drops its entry after any error of a lookup.
    pub(in crate::mount) fn lookup_failed(&self, (parent, name): (Ino, &Name)) {
        self.places.lock().doubt(&Place { parent, name: name.clone() });
    }

    /// Replies to the lookup of an entry, after [`Lent::until_rights`].
    pub(in crate::mount) fn reply_lookup(
        self: &Arc<Self>,
        reply: Reply,
        pending: &PendingLookup,
        entry: (Ino, &Name),
        found: Option<&Attr>,
    ) {
        let mut offer = self.offer();
        found.iter().for_each(|attr| self.close_if_moved(entry, attr));
        let name_until = offer.name(entry, found);
        pending.found(found, name_until.is_some());
        let Some(attr) = found else {
            self.lookup_failed(entry);
            return if name_until.is_some() {
                offer.join(reply).absent(time_left(name_until))
            } else {
                reply.error(Errno::NOENT)
            };
        };
        self.pages.show(attr);
        let until = offer.attributes(attr, ReplyKind::ByName);
        self.link_unless_directory(entry, attr);
        offer.join(reply).entry(node_of(attr.ino, self.root), time_left(name_until), time_left(until), attr);
    }

    /// Replies with attributes. The gate of a directory must have let the request pass.
    pub(in crate::mount) fn reply_attr(self: &Arc<Self>, reply: Reply, how: AttrReply, attr: &Attr) {
        let mut offer = self.offer();
        let until = if how.is_own {
            self.note(attr, ReplyKind::ByNumber);
            None
        } else {
            offer.attributes(attr, ReplyKind::ByNumber)
        };
        let valid = time_left(until);
        let reply = offer.join(reply);
        if how.is_extended { reply.statx(valid, attr) } else { reply.attr(valid, attr) }
    }
}
