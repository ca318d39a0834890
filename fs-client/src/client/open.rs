//! Handles: opened, flushed, closed, and what the namespace is told of them.
//!
//! 1. The namespace is told of the first handle of an inode and access before the handle is
//!    given out, and of the last one's end after everything was reported
//!    (`the_namespace_knows_what_is_open`).
//! 2. A call that is given up half-way leaves nothing behind: what it held goes back by itself.
//! 3. A file without a name is opened by nobody here who has its number only, and does not have it open: closes are told a little later, so that
//!    it may be there for a moment still (`layers::files_are_found_by_their_handles`). Who has just found it by its name opens it, though
//!    another one has taken that since (`what_was_found_by_its_name_is_opened`).
//! 4. A close that failed may have been carried out: who opens the file again tells the namespace (`a_close_that_failed_may_be_done`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{Ino, LockHandle};
use wire::meta::{
    Access, Attr, AttrChanges, FileKind, FsReply, FsRequest, LateChanges, Name, NewInode, Timestamp,
    WriteReport,
};
use wire::status::FsError;

use super::again::Order;
use super::end::Telling;
use super::estates::SeenLosses;
use super::guards::{self, Guard};
use super::inode::{BeenCut, Late, OpenInode, State, Told, joined};
use super::readahead::Readahead;
use super::stream::Stream;
use super::table::{Creation, User};
use super::{Client, Shared};
use crate::config::Sharing;
use crate::error::Error;
use crate::locked;
use crate::stuck::part_of_operation;

/// When a write is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SyncMode {
    /// When asked, or some seconds later.
    #[default]
    None,
    /// Before it returns (`O_DSYNC`, `O_SYNC`).
    Each,
}

/// What a handle is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpenOptions {
    /// Reading.
    pub read: bool,
    /// Writing.
    pub write: bool,
    /// Writes go to the end.
    pub append: bool,
    /// The file is emptied first.
    pub truncate: bool,
    /// Nothing is kept in memory: writes return when the bricks have them.
    pub direct: bool,
    /// When writes are durable.
    pub sync: SyncMode,
}

impl OpenOptions {
    /// For reading only.
    pub fn read_only() -> Self {
        Self { read: true, ..Self::default() }
    }

    /// For reading and writing.
    pub fn read_write() -> Self {
        Self { read: true, write: true, ..Self::default() }
    }

    pub(crate) fn access(&self) -> Access {
        if self.write { Access::Write } else { Access::Read }
    }
}

/// How a file was found that is to be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// By its name, just now.
    ByName,
    /// As by who kept its number, which NFS servers do.
    ByNumber,
}

/// A handle. It is closed by [`Client::release`]; one that is only dropped stays open at the
/// namespace until the session ends.
#[derive(Debug)]
pub struct File {
    pub(crate) inode: Arc<OpenInode>,
    pub(crate) options: OpenOptions,
    /// What the namespace takes it for.
    told_as: Access,
    /// How many errors of writing behind its fsyncs were told.
    pub(crate) known_failures: AtomicU64,
    /// The same of its writes.
    pub(crate) failures_at_write: AtomicU64,
    /// The same of its closes.
    pub(crate) failures_at_close: AtomicU64,
    pub(crate) seen_losses: SeenLosses,
    pub(crate) readahead: Mutex<Readahead>,
    /// See [`Client::make_stream`].
    pub(crate) stream: OnceLock<Stream>,
    /// What locks taken through it are known by.
    pub(crate) handle: LockHandle,
    /// See [`File::is_lost`].
    pub(crate) lost: AtomicBool,
    /// It is being closed: a lock that is granted to it now is given up again.
    pub(crate) closed: AtomicBool,
    /// See [`File::guards`].
    pub(super) guards: Vec<Arc<Guard>>,
}

impl File {
    /// Its inode.
    pub fn ino(&self) -> Ino {
        self.inode.ino
    }

    /// What it was opened for.
    pub fn options(&self) -> OpenOptions {
        self.options
    }
}

/// A file made (or found) and opened.
#[derive(Debug)]
pub struct Created {
    /// The handle.
    pub file: Arc<File>,
    /// Its attributes.
    pub attr: Attr,
    /// It did not exist.
    pub new: bool,
}

