//! Selects requests to the mock namespace, and delays them or their replies.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::watch;
use wire::meta::{Flush, FsRequest, LeaseRequest, Storage};

use crate::cluster::until;

pub type IsCall = fn(&FsRequest) -> bool;

pub fn as_flush(request: &FsRequest) -> Option<&Flush> {
    if let FsRequest::Lease(LeaseRequest::Flush(flush)) = request { Some(flush) } else { None }
}

pub fn is_flush(request: &FsRequest) -> bool {
    as_flush(request).is_some()
}

pub fn is_inline_flush(request: &FsRequest) -> bool {
    as_flush(request).is_some_and(|flush| matches!(flush.storage, Some(Storage::Inline(_))))
}

pub fn is_truncation(request: &FsRequest) -> bool {
    as_flush(request).and_then(|flush| flush.then).is_some_and(|then| then.changes.size.is_some())
}

pub fn is_acquire(request: &FsRequest) -> bool {
    matches!(request, FsRequest::Lease(LeaseRequest::Acquire { .. }))
}

pub fn is_release(request: &FsRequest) -> bool {
    matches!(request, FsRequest::Lease(LeaseRequest::Release(_)))
}

pub fn is_opens(request: &FsRequest) -> bool {
    matches!(request, FsRequest::Lease(LeaseRequest::Opens { .. }))
}

pub fn is_stat(request: &FsRequest) -> bool {
    matches!(request, FsRequest::GetAttr { .. } | FsRequest::Lookup { .. })
}

/// The point at which a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Request,
    Reply,
}

pub struct Gate {
    stage: Stage,
    is_call: IsCall,
    caught: AtomicU64,
    is_open: watch::Sender<bool>,
}

/// Delays requests until it is dropped.
pub struct Hold(Arc<Gate>);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.is_open.send_replace(true);
    }
}

impl Hold {
    /// How many requests it has delayed.
    pub fn caught(&self) -> u64 {
        self.0.caught.load(Ordering::SeqCst)
    }

    pub async fn until_caught(&self) {
        until("a request to be held", || self.caught() > 0).await;
    }

    /// Ends the delay, and returns when the namespace has answered the delayed requests.
    pub async fn finish(self) {
        self.0.is_open.send_replace(true);
        until("the held requests to be answered", || Arc::strong_count(&self.0) == 1).await;
    }
}

#[derive(Default)]
pub struct Holds(Mutex<Vec<Weak<Gate>>>);

impl Holds {
    pub fn add(&self, stage: Stage, is_call: IsCall) -> Hold {
        let gate =
            Arc::new(Gate { stage, is_call, caught: AtomicU64::new(0), is_open: watch::Sender::new(false) });
        self.0.lock().unwrap().push(Arc::downgrade(&gate));
        Hold(gate)
    }

    /// Waits for the holds that select a request. [`Hold::finish`] waits until the result is dropped.
    pub async fn pass(&self, stage: Stage, request: &FsRequest) -> Vec<Arc<Gate>> {
        let mut gates: Vec<_> = self.0.lock().unwrap().iter().filter_map(Weak::upgrade).collect();
        gates.retain(|gate| gate.stage == stage && (gate.is_call)(request));
        for gate in &gates {
            gate.caught.fetch_add(1, Ordering::SeqCst);
            gate.is_open.subscribe().wait_for(|is_open| *is_open).await.unwrap();
        }
        gates
    }
}
