//! The table of the kernel's file handles.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::saved::HandoverError;

/// Open objects by handle number. A number is never reused.
#[derive(Debug)]
pub(super) struct Handles<T> {
    next: AtomicU64,
    open: RwLock<HashMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self::starting_at(1)
    }
}

impl<T> Handles<T> {
    pub(super) fn starting_at(first: u64) -> Self {
        Self { next: AtomicU64::new(first), open: RwLock::default() }
    }

    pub(super) fn insert(&self, value: Arc<T>) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.write().insert(number, value);
        number
    }

    pub(super) fn get(&self, handle: u64) -> Option<Arc<T>> {
        self.open.read().get(&handle).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<T>> {
        self.open.read().values().cloned().collect()
    }

    pub(super) fn remove(&self, handle: u64) -> Option<Arc<T>> {
        self.open.write().remove(&handle)
    }
}

/// A table on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedHandles<S> {
    next: u64,
    open: Vec<(u64, S)>,
}

impl<T> Handles<T> {
    pub(super) fn save<S>(&self, mut save: impl FnMut(&Arc<T>) -> S) -> SavedHandles<S> {
        let Handles { next, open } = self;
        let open = open.read();
        let open = open.iter().map(|(number, value)| (*number, save(value))).collect();
        SavedHandles { next: next.load(Ordering::Relaxed), open }
    }

    pub(super) fn restore<S>(
        &self,
        saved: SavedHandles<S>,
        restore: impl Fn(S) -> Result<Arc<T>, HandoverError>,
    ) -> Result<(), HandoverError> {
        self.next.store(saved.next, Ordering::Relaxed);
        let mut open = self.open.write();
        for (number, value) in saved.open {
            open.insert(number, restore(value)?);
        }
        Ok(())
    }
}
