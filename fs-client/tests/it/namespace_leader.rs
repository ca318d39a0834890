//! What the mock namespace does around the state machine: it tracks open files, frees orphans and declines requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use namespace::coherence::replicated::locks;
use namespace::command::{Applied, Caller, Op, Outcome};
use namespace::tree::replicated::usage;
use wire::id::{CallSeq, DirCookie, Ino, MapEpoch, SessionId};
use wire::meta::{
    Access, DelegatedDirs, FsReply, FsRequest, LeaseRequest, LeasedPage, List, LockKind, PageStart, StatFs,
    lock_table,
};
use wire::status::Status;
use wire::version::Added;

use crate::bricks::World;
use crate::holds::is_inline_flush;
use crate::namespace_machine::State;

pub type Answer = Result<FsReply, Status>;

/// The last request of a session that opened or closed a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LastOpen {
    seq: CallSeq,
    is_open: bool,
}

pub struct Inner {
    pub state: State,
    opens: BTreeMap<(SessionId, Ino), LastOpen>,
    /// Every flush of inline data is answered with `NotInline`.
    pub declines_inline: bool,
    /// The map that grants of locks name, in place of the present one.
    pub lock_map: Option<MapEpoch>,
    /// Files without a name are not freed yet.
    pub keeps_removed: bool,
    /// Clients can take delegations, and their sessions last a minute without a renewal.
    pub gives_delegations: bool,
}

impl Inner {
    pub fn new(world: Arc<World>) -> Self {
        Self {
            state: State::new(world),
            opens: BTreeMap::new(),
            declines_inline: false,
            lock_map: None,
            keeps_removed: false,
            gives_delegations: false,
        }
    }

    /// Applies a command. The mock recalls no delegation: one that is in the way is revoked, and the client retries.
    pub fn apply(&mut self, caller: Option<Caller>, op: Op) -> Result<Outcome, Status> {
        let Applied { mut answers, effects } = self.state.apply(caller, op);
        let answer = answers.remove(0);
        for ended in effects.ended {
            self.opens.retain(|(session, _), _| *session != ended);
        }
        if answer == Err(Status::Busy) {
            for (dir, holder) in self.state.delegations() {
                if effects.needed_delegations.contains(&dir) {
                    self.state.apply(None, Op::RevokeDelegations(holder));
                }
            }
        }
        self.free_orphans();
        answer
    }

    fn free_orphans(&mut self) {
        let mut orphans = self.state.orphans();
        orphans.retain(|ino| !self.is_open(*ino));
        if !orphans.is_empty() && !self.keeps_removed {
            self.state.apply(None, Op::Reclaim(orphans));
        }
    }

    /// Records an open or a close, unless a later request has arrived first.
    fn note_open(&mut self, caller: Caller, ino: Ino, is_open: bool) {
        let new = LastOpen { seq: caller.seq, is_open };
        let last = self.opens.entry((caller.session, ino)).or_insert(new);
        *last = new.max(*last);
    }

    pub fn is_open(&self, ino: Ino) -> bool {
        self.opens.iter().any(|((_, file), last)| *file == ino && last.is_open)
    }

    pub fn forget_opens(&mut self, ino: Ino) {
        self.opens.retain(|(_, file), _| *file != ino);
    }

    /// Executes a request. The caller has recalled the grants that conflict with it.
    pub fn execute(&mut self, caller: Caller, request: &FsRequest) -> Answer {
        match request {
            FsRequest::Lease(LeaseRequest::Open { ino, access }) => self.open(caller, *ino, *access),
            FsRequest::Lease(LeaseRequest::Opens { opened, closed }) => {
                opened.iter().for_each(|(ino, _)| self.note_open(caller, *ino, true));
                closed.iter().for_each(|(ino, _)| self.note_open(caller, *ino, false));
                self.free_orphans();
                Ok(FsReply::Done)
            }
            FsRequest::Lease(LeaseRequest::Read { ino } | LeaseRequest::Layers(Added(ino))) => {
                Ok(FsReply::File(Box::new(self.state.describe(caller.session, *ino)?)))
            }
            FsRequest::Lease(LeaseRequest::Glimpsed(_) | LeaseRequest::RecallTree(_))
            | FsRequest::Deposit(_)
            | FsRequest::MayDropLocks { .. } => Ok(FsReply::Done),
            // The mock could not recall it.
            FsRequest::Lock(wanted) if wanted.kind == LockKind::DELEGATION => Ok(FsReply::LockedBy(None)),
            FsRequest::TestLock(wanted) | FsRequest::AwaitLock { lock: wanted, .. } => {
                let held = locks::held(self.state.store(), wanted.ino, wanted.kind).unwrap();
                let conflict =
                    lock_table::conflicts(&held, (caller.session, wanted.owner), wanted).next().copied();
                Ok(FsReply::LockedBy(conflict))
            }
            FsRequest::StatFs | FsRequest::StatFsAt { .. } | FsRequest::PoolSpace(_) => {
                let inodes = self.state.counters().inodes;
                Ok(FsReply::StatFs(StatFs { total_bytes: 1 << 40, free_bytes: 1 << 39, inodes }))
            }
            FsRequest::Lease(LeaseRequest::Flush(flush))
                if self.declines_inline && is_inline_flush(request) =>
            {
                self.state.attr(flush.ino).map(FsReply::NotInline)
            }
            FsRequest::TakeDelegation { dir, .. } if !self.gives_delegations => {
                self.state.attr(*dir).map(FsReply::Attr)
            }
            FsRequest::TakeDelegations(_) if !self.gives_delegations => {
                let none = DelegatedDirs { dirs: Vec::new(), has_user_quotas: false, pages: Vec::new() };
                Ok(FsReply::Delegations(Added(Box::new(none))))
            }
            _ if request.is_mutation() => self.mutate(caller, request),
            _ => self.state.query(request),
        }
    }

    fn open(&mut self, caller: Caller, ino: Ino, access: Access) -> Answer {
        let mut file = self.state.describe(caller.session, ino)?;
        if access == Access::Write {
            file.is_full = usage::is_full(self.state.store(), ino, file.attr.uid).unwrap();
            *file.has_quota = usage::has_byte_quota(self.state.store(), ino, file.attr.uid).unwrap();
        }
        self.note_open(caller, ino, true);
        Ok(FsReply::File(Box::new(file)))
    }

    fn mutate(&mut self, caller: Caller, request: &FsRequest) -> Answer {
        let outcome = self.apply(Some(caller), Op::Fs(request.clone()))?;
        let Outcome::Fs(mut reply) = outcome else { panic!("{request:?} has no reply") };
        let opens = matches!(request, FsRequest::Create { access, .. } if *access != Access::Write);
        match &mut reply {
            FsReply::Created { attr, .. } if opens => self.note_open(caller, attr.ino, true),
            FsReply::Locked { map, .. } => *map = self.lock_map.unwrap_or(*map),
            FsReply::Delegations(Added(delegated)) => {
                delegated.pages = delegated.dirs.iter().filter_map(|dir| self.first_page(*dir)).collect();
            }
            _ => {}
        }
        Ok(reply)
    }

    /// The page is short, so that a client has to ask for the rest.
    fn first_page(&self, dir: Ino) -> Option<LeasedPage> {
        let list = List { dir, start: PageStart::After(DirCookie(0)), max: 2, with_attrs: false };
        let Ok(FsReply::Page(page)) = self.state.query(&FsRequest::List(list)) else { return None };
        Some(LeasedPage { page: *page, grant: None })
    }
}