impl Client {
    /// Opens a file that was just found by its name.
    ///
    /// # Errors
    /// Among others [`FsError::NotFound`] and [`FsError::IsDirectory`].
    pub async fn open(&self, ino: Ino, options: OpenOptions) -> Result<Arc<File>, Error> {
        self.shared.operations.run("open", ino, self.shared.open(ino, options, Found::ByName)).await
    }

    /// Opens a file of which nothing but the number may be known: see rule 3.
    pub(crate) async fn open_by_number(&self, ino: Ino, options: OpenOptions) -> Result<Arc<File>, Error> {
        self.shared.operations.run("open", ino, self.shared.open(ino, options, Found::ByNumber)).await
    }

    /// As [`Client::create`] of a new file, if that needs no waiting; `None` if it does.
    pub(crate) fn try_create(
        &self,
        parent: Ino,
        name: &Name,
        new: &NewInode,
        options: OpenOptions,
    ) -> Option<Result<Created, Error>> {
        if !self.shared.works_here() {
            return None;
        }
        self.shared.create_here((parent, name), new, true, options)
    }

    /// Makes a regular file and opens it; an existing one is only opened unless `exclusive`.
    ///
    /// # Errors
    /// Among others [`FsError::Exists`].
    pub async fn create(
        &self,
        parent: Ino,
        name: Name,
        new: NewInode,
        exclusive: bool,
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let work = self.shared.create(parent, name, new, exclusive, options);
        self.shared.operations.run("create", parent, work).await
    }

    /// Makes a regular file without a name, as if in `parent`, and opens it for reading and writing; [`Client::link`] gives it a
    /// name.
    ///
    /// # Errors
    /// [`FsError::NotFound`] if the directory is gone.
    pub async fn create_unnamed(
        &self,
        parent: Ino,
        new: NewInode,
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let options = OpenOptions { write: true, truncate: false, ..options };
        let work = async {
            let _entry = self.shared.enter_dirs([parent; 2]).await;
            self.shared.create_by(FsRequest::CreateUnnamed { parent, new }, options).await
        };
        self.shared.operations.run("create", parent, work).await
    }

    /// What `close` promises: the bricks have the data in memory, and where other mounts may look
    /// ([`Sharing::Shared`]) the namespace knows the size; else it learns it when the last handle is
    /// released. Not durable: see [`Client::fsync`].
    ///
    /// # Errors
    /// Errors of writing behind this handle was not told yet.
    pub async fn flush(&self, file: &File) -> Result<(), Error> {
        self.shared.operations.run("flush", file.ino(), self.shared.flush(file)).await
    }

    /// Closes a handle, after everything was flushed.
    ///
    /// # Errors
    /// As [`Client::flush`]. The handle is closed even so.
    pub async fn release(&self, file: Arc<File>) -> Result<(), Error> {
        self.shared.operations.run("release", file.ino(), self.shared.release(file, Listener::Closer)).await
    }

    /// The same where nobody hears what comes of it, as when the kernel gives a handle back after its last `close` has returned: errors of
    /// writing behind that turn up now are told to whoever opens the file next.
    ///
    /// # Errors
    /// If the namespace could not be told: it is told later.
    pub async fn release_unheard(&self, file: Arc<File>) -> Result<(), Error> {
        self.shared.operations.run("release", file.ino(), self.shared.release(file, Listener::Nobody)).await
    }

    /// Whether [`Client::flush`] has nothing to do, or nothing any more: a small file that was made in an estate is told of with what is done there.
    pub fn is_flushed(&self, file: &File) -> bool {
        self.shared.write_here(&file.inode);
        let is_alone = self.sharing() == Sharing::Sole;
        let most_kept = if is_alone { self.shared.most_kept() } else { 0 };
        let state = locked(&file.inode.state);
        // What may be kept goes with the last handle, in one call.
        (state.may_be_kept(most_kept) || (state.is_written() && (is_alone || !state.is_untold())))
            && state.failures == file.failures_at_close.load(Ordering::Relaxed)
    }
}

/// Who hears of errors at the end of a handle.
#[derive(Debug, Clone, Copy)]
enum Listener {
    Closer,
    Nobody,
}

