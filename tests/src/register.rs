//! Checks that the history of a register is linearizable, given that every write has a unique value.
//!
//! The method is that of Gibbons and Korach ("Testing Shared Memories", 1997). A write and the reads of its value are
//! adjacent in any linearization. Each such group has an earliest return and a latest call. If the return comes first,
//! the register holds the value between the two. Otherwise the group can take effect at any point between them.

use std::collections::HashMap;
use std::fmt::Debug;

use anyhow::{Context, Result, ensure};

use crate::history::Call;

/// What a call did to the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It stored this value.
    Write(u64),
    /// It returned this value.
    Read(u64),
}

/// A write and the reads of its value.
#[derive(Debug)]
struct Group<'a, T> {
    write: &'a Call<T>,
    first_return: &'a Call<T>,
    last_call: &'a Call<T>,
}

/// Fails with the calls that fit no order. The history must include the write of the initial value.
pub fn check<T: Debug>(calls: &[Call<T>], access: impl Fn(&T) -> Access) -> Result<()> {
    let mut groups = HashMap::new();
    for write in calls {
        if let Access::Write(value) = access(&write.what) {
            let earlier = groups.insert(value, Group { write, first_return: write, last_call: write });
            ensure!(earlier.is_none(), "the value of {write:?} is not unique");
        }
    }
    for read in calls {
        let Access::Read(value) = access(&read.what) else { continue };
        let group = groups.get_mut(&value).with_context(|| format!("no write has the value of {read:?}"))?;
        ensure!(group.write.begun <= read.ended, "{read:?} returned before {:?} began", group.write);
        if read.ended < group.first_return.ended {
            group.first_return = read;
        }
        if read.begun > group.last_call.begun {
            group.last_call = read;
        }
    }
    let (mut lasting, brief): (Vec<_>, Vec<_>) =
        groups.into_values().partition(|group| group.first_return.ended < group.last_call.begun);
    lasting.sort_by_key(|group| group.first_return.ended);
    for (earlier, later) in lasting.iter().zip(lasting.iter().skip(1)) {
        ensure!(
            earlier.last_call.begun <= later.first_return.ended,
            "the register has two values at once:\n{earlier:?}\n{later:?}"
        );
    }
    for inner in &brief {
        let before = lasting.partition_point(|group| group.first_return.ended < inner.last_call.begun);
        if let Some(outer) = lasting[..before].last() {
            ensure!(
                outer.last_call.begun <= inner.first_return.ended,
                "a value was read after it was overwritten:\n{outer:?}\n{inner:?}"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::Access::{Read, Write};
    use super::*;

    /// The register holds 0 from second 1 on.
    fn fits(calls: &[(u64, u64, Access)]) -> bool {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let calls = [(0, 1, Write(0))].into_iter().chain(calls.iter().copied());
        let calls = calls.map(|(begun, ended, what)| Call { begun: at(begun), ended: at(ended), what });
        check(&calls.collect::<Vec<_>>(), |what| *what).is_ok()
    }

    #[test]
    fn overlapping_calls_may_take_effect_in_any_order() {
        assert!(fits(&[(2, 9, Write(1)), (3, 4, Read(0)), (5, 7, Read(1)), (6, 8, Read(0))]));
        for last in [1, 2] {
            assert!(fits(&[(2, 5, Write(1)), (3, 6, Write(2)), (7, 8, Read(last))]));
        }
    }

    #[test]
    fn anomalies_are_found() {
        assert!(!fits(&[(2, 3, Write(1)), (4, 5, Read(0))]), "a stale read");
        assert!(
            !fits(&[(2, 9, Write(1)), (3, 4, Read(1)), (5, 6, Read(0))]),
            "a new value, then the old one"
        );
        assert!(!fits(&[(2, 3, Read(1)), (4, 5, Write(1))]), "a read from the future");
        assert!(!fits(&[(2, 3, Read(7))]), "a value that was never written");
        let two_orders = [(2, 5, Write(1)), (3, 6, Write(2)), (7, 8, Read(1)), (9, 10, Read(2))];
        assert!(!fits(&two_orders), "two readers disagree about the last write");
    }
}
