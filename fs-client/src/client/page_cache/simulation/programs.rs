//! The programs on both machines. Each shows its calls to the judge.

use std::io;
use std::sync::Arc;

use super::PAGE_CELLS;
use super::cluster::Edit;
use super::judge::{ChangeId, Machine, Start};
use super::kernel::Linux;
use super::mount::Asker;
use super::pages::ALL_CELLS;
use super::reading::OpenFile;
use super::schedule::Step;

/// Offsets and new sizes lie below this.
const FILE_CELLS: usize = 3 * PAGE_CELLS;
/// The calls of one program.
const CALLS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Reader,
    /// It takes a lock, and loads through a mapping.
    Mapper,
    Writer,
    DirectWriter,
    Appender,
    Truncator,
    /// It calls `stat`, looks the file up, and changes its mode.
    Inspector,
    /// It writes, appends and truncates on another machine.
    Elsewhere,
}

impl Program {
    pub(super) const ALL: [Program; 8] = [
        Program::Reader,
        Program::Mapper,
        Program::Writer,
        Program::DirectWriter,
        Program::Appender,
        Program::Truncator,
        Program::Inspector,
        Program::Elsewhere,
    ];

    pub(super) async fn run(self, linux: Arc<Linux>) {
        let writes = !matches!(self, Program::Reader | Program::Mapper);
        let needs_handle = !matches!(self, Program::Inspector | Program::Elsewhere);
        let mut open = None;
        for call in 1..=CALLS {
            linux.schedule().before_call().await;
            if needs_handle && open.is_none() {
                open = Some(linux.open(writes, self != Program::DirectWriter).await);
            }
            linux.schedule().note("called", self);
            if let Err(error) = self.call(&linux, open.as_ref()).await {
                linux.cluster.judge.lock().fail(format!("a call of the {self:?} failed: {error}"));
            }
            if let Some(violation) = &linux.cluster.judge.lock().violation {
                return linux.schedule().note("stopped, because", violation);
            }
            if let Some(file) = open.take_if(|_| call == CALLS || linux.schedule().one_in(4)) {
                linux.close(file, writes);
            }
        }
    }

    async fn call(self, linux: &Arc<Linux>, file: Option<&OpenFile>) -> io::Result<()> {
        // Few calls leave a hole, because its zeros would hide wrong ones.
        let reach = if linux.schedule().one_in(8) { FILE_CELLS } else { linux.cluster.size() + 1 };
        let offset = linux.schedule().below(reach.min(FILE_CELLS));
        let len = 1 + linux.schedule().below(PAGE_CELLS + 2);
        let choice = linux.schedule().below(6);
        let machine = match self {
            Program::Reader => return linux.judge_read(file.unwrap()).await,
            Program::Mapper => return linux.judge_loads(file.unwrap()).await,
            Program::Inspector if choice < 3 => return linux.getattr(Asker::Lookup).await.map(drop),
            Program::Inspector if choice < 5 => return linux.getattr(Asker::Stat).await.map(drop),
            Program::Elsewhere => Machine::Other,
            _ => Machine::This,
        };
        let change = linux.cluster.judge.lock().begin_change(machine);
        match self {
            Program::Writer => linux.write(change, offset..offset + len).await,
            Program::DirectWriter => linux.write_direct(change, Some(offset), len).await,
            Program::Appender => linux.write_direct(change, None, len).await,
            Program::Truncator => linux.setattr(change, Some(offset)).await,
            Program::Inspector => linux.setattr(change, None).await,
            _ if choice == 0 => linux.change_elsewhere(change, Edit::Write { offset, len }).await,
            _ if choice < 4 => linux.change_elsewhere(change, Edit::Append { len }).await,
            _ => linux.change_elsewhere(change, Edit::Truncate { size: offset }).await,
        }
        linux.cluster.judge.lock().end_change(change);
        linux.schedule().note("returned from change", change);
        Ok(())
    }
}

impl Linux {
    async fn open(&self, writes: bool, may_keep: bool) -> OpenFile {
        self.getattr(Asker::Lookup).await.unwrap();
        let is_kept = self.request(self.mount.open(writes, may_keep)).await;
        self.schedule().note(if is_kept { "opened with the pages" } else { "opened" }, ());
        if !is_kept {
            self.invalidate(ALL_CELLS).await;
        }
        OpenFile::default()
    }

    fn close(self: &Arc<Self>, file: OpenFile, writes: bool) {
        let linux = self.clone();
        self.schedule().spawn(async move {
            drop(file.write().await);
            linux.schedule().before(Step::Request).await;
            linux.schedule().note("released", ());
            linux.mount.release(writes);
        });
    }

    async fn change_elsewhere(&self, change: ChangeId, edit: Edit) {
        if self.schedule().one_in(2) {
            self.mount.recall();
            self.schedule().before(Step::Network).await;
        }
        self.mount.recall();
        self.cluster.change_elsewhere(change, edit);
        self.schedule().before(Step::Network).await;
    }

    async fn judge_read(self: &Arc<Self>, file: &OpenFile) -> io::Result<()> {
        let offset = self.schedule().below(2) * self.schedule().below(FILE_CELLS);
        let cells = offset..offset + 1 + self.schedule().below(2 * FILE_CELLS);
        let start = self.cluster.judge.lock().begin_read();
        let mut seen = Vec::new();
        let outcome = self.read(file, cells.clone(), &mut seen).await;
        self.schedule().note("read", format_args!("{cells:?}: {seen:?}"));
        // The cell after the last one has to lie past the end of the file.
        for (index, cell) in cells.enumerate().take(seen.len() + usize::from(outcome.is_ok())) {
            self.cluster.judge.lock().check_read(&start, cell, seen.get(index).copied());
        }
        self.judge_failure(&start, outcome)
    }

    async fn judge_loads(self: &Arc<Self>, file: &OpenFile) -> io::Result<()> {
        let start = self.cluster.judge.lock().begin_read();
        self.request(self.mount.after_grant()).await.map_err(io::Error::other)?;
        for cell in self.schedule().below(2) * self.schedule().below(FILE_CELLS)..FILE_CELLS {
            match self.load(file, cell).await {
                Ok(seen) => {
                    self.schedule().note("loaded", format_args!("{cell}: {seen:?}"));
                    self.cluster.judge.lock().check_load(&start, cell, seen);
                }
                Err(error) => return self.judge_failure(&start, Err(error)),
            }
        }
        Ok(())
    }

    fn judge_failure(&self, start: &Start, outcome: io::Result<()>) -> io::Result<()> {
        if outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
            self.cluster.judge.lock().check_interruption(start);
            return Ok(());
        }
        outcome
    }
}