/// Whether a close is more than that.
fn has_more_to_tell(state: &State) -> bool {
    !state.is_written() || state.is_untold()
}

impl Shared {
    async fn open(
        self: &Arc<Self>,
        ino: Ino,
        options: OpenOptions,
        found: Found,
    ) -> Result<Arc<File>, Error> {
        if options.write {
            self.may_change()?;
        }
        let user = User::enter(self, ino);
        let file = self.open_entered(&user.inode, options, found).await?;
        user.keep();
        if options.truncate
            && let Err(error) =
                self.set_attr(ino, AttrChanges { size: Some(0), ..AttrChanges::default() }).await
        {
            // The handle was never given out; its close has nothing else to say.
            let _ = self.release(file, Listener::Nobody).await;
            return Err(error);
        }
        Ok(file)
    }

    async fn open_entered(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        options: OpenOptions,
        found: Found,
    ) -> Result<Arc<File>, Error> {
        let access = options.access();
        let mut told = inode.gate.lock().await;
        let is_first = {
            let state = locked(&inode.state);
            state.readers + state.writers == 0
        };
        if !*told.of(access) || inode.told_before.load(Ordering::Relaxed) {
            self.tell_open(inode, &mut told, access).await?;
        } else if is_first {
            self.get_attr(inode.ino).await?;
        }
        if found == Found::ByNumber && is_first && locked(&inode.state).attr.nlink == 0 {
            self.close_later(inode);
            return Err(FsError::Stale.into());
        }
        Ok(self.handle(inode, options))
    }

    /// Has the namespace told in the background that a file is closed, if it thinks that it is open and there is no handle.
    fn close_later(&self, inode: &Arc<OpenInode>) {
        let is_untold = {
            let mut state = locked(&inode.state);
            let is_untold = state.readers + state.writers == 0 && inode.told_any.load(Ordering::Relaxed);
            state.listed |= is_untold;
            is_untold
        };
        if is_untold {
            self.note_dirty(inode);
        }
    }

    pub(super) async fn tell_open(
        &self,
        inode: &OpenInode,
        told: &mut Told,
        access: Access,
    ) -> Result<(), Error> {
        let is_news = access == Access::Read && !told.read && !inode.told_before.load(Ordering::Relaxed);
        let reply = self.fs(FsRequest::Open { ino: inode.ino, access }).await?;
        if is_news {
            told.looked_back = inode.told_before.load(Ordering::Relaxed);
        }
        let is_full = matches!(reply, FsReply::Full(_));
        match reply {
            FsReply::Attr(attr) | FsReply::Full(attr) => {
                if attr.kind == FileKind::File && !attr.layout.is_valid() {
                    return Err(Error::Protocol {
                        who: "the namespace".to_owned(),
                        detail: format!("inode {} has a layout that makes no sense", inode.ino),
                    });
                }
                *told.of(access) = true;
                inode.told_any.store(true, Ordering::Relaxed);
                let mut state = locked(&inode.state);
                state.absorb(&attr);
                if access == Access::Write {
                    state.is_full = is_full;
                }
                Ok(())
            }
            _ => Err(Error::unexpected("the namespace", "attributes")),
        }
    }

    /// A handle of an inode the caller has entered, while the gate is held.
    pub(super) fn handle(&self, inode: &Arc<OpenInode>, options: OpenOptions) -> Arc<File> {
        self.handle_told_as(options.access(), inode, options)
    }

    /// The same of one that the namespace takes for something else, perhaps.
    pub(super) fn handle_told_as(
        &self,
        told_as: Access,
        inode: &Arc<OpenInode>,
        options: OpenOptions,
    ) -> Arc<File> {
        let mut state = locked(&inode.state);
        match told_as {
            Access::Read => state.readers += 1,
            Access::Write => state.writers += 1,
        }
        // An error nobody heard of is told to whoever comes next.
        let untold = state.failure.as_ref().is_some_and(|failure| !failure.told);
        let known = state.failures - u64::from(untold);
        Arc::new(File {
            inode: inode.clone(),
            options,
            told_as,
            known_failures: AtomicU64::new(known),
            failures_at_write: AtomicU64::new(known),
            failures_at_close: AtomicU64::new(known),
            seen_losses: self.estates.losses.seen(),
            readahead: Mutex::default(),
            stream: OnceLock::new(),
            handle: self.lock_handle(),
            lost: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            guards: guards::of_operation(),
        })
    }

