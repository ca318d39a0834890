//! Keeps apart the connections of the MPI programs that a step runs one after the other.
//!
//! When a connection closes, libpmix takes its rank out of every open fence, even if the client has finalized. A fence of the
//! next program would then complete without that rank, and give the others its old addresses.
//!
//! 1. Once a program ends, a new connection waits until libpmix has closed those of that program
//!    (`a_program_waits_for_the_connections_of_the_last_one`).

use parking_lot::{Condvar, Mutex};

#[derive(Default)]
pub struct Connections {
    state: Mutex<State>,
    all_closed: Condvar,
}

#[derive(Default)]
struct State {
    open: usize,
    is_program_ending: bool,
}

impl Connections {
    /// Runs `relay` as one connection.
    pub fn admit<T>(&self, relay: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        self.all_closed.wait_while(&mut state, |state| state.is_program_ending);
        state.open += 1;
        drop(state);

        let result = relay();

        let mut state = self.state.lock();
        state.open -= 1;
        if state.open == 0 {
            state.is_program_ending = false;
            self.all_closed.notify_all();
        }
        result
    }

    /// Says that the open connections belong to a program that ends.
    pub fn end_program(&self) {
        let mut state = self.state.lock();
        state.is_program_ending = state.open > 0;
    }
}
