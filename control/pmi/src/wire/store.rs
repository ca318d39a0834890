//! The keys and values of PMI on one host. A fence copies the new ones to every host, so no reading needs the hub.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::mapping;
use crate::link::Link;
use crate::message::{DATA_BYTES_MAX, Fence, too_much_data};

/// A value that only the tasks of one host see.
struct HostValue {
    /// The number of the program that has put it. A later program must wait for its own.
    program: u32,
    value: String,
}

#[derive(Default)]
struct State {
    values: HashMap<String, String>,
    /// The values that this host has put since its last fence.
    unsent: BTreeMap<String, String>,
    host_values: HashMap<String, HostValue>,
    /// The size of the three maps.
    bytes: usize,
    /// The tasks that wait in the open fence.
    arrived: usize,
    completed_fences: u64,
    is_closed: bool,
}

impl State {
    /// Counts a key whose value has been set.
    fn account(&mut self, key: &str, new: &str, old: Option<String>) -> Result<(), String> {
        self.bytes += key.len() + new.len();
        self.bytes -= old.map_or(0, |old| key.len() + old.len());
        if self.bytes > DATA_BYTES_MAX { Err(too_much_data()) } else { Ok(()) }
    }
}

pub struct Store {
    link: Arc<Link>,
    state: Mutex<State>,
    changed: Condvar,
    mapping: OnceLock<Option<String>>,
}

impl Store {
    pub fn new(link: Arc<Link>) -> Store {
        Store { link, state: Mutex::default(), changed: Condvar::new(), mapping: OnceLock::new() }
    }

    pub fn put(&self, key: &str, value: &str) -> Result<(), String> {
        let mut state = self.state.lock();
        let old = state.unsent.insert(key.to_owned(), value.to_owned());
        state.account(key, value, old)
    }

    /// An unsent value replaces no other, because a slower task may still need that.
    pub fn get(&self, key: &str) -> Option<String> {
        if key == mapping::KEY {
            return self.mapping.get_or_init(|| mapping::of(&self.link.plan)).clone();
        }
        let state = self.state.lock();
        state.values.get(key).or(state.unsent.get(key)).cloned()
    }

    pub fn put_on_host(&self, program: u32, key: &str, value: &str) -> Result<(), String> {
        let mut state = self.state.lock();
        let old = state.host_values.insert(key.to_owned(), HostValue { program, value: value.to_owned() });
        self.changed.notify_all();
        state.account(key, value, old.map(|old| old.value))
    }

    pub fn get_on_host(&self, program: u32, key: &str, waits: bool) -> Option<String> {
        let find = |state: &State| {
            state
                .host_values
                .get(key)
                .filter(|found| found.program == program)
                .map(|found| found.value.clone())
        };
        let is_alone = self.link.plan.own_host().ranks.len() == 1;
        find(&self.wait_until(|state| !waits || is_alone || find(state).is_some()))
    }

    pub fn completed_fences(&self) -> u64 {
        self.state.lock().completed_fences
    }

    /// Returns when all tasks of the step have called it.
    pub fn fence(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        let number = state.completed_fences;
        state.arrived += 1;
        if state.arrived == self.link.plan.own_host().ranks.len() {
            state.arrived = 0;
            let unsent = std::mem::take(&mut state.unsent);
            state.bytes -= unsent.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            drop(state);
            let data = postcard::to_vec(&unsent).map_err(|error| error.to_string())?;
            if let Some(all) = self.link.arrive(Fence::Pmi, data) {
                self.complete_fence(&all)?;
            }
        } else {
            drop(state);
        }
        match self.wait_until(|state| state.completed_fences > number).is_closed {
            true => Err("the step has ended".into()),
            false => Ok(()),
        }
    }

    /// `data` has one map from each host.
    pub fn complete_fence(&self, mut data: &[u8]) -> Result<(), String> {
        let mut state = self.state.lock();
        while !data.is_empty() {
            let (values, rest) = postcard::take_from_bytes::<BTreeMap<&str, &str>>(data)
                .map_err(|error| format!("the data of a PMI fence cannot be read: {error}"))?;
            for (key, value) in values {
                let old = state.values.insert(key.to_owned(), value.to_owned());
                state.account(key, value, old)?;
            }
            data = rest;
        }
        state.completed_fences += 1;
        self.changed.notify_all();
        Ok(())
    }

    /// Ends all waiting.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    fn wait_until(&self, is_ready: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| !state.is_closed && !is_ready(state));
        state
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    fn store() -> Store {
        Store::new(Arc::new(Link::new(Plan::of(&[&[0]]), |_| panic!("one host needs no hub"))))
    }

    #[test]
    fn a_later_program_neither_changes_nor_sees_the_values_of_an_earlier_one() {
        let store = store();
        store.put("key", "old").unwrap();
        store.fence().unwrap();
        store.put("key", "new").unwrap();
        assert_eq!(store.get("key").unwrap(), "old");
        store.fence().unwrap();
        assert_eq!(store.get("key").unwrap(), "new");
        store.put_on_host(1, "key", "old").unwrap();
        assert_eq!(
            [1, 2].map(|program| store.get_on_host(program, "key", false)),
            [Some("old".into()), None]
        );
    }

    #[test]
    fn the_limit_counts_only_values_that_are_kept() {
        let store = store();
        store.state.lock().bytes = DATA_BYTES_MAX - 10;
        for _ in 0..5 {
            store.put("k", "1234").unwrap();
            store.fence().unwrap();
        }
        assert_eq!(store.put("l", "12345"), Err(too_much_data()));
    }
}