    async fn create(
        self: &Arc<Self>,
        parent: Ino,
        name: Name,
        new: NewInode,
        exclusive: bool,
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let _entry = self.enter_dirs([parent; 2]).await;
        if let Some(created) = self.create_here((parent, &name), &new, exclusive, options) {
            return created;
        }
        let access = options.access();
        self.create_by(FsRequest::Create { parent, name, new, exclusive, access }, options).await
    }

    /// Carries out a request that makes and opens a file.
    async fn create_by(self: &Arc<Self>, request: FsRequest, options: OpenOptions) -> Result<Created, Error> {
        let access = options.access();
        let creation = Creation::begin(&self.table);
        let session = self.session.id();
        let reply = self.fs(request).await?;
        let FsReply::Created { attr, new } = reply else {
            return Err(Error::unexpected("the namespace", "what was created"));
        };
        if attr.kind != FileKind::File {
            return Err(match attr.kind {
                FileKind::Directory => FsError::IsDirectory.into(),
                _ => FsError::Exists.into(),
            });
        }
        let user = User::enter(self, attr.ino);
        let inode = user.inode.clone();
        let file = {
            let mut told = inode.gate.lock().await;
            // Or with the session that it was opened in.
            let closed = creation.end(attr.ino) || self.session.id() != session;
            let result = if closed || !attr.layout.is_valid() {
                self.tell_open(&inode, &mut told, access).await
            } else {
                *told.of(access) = true;
                inode.told_any.store(true, Ordering::Relaxed);
                let mut state = locked(&inode.state);
                state.absorb(&attr);
                if new {
                    // Nobody else has written to it.
                    state.own_mtime = Some(attr.mtime);
                    state.kept.is_new = true;
                }
                Ok(())
            };
            result?;
            user.keep();
            self.handle(&inode, options)
        };
        if options.truncate
            && !new
            && let Err(error) =
                self.set_attr(attr.ino, AttrChanges { size: Some(0), ..AttrChanges::default() }).await
        {
            // The handle was never given out; its close has nothing else to say.
            let _ = self.release(file, Listener::Nobody).await;
            return Err(error);
        }
        let attr = locked(&inode.state).view();
        Ok(Created { file, attr, new })
    }

    async fn flush(self: &Arc<Self>, file: &File) -> Result<(), Error> {
        let most_kept = self.most_kept();
        if self.outside.config.sharing == Sharing::Sole && locked(&file.inode.state).may_be_kept(most_kept) {
            return self.tell_closer(file);
        }
        self.flush_inode(&file.inode).await;
        let reported = match self.outside.config.sharing {
            Sharing::Shared => self.report(&file.inode).await.map(drop),
            Sharing::Sole => Ok(()),
        };
        self.tell_closer(file)?;
        reported
    }

    async fn release(self: &Arc<Self>, file: Arc<File>, listener: Listener) -> Result<(), Error> {
        let is_writer = file.told_as == Access::Write;
        self.write_here(&file.inode);
        let has_more_to_tell = is_writer && has_more_to_tell(&locked(&file.inode.state));
        let _closing = has_more_to_tell.then(|| self.closings.begin());
        if is_writer {
            self.closings.note_closed(file.ino());
        }
        let mut closing = Closing { shared: self, file: &file, counted: true };
        let most_kept = self.most_kept();
        let is_last = |state: &State| state.writers == 1 && state.may_be_kept(most_kept);
        // Where there is nothing to be told but that it is closed nobody waits for that.
        if has_more_to_tell && !is_last(&locked(&file.inode.state)) {
            self.flush_inode(&file.inode).await;
        }
        file.closed.store(true, Ordering::Release);
        let unlocked = self.drop_locks(&file).await;
        closing.uncount();
        self.until_closes_are_told(&file.inode).await;
        // Goes on when the caller does not wait: who opens the file again has to come after it.
        let (shared, inode) = (self.clone(), file.inode.clone());
        let closed = part_of_operation(async move { shared.tell_closed(&inode).await });
        let closed = self.runtime.spawn(closed).await.unwrap_or(Err(Error::Stopping)).and(unlocked);
        let failed = match listener {
            Listener::Closer => self.tell_closer(&file),
            Listener::Nobody => Ok(()),
        };
        failed.and(closed)
    }

