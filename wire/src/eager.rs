//! Starts a future on the calling thread, and makes it a task only when it is first woken.
//!
//! Spawning a task from outside the runtime wakes two threads: a worker, and a second one that looks for more work.
//! That costs more than most requests do. A future that waits for a reply is woken by the worker that reads the reply,
//! and that worker runs it next.
//!
//! 1. No task exists until the future is woken (`waiting_future_is_no_task_until_woken`).
//! 2. A wake-up during the first poll is not lost (`wake_during_first_poll_is_kept`).
//! 3. A future that is woken after its runtime has stopped is dropped, but not by the waking thread, which may hold
//!    locks (`stopped_runtime_drops_future_on_another_thread`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

enum State {
    Polling,
    Waiting(Work),
    Woken,
}

struct Started {
    runtime: Handle,
    state: Mutex<State>,
}

impl Started {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn spawn(&self, work: Work) {
        self.runtime.spawn(Unpolled(Some(work)).run());
    }
}

impl Wake for Started {
    fn wake(self: Arc<Self>) {
        let before = std::mem::replace(&mut *self.state(), State::Woken);
        if let State::Waiting(work) = before {
            self.spawn(work);
        }
    }
}

/// A future on its way to its task. A stopped runtime drops it inside `spawn`.
struct Unpolled(Option<Work>);

impl Unpolled {
    async fn run(mut self) {
        if let Some(work) = self.0.take() {
            work.await;
        }
    }
}

impl Drop for Unpolled {
    fn drop(&mut self) {
        if let Some(work) = self.0.take()
            && let Err(error) = std::thread::Builder::new().spawn(move || drop(work))
        {
            tracing::debug!(%error, "no thread could drop the work of a stopped runtime");
        }
    }
}

/// Runs `work` on this thread until it first waits, and on `runtime` afterwards. It sees the caller's task-local values
/// until then.
pub fn start(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    start_boxed(runtime, Box::pin(work));
}

fn start_boxed(runtime: &Handle, mut work: Work) {
    let _context = runtime.enter();
    let started = Arc::new(Started { runtime: runtime.clone(), state: Mutex::new(State::Polling) });
    if work.as_mut().poll(&mut Context::from_waker(&Waker::from(started.clone()))).is_ready() {
        return;
    }
    let mut state = started.state();
    if matches!(*state, State::Woken) {
        drop(state);
        started.spawn(work);
    } else {
        *state = State::Waiting(work);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;
    use std::task::Poll;
    use std::thread::ThreadId;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn waiting_future_is_no_task_until_woken() {
        let (runtime, (wake, woken), (finish, finished)) =
            (Handle::current(), oneshot::channel(), oneshot::channel());
        start(&runtime, async {});
        start(&runtime, async { finish.send(woken.await).unwrap() });
        assert_eq!(runtime.metrics().num_alive_tasks(), 0);
        wake.send(7).unwrap();
        assert_eq!(runtime.metrics().num_alive_tasks(), 1);
        assert_eq!(finished.await, Ok(Ok(7)));
    }

    #[tokio::test]
    async fn wake_during_first_poll_is_kept() {
        let ((finish, finished), mut is_first) = (oneshot::channel(), true);
        let wakes_itself = std::future::poll_fn(move |context| {
            context.waker().wake_by_ref();
            if std::mem::take(&mut is_first) { Poll::Pending } else { Poll::Ready(()) }
        });
        start(&Handle::current(), async {
            wakes_itself.await;
            finish.send(()).unwrap();
        });
        assert_eq!(finished.await, Ok(()));
    }

    #[test]
    fn stopped_runtime_drops_future_on_another_thread() {
        struct ReportsDrop(mpsc::Sender<ThreadId>);
        impl Drop for ReportsDrop {
            fn drop(&mut self) {
                self.0.send(std::thread::current().id()).unwrap();
            }
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let ((wake, woken), (report, dropped)) = (oneshot::channel::<()>(), mpsc::channel());
        start(runtime.handle(), async {
            let _reports = ReportsDrop(report);
            woken.await.unwrap();
        });
        drop(runtime);
        wake.send(()).unwrap();
        assert_ne!(dropped.recv().unwrap(), std::thread::current().id());
    }
}
