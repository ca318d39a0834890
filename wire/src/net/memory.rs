//! The in-process transport. It uses no sockets, so tests are deterministic and can pause the clock.
//!
//! It encodes and checks the handshake like the other transports, and has the same limits. It has no TLS, so the
//! server trusts the identity that the caller states.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::endpoint::Endpoint;
use crate::frame::Frame;
use crate::handshake::{Hello, Identity};
use crate::net::error::{Delivery, NetError};
use crate::net::pool::check_answer;
use crate::net::serving::{Outcome, ServingShared};
use crate::net::{Context, Peer};

/// The simulated delays and faults of one in-memory call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Fate {
    /// When the service receives the request. `None` means never. A late request is delivered even if the call has
    /// already failed at the caller.
    pub arrives_after: Option<Duration>,
    /// The delay of the reply.
    pub reply_after: Duration,
    /// When the call fails with a broken connection, unless the reply has arrived by then.
    pub breaks_after: Option<Duration>,
}

/// Decides the delays and faults of a hub's calls.
pub trait FaultSchedule: Send + Sync + 'static {
    /// The fate of a call from `from` to the service with the number `to`.
    fn fate(&self, from: &Identity, to: u64) -> Fate;

    /// Sees each call when it is sent, and again when its service has replied.
    fn observe(&self, _call: &Observed<'_>) {}
}

/// An in-memory call, as a [`FaultSchedule`] sees it.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    /// The caller and its connection.
    pub from: &'a Peer,
    /// The number of the service.
    pub to: u64,
    /// When the caller sent the request.
    pub sent_at: Instant,
    /// The request.
    pub request: &'a Frame,
    /// The reply, once there is one.
    pub reply: Option<&'a Frame>,
}

/// The registry of in-memory services, by number. Clones are cheap and share the registry.
#[derive(Clone, Default)]
pub struct MemoryHub {
    listeners: Arc<Mutex<BTreeMap<u64, Arc<ServingShared>>>>,
    faults: Option<Arc<dyn FaultSchedule>>,
}

impl std::fmt::Debug for MemoryHub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryHub").finish_non_exhaustive()
    }
}

impl MemoryHub {
    /// An empty hub.
    pub fn new() -> MemoryHub {
        MemoryHub::default()
    }

    /// An empty hub whose calls are lost, delayed or interrupted according to a fault schedule.
    pub fn with_weather(faults: Arc<dyn FaultSchedule>) -> MemoryHub {
        MemoryHub { faults: Some(faults), ..MemoryHub::default() }
    }

    fn listeners(&self) -> parking_lot::MutexGuard<'_, BTreeMap<u64, Arc<ServingShared>>> {
        self.listeners.lock()
    }

    /// Registers a listener at `number`, or after the highest one if `number` is 0. `None` if the number is in use.
    pub(crate) fn insert(&self, number: u64, shared: Arc<ServingShared>) -> Option<u64> {
        let mut listeners = self.listeners();
        let number = match number {
            0 => listeners.last_key_value().map_or(1, |(last, _)| last + 1),
            _ if listeners.contains_key(&number) => return None,
            _ => number,
        };
        listeners.insert(number, shared);
        Some(number)
    }

    /// Whether a service has this number.
    pub(crate) fn listens(&self, number: u64) -> bool {
        self.listeners().contains_key(&number)
    }

    /// Removes `shared` from `number`, if it is still registered there.
    pub(crate) fn remove(&self, number: u64, shared: &Arc<ServingShared>) {
        let mut listeners = self.listeners();
        if listeners.get(&number).is_some_and(|found| Arc::ptr_eq(found, shared)) {
            listeners.remove(&number);
        }
    }
}

/// The caller's end of an in-memory connection.
pub(crate) struct MemoryLink {
    to: Endpoint,
    peer: Arc<Peer>,
    listener: Arc<ServingShared>,
    slots: Arc<Semaphore>,
    in_flight: AtomicUsize,
    /// The caller, the service's number and the hub's fault schedule, if it has one.
    faults: Option<(Identity, u64, Arc<dyn FaultSchedule>)>,
}