    /// Waits until others that were closed are told of, too: together they cost little more than one. A file that is opened again meanwhile never
    /// was closed.
    async fn until_closes_are_told(&self, inode: &OpenInode) {
        let (every, open_for) = (self.outside.config.closes_every, self.begun.elapsed());
        if !every.is_zero() && !has_more_to_tell(&locked(&inode.state)) && !self.is_own(inode.ino) {
            let since_last = open_for.as_nanos() % every.as_nanos();
            // Less than `every`.
            self.sleep_unless_stopping(every - Duration::from_nanos(since_last as u64)).await;
        }
    }

    /// Tells the namespace what has no handle any more.
    pub(crate) async fn tell_closed(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<(), Error> {
        loop {
            match self.tell_closed_once(inode).await? {
                Answer::BeenCut => self.write_again(inode, Order::Shared).await?,
                Answer::NotKept => drop(self.flush_inode(inode).await),
                Answer::Nothing | Answer::Attr(_) => return Ok(()),
            }
        }
    }

    async fn tell_closed_once(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<Answer, Error> {
        let mut told = inode.gate.lock().await;
        if self.is_leaderless() {
            let is_closed = {
                let state = locked(&inode.state);
                state.readers + state.writers == 0
            };
            if is_closed && told.looked_back && !told.write && inode.told_before.load(Ordering::Relaxed) {
                // Nobody who leads has heard of it.
                *told = Told::default();
                inode.told_any.store(false, Ordering::Relaxed);
                inode.told_before.store(false, Ordering::Relaxed);
            }
            // The rest is in the list of what is to be told. Who opens it again does not wait for that.
            return Ok(Answer::Nothing);
        }
        let (readers, writers, is_written, moves) = {
            let state = locked(&inode.state);
            (state.readers, state.writers, state.is_written(), state.kept.moves)
        };
        let mut result = Ok(Answer::Nothing);
        // Who puts the content on bricks is the one until that is done; it is closed then.
        if told.write && writers == 0 && !moves {
            result = if is_written {
                self.tell(inode, &mut told, Occasion::Close).await
            } else {
                let kept = self.keep_told(inode, &mut told, Occasion::Close).await;
                kept.map(|kept| kept.map_or(Answer::NotKept, Answer::Attr))
            };
            self.table.note_close(inode.ino);
            if matches!(result, Ok(Answer::NotKept | Answer::BeenCut)) {
                return result;
            }
        }
        if told.read && readers == 0 {
            let closed = self.tell_close(inode.ino, Access::Read).await;
            self.table.note_close(inode.ino);
            match closed {
                Ok(()) => told.read = false,
                Err(error) if error.is_gone() => told.read = false,
                Err(error) => result = result.and(Err(error)),
            }
        }
        inode.told_any.store(told.read || told.write, Ordering::Relaxed);
        if result.is_err() && (told.read || told.write) {
            // Rule 4.
            told.looked_back &= inode.told_before.load(Ordering::Relaxed);
            self.open_later(inode);
        }
        result
    }

    /// Tells the namespace what was written and acknowledged, and attributes changed since. Whether some of it had to be written again: it
    /// is not durable then, though it was.
    pub(crate) async fn report(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<bool, Error> {
        self.report_in(inode, Order::Shared).await
    }

    /// The same by who may have the inode's order already.
    pub(super) async fn report_in(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        order: Order,
    ) -> Result<bool, Error> {
        let mut again = false;
        while locked(&inode.state).is_untold() {
            let answer = self.tell(inode, &mut *inode.gate.lock().await, Occasion::Report).await?;
            if !matches!(answer, Answer::BeenCut) {
                break;
            }
            self.write_again(inode, order).await?;
            again = true;
        }
        Ok(again)
    }

    /// The same by who has the inode's order alone, and changes attributes then, in one call.
    pub(crate) async fn report_and_set(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        changes: &AttrChanges,
    ) -> Result<Attr, Error> {
        loop {
            // The gate is let go of before anything is written again.
            let answer = self.tell(inode, &mut *inode.gate.lock().await, Occasion::Set(changes)).await?;
            match answer {
                Answer::Attr(attr) => return Ok(attr),
                Answer::BeenCut => self.write_again(inode, Order::Alone).await?,
                Answer::Nothing | Answer::NotKept => {
                    return Err(Error::unexpected("the namespace", "attributes"));
                }
            }
        }
    }

    /// Tells with the gate held.
    async fn tell(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        told: &mut Told,
        occasion: Occasion<'_>,
    ) -> Result<Answer, Error> {
        let closes = told.write && matches!(occasion, Occasion::Close);
        let ino = inode.ino;
        let deadline = Instant::now() + self.outside.config.deadline;
        // Of cuts by others only those hear who have the file open.
        self.open_again(inode, told, deadline).await;
        let (mut untold, late, writes, (session, begun), upto, end) = {
            let mut state = locked(&inode.state);
            // Under the lock: what was lost with the session before is noted here then.
            let session = self.session.id();
            if state.been_cut.is_some() || state.end.is_adrift() || !self.session.is_settled(session) {
                return Ok(Answer::BeenCut);
            }
            state.unreported_since = None;
            state.telling = true;
            let begun = inode.era(session);
            let mut report = state.unreported.take();
            if let Some(report) = report.as_mut().filter(|_| !state.is_written()) {
                // The last ones are yet to come: they have the same time, and are to be noticed elsewhere.
                report.mtime = report.mtime.before();
            }
            // What is acknowledged is in the report, or was in an earlier one.
            let upto = self.stamps.load(Ordering::SeqCst);
            let end = report.map_or(0, |report| report.end);
            let knew = state.attr.ctime;
            state.end.tells(end, Telling::Report { upto, knew });
            (Untold { inode, report }, state.late, state.writes, (session, begun), upto, end)
        };
        let then = occasion.then(late);
        let request = match (untold.report, then) {
            (None, Some(then)) if !closes => FsRequest::SetAttr { ino, changes: then.changes },
            (None, None) if closes => FsRequest::Close { ino, access: Access::Write },
            (None, None) => return Ok(Answer::Nothing),
            (report, then) => {
                let report = report.unwrap_or(WriteReport::NOTHING);
                FsRequest::ReportWrite { ino, report, then, closes }
            }
        };
        let may = || {
            inode.not_forsaken(begun)?;
            // What was written in a session that is over may have been cut with it.
            if self.session.id() == session { Ok(()) } else { Err(Error::SessionOver) }
        };
        // Only they are answered by whether a quota is used up.
        let reports = matches!(request, FsRequest::ReportWrite { .. });
        let mut in_doubt = false;
        let answer = match request {
            FsRequest::Close { ino, access } => {
                self.tell_close(ino, access).await.and_then(|()| may()).map(|()| FsReply::Done)
            }
            request => self.fs_while(request, deadline, may, &mut in_doubt).await,
        };
        self.table.note_report();
        let mut state = locked(&inode.state);
        if !in_doubt && matches!(answer, Err(Error::SessionOver | Error::Deadline { .. })) {
            state.end.not_told(end);
        }
        // What was changed meanwhile is told the next time.
        let tells_all = |state: &State| state.late.map(|late| late.number) == late.map(|late| late.number);
        let reported = |state: &mut State, ctime| {
            let kept = state.held.cost();
            state.has_reported(upto, ctime);
            self.account_held(kept, state.held.cost());
        };
        match answer {
            Ok(FsReply::BeenCut { attr, size }) => {
                tracing::info!(inode = %ino, size, "the file was cut meanwhile: writing again what is behind that");
                state.absorb(&attr);
                state.cut_in_doubt = false;
                // What was appended comes behind the new end.
                state.has_told_end(0);
                state.end.lose();
                let stamp = self.stamps.load(Ordering::SeqCst);
                state.been_cut = Some(BeenCut { size, stamp, session_over: false });
                // What lies before it was written and is reported the next time; what lies behind it when it is written again.
                untold.report =
                    untold.report.take().into_iter().chain(state.unreported.take()).reduce(WriteReport::and);
                if let Some(report) = &mut untold.report {
                    *report = WriteReport { end: report.end.min(size), knew: attr.ctime, ..*report };
                }
                Ok(Answer::BeenCut)
            }
            Ok(reply) => {
                untold.report = None;
                if tells_all(&state) {
                    state.late = None;
                }
                if reports {
                    state.is_full = matches!(reply, FsReply::Full(_));
                }
                let answer = match reply {
                    FsReply::Attr(attr) | FsReply::Full(attr) => {
                        state.absorb_own(&attr);
                        state.own_mtime = Some(attr.mtime);
                        reported(&mut state, Some(attr.ctime));
                        Answer::Attr(attr)
                    }
                    _ => {
                        reported(&mut state, None);
                        Answer::Nothing
                    }
                };
                state.settle_pending(writes);
                state.has_told_end(end);
                if closes {
                    state.end.forget();
                }
                told.write &= !closes;
                Ok(answer)
            }
            // An inode that is gone has no size to be told.
            Err(error) if error.is_gone() => {
                untold.report = None;
                reported(&mut state, None);
                state.late = None;
                told.write &= !closes;
                state.settle_pending(writes);
                state.end.forget();
                Err(error)
            }
            Err(Error::SessionOver) => Ok(Answer::BeenCut),
            // Attributes that are told late have no caller who could hear of it.
            Err(Error::InDoubt) if !matches!(occasion, Occasion::Set(_)) => Ok(Answer::BeenCut),
            // What was written under a lost lock has no say in the file any more.
            Err(Error::LockLost) => {
                untold.report = None;
                Err(Error::LockLost)
            }
            Err(error) => {
                if closes {
                    // It may be closed by now: others may append where we did.
                    state.end.lose();
                }
                if state.late.is_some() {
                    state.unreported_since.get_or_insert_with(Instant::now);
                }
                // Not with the lock held: what is untold goes back.
                drop(state);
                Err(error)
            }
        }
    }
}

/// What the namespace answers.
pub(super) enum Answer {
    /// Nothing of use, or there was nothing to tell.
    Nothing,
    Attr(Attr),
    /// Nothing was done: others have cut the file.
    BeenCut,
    /// Nothing was done: what is gathered has to go to bricks first.
    NotKept,
}

/// Why the namespace is told.
pub(super) enum Occasion<'a> {
    /// Somebody wants it to know.
    Report,
    /// The last writing handle is gone.
    Close,
    /// Attributes are to be changed after what was written.
    Set(&'a AttrChanges),
}

impl Occasion<'_> {
    /// Attributes to be changed after what was written, with those that were to be told later.
    pub(super) fn then(&self, late: Option<Late>) -> Option<LateChanges> {
        match (late, self) {
            (None, Occasion::Set(changes)) => Some(LateChanges { changes: **changes, at: Timestamp::now() }),
            (Some(late), Occasion::Set(changes)) => {
                let at = Timestamp::now().max(late.at);
                Some(LateChanges { changes: joined(&late.changes, changes), at })
            }
            (late, _) => late.map(|late| LateChanges { changes: late.changes, at: late.at }),
        }
    }
}

/// A handle being closed: whatever interrupts that, it is closed afterwards, and what could
/// not be told is told in the background.
struct Closing<'a> {
    shared: &'a Shared,
    file: &'a File,
    counted: bool,
}

impl Closing<'_> {
    fn uncount(&mut self) {
        if !std::mem::replace(&mut self.counted, false) {
            return;
        }
        let mut state = locked(&self.file.inode.state);
        match self.file.told_as {
            Access::Read => state.readers -= 1,
            Access::Write => state.writers -= 1,
        }
    }
}

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.uncount();
        let inode = &self.file.inode;
        self.shared.close_later(inode);
        self.shared.leave(inode);
    }
}

/// A report on its way, one at a time; it goes back to the inode unless it was told.
pub(super) struct Untold<'a> {
    pub(super) inode: &'a OpenInode,
    pub(super) report: Option<WriteReport>,
}

impl Drop for Untold<'_> {
    fn drop(&mut self) {
        let mut state = locked(&self.inode.state);
        state.telling = false;
        if let Some(report) = self.report.take() {
            state.add_report(report);
        }
    }
}
