//! Passes to a successor process what remains after all delegations are released. It numbers its steps from 1 again, in
//! an incarnation of its own.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::ReservedInodes;

use super::losses::Lost;
use super::{Delegations, State};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedDelegations {
    /// The first number and the count of each reserved batch.
    numbers: Vec<(Ino, u32)>,
    numbers_of: u64,
    /// For how long no delegation may be acquired.
    pause: Duration,
    losses: Lost,
}

impl Delegations {
    /// Whether the client has no delegation and no unflushed step.
    pub(crate) fn are_released(&self) -> bool {
        let state = self.state.lock();
        state.roots.is_empty() && state.taking.is_empty() && state.giving.is_empty() && state.untold() == 0
    }

    pub(crate) fn save(&self) -> SavedDelegations {
        let Delegations {
            state,
            losses,
            life: _,
            is_wanted: _,
            has_any: _,
            told: _,
            deposited: _,
            untold: _,
            hurry: _,
            task: _,
            settled: _,
        } = self;
        let State {
            numbers,
            numbers_of,
            not_before,
            // These are empty, or only describe the steps of this incarnation.
            session: _,
            trees: _,
            roots: _,
            steps: _,
            telling: _,
            sealed: _,
            taken: _,
            operations: _,
            last_of: _,
            is_urgent: _,
            taking: _,
            spoiled: _,
            giving: _,
            tasks: _,
            dropped: _,
            // Predictions.
            changing: _,
            removals: _,
        } = &*state.lock();
        SavedDelegations {
            numbers: numbers.iter().map(|batch| (batch.first, batch.count)).collect(),
            numbers_of: *numbers_of,
            pause: not_before.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now())),
            losses: losses.save(),
        }
    }

    pub(crate) fn restore(&self, SavedDelegations { numbers, numbers_of, pause, losses }: SavedDelegations) {
        self.losses.restore(losses);
        let mut state = self.state.lock();
        state.numbers = numbers.into_iter().map(|(first, count)| ReservedInodes { first, count }).collect();
        state.numbers_of = numbers_of;
        state.not_before = Some(Instant::now() + pause);
    }
}
