//! The child processes of a polling loop. The owner starts each child that it wants and that is not listed.
//!
//! 1. A child stays listed for a pause after its start, which limits the rate of restarts (`ended_child_is_listed_for_the_pause`).
//! 2. Only [`Children::stop`] ends all children (`stop_terminates_and_waits`). Dropping the list leaves them running.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};

/// Child processes by a key.
#[derive(Debug)]
pub struct Children<K> {
    pause: Duration,
    /// Each child with the time of its start.
    listed: BTreeMap<K, (Child, Instant)>,
}

impl<K: Ord + Clone + Display> Children<K> {
    /// An empty list. `pause` is the least time for which a child is listed.
    pub fn new(pause: Duration) -> Self {
        Children { pause, listed: BTreeMap::new() }
    }

    /// Starts a child. No running child may have this key.
    pub fn start(&mut self, key: K, command: &mut Command) -> std::io::Result<()> {
        self.listed.insert(key, (command.spawn()?, Instant::now()));
        Ok(())
    }

    /// Whether the child is listed. It may have ended.
    pub fn contains(&self, key: &K) -> bool {
        self.listed.contains_key(key)
    }

    /// Whether the child is listed and has not ended.
    pub fn is_running(&mut self, key: &K) -> bool {
        self.listed.get_mut(key).is_some_and(|(child, _)| matches!(child.try_wait(), Ok(None)))
    }

    /// Removes the children that have ended and whose pause is over. Returns how they ended.
    pub fn reap(&mut self) -> Vec<(K, ExitStatus)> {
        let mut ended = Vec::new();
        self.listed.retain(|key, (child, started)| {
            match child.try_wait() {
                Ok(Some(status)) if started.elapsed() >= self.pause => ended.push((key.clone(), status)),
                Ok(_) => return true,
                Err(error) => tracing::warn!(child = %key, %error, "cannot wait for a child process"),
            }
            false
        });
        ended
    }

    /// Sends SIGTERM to the running children whose key `is_unwanted`.
    pub fn terminate(&mut self, is_unwanted: impl Fn(&K) -> bool) {
        for (key, (child, _)) in self.listed.iter_mut().filter(|(key, _)| is_unwanted(key)) {
            // The ID of a child that was waited for may belong to another process.
            if matches!(child.try_wait(), Ok(None))
                && let Err(error) = rustix::process::kill_process(Pid::from_child(child), Signal::TERM)
            {
                tracing::warn!(child = %key, %error, "cannot signal a child process");
            }
        }
    }

    /// Sends SIGTERM to all children, and waits for them without a time limit.
    pub fn stop(&mut self) {
        self.terminate(|_| true);
        for (key, (mut child, _)) in std::mem::take(&mut self.listed) {
            if let Err(error) = child.wait() {
                tracing::warn!(child = %key, %error, "cannot wait for a child process");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_child_is_listed_for_the_pause() -> std::io::Result<()> {
        let mut children = Children::new(Duration::MAX);
        children.start(1, &mut Command::new("false"))?;
        while children.is_running(&1) {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(children.reap().is_empty() && children.contains(&1));
        children.pause = Duration::ZERO;
        assert!(matches!(children.reap()[..], [(1, status)] if status.code() == Some(1)));
        assert!(!children.contains(&1));
        Ok(())
    }

    #[test]
    fn stop_terminates_and_waits() -> std::io::Result<()> {
        let (mut children, begun) = (Children::new(Duration::ZERO), Instant::now());
        children.start(1, Command::new("sleep").arg("60"))?;
        let pid = Pid::from_child(&children.listed[&1].0);
        assert!(children.reap().is_empty() && children.is_running(&1));
        children.stop();
        assert!(rustix::process::test_kill_process(pid).is_err() && begun.elapsed().as_secs() < 60);
        Ok(())
    }
}
