//! The log of a server that runs without Raft. One thread applies all queued commands as a batch, flushes the database's
//! write-ahead log once, and replies. The commands that arrive during the flush form the next batch.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{debug, error};
use wire::net::BoxFuture;
use wire::status::Status;

use crate::command::effects::Effects;
use crate::command::{Command, LogIndex};
use crate::config::{BATCH_COMMANDS, QUEUE_COMMANDS};
use crate::error::Error;
use crate::log::{Committed, Leadership, Log};
use crate::machine::Machine;
use crate::metrics::Metrics;
use crate::store::Write;

type Waiting = (Command, oneshot::Sender<Result<Committed, Status>>);

/// The log of a single server. Dropping it waits until the queued commands are applied.
pub struct Solo {
    queue: Mutex<Option<mpsc::Sender<Waiting>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    leadership: watch::Sender<Leadership>,
}

impl Solo {
    /// Starts the thread. `observe` receives the effects of each batch before its callers get their replies.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start<S: Write + Send + Sync + 'static>(
        machine: Machine<S>,
        metrics: Arc<Metrics>,
        observe: impl FnMut(Effects) + Send + 'static,
    ) -> Result<Self, Error> {
        let (queue, waiting) = mpsc::channel(QUEUE_COMMANDS);
        let thread = std::thread::Builder::new()
            .name("namespace-log".to_owned())
            .spawn(move || run(machine, waiting, &metrics, observe))
            .map_err(Error::Thread)?;
        Ok(Self {
            queue: Mutex::new(Some(queue)),
            thread: Mutex::new(Some(thread)),
            leadership: watch::Sender::new(Leadership::Leading { term: 0 }),
        })
    }

    /// Closes the queue. The first call returns the thread to join.
    fn close(&self) -> Option<JoinHandle<()>> {
        drop(self.queue.lock().take());
        self.thread.lock().take()
    }

    fn queue(&self) -> Option<mpsc::Sender<Waiting>> {
        self.queue.lock().clone()
    }

    /// Applies the queued commands, and returns when the thread has dropped the machine. Later proposals get `Busy`.
    pub async fn stop(&self) {
        if let Some(thread) = self.close()
            && tokio::task::spawn_blocking(move || thread.join()).await.is_err()
        {
            error!("could not join the log's thread");
        }
    }
}

impl Drop for Solo {
    fn drop(&mut self) {
        // The database must be closed before the process exits, or its threads would use destroyed globals. The log's
        // thread never drops the log, so it cannot join itself here.
        if let Some(thread) = self.close()
            && thread.join().is_err()
        {
            error!("the log's thread panicked");
        }
    }
}

impl Log for Solo {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Committed, Status>> {
        Box::pin(async move {
            let queue = self.queue().ok_or(Status::Busy)?;
            let (answer, result) = oneshot::channel();
            queue.send((command, answer)).await.map_err(|_| Status::Busy)?;
            drop(queue);
            result.await.unwrap_or(Err(Status::Busy))
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), Status>> {
        // The store of a single server has every acknowledged command.
        Box::pin(std::future::ready(Ok(())))
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }
}

fn run<S: Write>(
    mut machine: Machine<S>,
    mut waiting: mpsc::Receiver<Waiting>,
    metrics: &Metrics,
    mut observe: impl FnMut(Effects),
) {
    let mut broken = false;
    while let Some(first) = waiting.blocking_recv() {
        let mut callers = Vec::with_capacity(16);
        let mut entries = Vec::with_capacity(16);
        let mut next = Some(first);
        let mut index = machine.applied();
        while let Some((command, caller)) = next {
            index = LogIndex(index.0 + 1);
            entries.push((index, command));
            callers.push(caller);
            next = if entries.len() < BATCH_COMMANDS { waiting.try_recv().ok() } else { None };
        }
        let begun = Instant::now();
        let applied = if broken { None } else { Some(machine.apply(&entries)) };
        let answers = match applied {
            Some(Ok(applied)) => {
                metrics.batch(entries.len(), begun.elapsed());
                observe(applied.effects);
                let indexes = entries.iter().map(|(index, _)| *index);
                indexes.zip(applied.answers).map(|(index, answer)| Ok(Committed { index, answer })).collect()
            }
            Some(Err(failure)) => {
                // Only a restart can tell how much of the batch reached the disk.
                error!(error = %failure, "the namespace's store failed; nothing can be changed until it is restarted");
                observe(Effects { failed: Some(failure.to_string()), ..Effects::default() });
                broken = true;
                vec![Err(Status::DiskFailed); callers.len()]
            }
            None => vec![Err(Status::DiskFailed); callers.len()],
        };
        for (caller, answer) in callers.into_iter().zip(answers) {
            if caller.send(answer).is_err() {
                debug!("a caller did not wait for its reply");
            }
        }
    }
}
