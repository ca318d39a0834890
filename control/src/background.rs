//! A thread that runs until its owner drops it.

use std::thread::JoinHandle;

use crate::stop::Stop;

/// Dropping it sets the thread's stop token and waits for the thread.
#[derive(Debug)]
pub(crate) struct Background {
    name: &'static str,
    done: Stop,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    pub fn start(
        name: &'static str,
        work: impl FnOnce(&Stop) + Send + 'static,
    ) -> std::io::Result<Background> {
        let done = Stop::new();
        let token = done.clone();
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || work(&token))?;
        Ok(Background { name, done, thread: Some(thread) })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.done.set();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(thread = self.name, "a thread has panicked");
        }
    }
}
