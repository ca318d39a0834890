//! Records when each service was last overloaded, so that the operations which wait for it do not time out.
//!
//! A service is overloaded if it answers [`Status::Overloaded`], or if it completes a request late. Both prove progress.
//!
//! 1. An operation times out only after a whole timeout without overload of the services that it waits for
//!    (`overloaded_bricks_fail_no_call`, `overloaded_leader_fails_no_call`).
//! 2. The overload of one brick extends no request to another (`overload_of_one_brick_hides_no_failure_of_another`).

use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use wire::id::BrickId;
use wire::net::CallError;
use wire::status::Status;

use super::retry::Retry;

/// Work that succeeds after this time shows overload.
const LATE_AFTER: Duration = Duration::from_secs(1);

/// What an operation waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Service {
    Namespace,
    Brick(BrickId),
    /// Any brick, or the client's own queue of writes.
    AnyBrick,
}

pub(super) fn is_overloaded(error: &CallError) -> bool {
    matches!(error, CallError::Status(Status::Overloaded(_)))
}

/// The last overload of each service.
#[derive(Debug)]
pub(crate) struct Overloads {
    /// The timeout of an operation.
    timeout: Duration,
    last_seen: Mutex<HashMap<Service, Instant>>,
}

impl Overloads {
    pub(super) fn new(timeout: Duration) -> Self {
        Overloads { timeout, last_seen: Mutex::default() }
    }

    pub(super) fn note(&self, service: Service) {
        let now = Instant::now();
        let mut last_seen = self.last_seen.lock();
        last_seen.insert(service, now);
        if matches!(service, Service::Brick(_)) {
            last_seen.insert(Service::AnyBrick, now);
        }
    }

    pub(super) fn note_answer<T>(&self, service: Service, answer: &Result<T, CallError>) {
        if answer.as_ref().is_err_and(is_overloaded) {
            self.note(service);
        }
    }

    /// Notes work that has just succeeded.
    pub(crate) fn note_success(&self, service: Service, begun: Instant) {
        if begun.elapsed() >= LATE_AFTER {
            self.note(service);
        }
    }

    pub(crate) fn is_recent(&self, service: Service, within: Duration) -> bool {
        self.last_seen.lock().get(&service).is_some_and(|seen| seen.elapsed() < within)
    }

    /// The deadline of an operation that waits for these services (rule 1).
    pub(crate) fn extended(&self, deadline: Instant, services: impl IntoIterator<Item = Service>) -> Instant {
        let last_seen = self.last_seen.lock();
        let times = services.into_iter().filter_map(|service| last_seen.get(&service));
        times.map(|seen| *seen + self.timeout).fold(deadline, Instant::max)
    }

    /// Applies rule 1 to the retries of an operation.
    pub(super) fn excuse(&self, retry: &mut Retry<'_>, services: impl IntoIterator<Item = Service>) {
        let deadline = self.extended(retry.deadline(), services);
        retry.extend_for_overload(deadline);
    }

    /// Waits for something that depends on other requests of this client. Returns `None` at the deadline.
    pub(crate) async fn wait<T>(&self, retry: &mut Retry<'_>, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let done = timeout_at(retry.deadline(), &mut work).await.ok();
            self.excuse(retry, [Service::Namespace, Service::AnyBrick]);
            if done.is_some() || Instant::now() >= retry.deadline() {
                return done;
            }
        }
    }
}