impl MemoryLink {
    /// Finds the listener and performs the handshake.
    pub(crate) fn connect(context: &Context, number: u64, hello: &Hello) -> Result<MemoryLink, NetError> {
        let to = Endpoint::Memory(number);
        let listener =
            context.hub.listeners().get(&number).cloned().ok_or_else(|| NetError::Unreachable {
                to,
                detail: "no service has this number".to_owned(),
            })?;
        let Some((answer, version)) = listener.answer_hello(&hello.encode(), &context.identity, "memory")
        else {
            return Err(NetError::Unreachable { to, detail: "no answer".to_owned() });
        };
        check_answer(&to, hello, &answer.encode(version), None)?;
        Ok(MemoryLink {
            to,
            peer: listener.new_peer(context.holder, format!("memory of {}", context.identity.node), version),
            slots: Arc::new(Semaphore::new(listener.config().calls_in_progress.max(1))),
            listener,
            in_flight: AtomicUsize::new(0),
            faults: context.hub.faults.clone().map(|faults| (context.identity, number, faults)),
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.listener.is_running() && !self.listener.is_outdated(&self.peer)
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub(crate) async fn call(&self, request: Frame, deadline: Instant) -> Result<Frame, NetError> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let _count = Decrement(&self.in_flight);
        let to = self.to;
        let late = |delivery| move |_| NetError::Deadline { to, delivery };
        let slot = timeout_at(deadline, self.slots.clone().acquire_owned())
            .await
            .map_err(late(Delivery::NotSent))?;
        if deadline <= Instant::now() {
            return Err(NetError::Deadline { to, delivery: Delivery::NotSent });
        }
        let lost =
            |detail: &str| NetError::Closed { to, delivery: Delivery::Sent, detail: detail.to_owned() };
        let (answer, reply) = oneshot::channel();
        let (listener, peer) = (self.listener.clone(), self.peer.clone());
        let mut breaks_at = None;
        match &self.faults {
            None => {
                let Some(work) = listener.begin(&peer) else { return Err(NetError::Stopping { to }) };
                tokio::spawn(async move {
                    let outcome = listener.run(peer, request).await;
                    // Fails if the caller has abandoned the call.
                    let _ = answer.send(outcome);
                    drop((slot, work));
                });
            }
            Some((from, number, faults)) => {
                let fate = faults.fate(from, *number);
                let (faults, number, sent_at) = (faults.clone(), *number, Instant::now());
                faults.observe(&Observed {
                    from: &peer,
                    to: number,
                    sent_at,
                    request: &request,
                    reply: None,
                });
                breaks_at = fate.breaks_after.map(|after| Instant::now() + after);
                tokio::spawn(async move {
                    match fate.arrives_after {
                        None => {
                            // The request is lost, so the caller waits until its deadline.
                            drop(slot);
                            tokio::time::sleep_until(deadline).await;
                            drop(answer);
                            return;
                        }
                        Some(Duration::ZERO) => {}
                        Some(after) => sleep(after).await,
                    }
                    // If the service has stopped meanwhile, the caller sees a call that was interrupted.
                    let Some(work) = listener.begin(&peer) else { return };
                    let outcome = listener.run(peer.clone(), request.clone()).await;
                    if let Outcome::Reply(reply) = &outcome {
                        let (from, request, reply) = (&*peer, &request, Some(reply));
                        faults.observe(&Observed { from, to: number, sent_at, request, reply });
                    }
                    if !fate.reply_after.is_zero() {
                        sleep(fate.reply_after).await;
                    }
                    let _ = answer.send(outcome);
                    drop((slot, work));
                });
            }
        }
        let until = breaks_at.map_or(deadline, |at| at.min(deadline));
        match timeout_at(until, reply).await {
            Err(_) if until < deadline => Err(lost("the connection broke")),
            Err(elapsed) => Err(late(Delivery::Sent)(elapsed)),
            // The other transports have closed such a connection.
            Ok(_) if self.listener.is_outdated(&self.peer) => Err(lost("the cluster version has risen")),
            Ok(Ok(Outcome::Reply(reply))) => Ok(reply),
            Ok(Ok(Outcome::Lost) | Err(_)) => Err(lost("the service lost the call")),
            Ok(Ok(Outcome::Stopped)) => Err(lost("the service stopped")),
        }
    }
}

/// Decrements a counter when dropped.
pub(crate) struct Decrement<'a>(pub(crate) &'a AtomicUsize);

impl Drop for Decrement<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
