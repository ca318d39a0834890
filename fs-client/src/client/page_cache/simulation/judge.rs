//! Knows what each cell may show to a read (`docs/semantics.md`, "Reads during writes").

use std::ops::Range;

use super::PAGE_CELLS;

/// A change, in the order of the calls. A write fills its cells with this number, and no change has number 0.
pub(super) type ChangeId = u8;

/// A zero that the kernel has written after a change of its size. Holes and the padding of a short `READ` have value 0.
pub(super) const CLEARED: u8 = u8::MAX;

/// The value that a change has given to some cells. `None` lies past the end of the file.
#[derive(Debug)]
struct Effect {
    change: ChangeId,
    cells: Range<usize>,
    value: Option<u8>,
    /// The cluster has it. Any other effect is visible only until its change returns.
    is_stored: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Machine {
    This,
    Other,
}

#[derive(Debug, Clone)]
struct Call {
    machine: Machine,
    has_returned: bool,
}

/// The changes as they were when a read began.
pub(super) struct Start(Vec<Call>);

impl Start {
    fn had_returned(&self, change: ChangeId) -> bool {
        self.0.get(usize::from(change)).is_some_and(|call| call.has_returned)
    }
}

fn permits(allowed: &[Option<u8>], seen: Option<u8>) -> bool {
    allowed.contains(&seen) || (seen == Some(CLEARED) && allowed.contains(&Some(0)))
}

#[derive(Debug)]
pub(super) struct Judge {
    calls: Vec<Call>,
    effects: Vec<Effect>,
    pub(super) violation: Option<String>,
}

impl Judge {
    /// The file is empty.
    pub(super) fn new() -> Self {
        Self {
            calls: vec![Call { machine: Machine::Other, has_returned: true }],
            effects: vec![Effect { change: 0, cells: 0..usize::MAX, value: None, is_stored: true }],
            violation: None,
        }
    }

    pub(super) fn begin_change(&mut self, machine: Machine) -> ChangeId {
        self.calls.push(Call { machine, has_returned: false });
        ChangeId::try_from(self.calls.len() - 1).unwrap()
    }

    pub(super) fn end_change(&mut self, change: ChangeId) {
        self.calls[usize::from(change)].has_returned = true;
    }

    pub(super) fn stored(&mut self, change: ChangeId, cells: Range<usize>, value: Option<u8>) {
        self.effects.push(Effect { change, cells, value, is_stored: true });
    }

    /// The kernel may show a write before the cluster has it.
    pub(super) fn copied(&mut self, change: ChangeId, cells: Range<usize>) {
        self.effects.push(Effect { change, cells, value: Some(change), is_stored: false });
    }

    /// The kernel raises its size at the end of a call. Assumes that another machine does not overwrite the added cells
    /// before that, because a read would then end early (`docs/limits.md`, "What Linux does not tell the mount").
    pub(super) fn extended(&mut self, change: ChangeId, cells: Range<usize>) {
        if self.calls[usize::from(change)].machine == Machine::This {
            self.effects.push(Effect { change, cells, value: None, is_stored: false });
        }
    }

    /// A read that overlaps a truncation can see the cleared rest of the new last page, as on ext4.
    pub(super) fn truncated(&mut self, change: ChangeId, size: usize) {
        self.stored(change, size..usize::MAX, None);
        let cells = size..size.next_multiple_of(PAGE_CELLS);
        self.effects.push(Effect { change, cells, value: Some(CLEARED), is_stored: false });
    }

    pub(super) fn begin_read(&self) -> Start {
        Start(self.calls.clone())
    }

    /// The last value of a change that had returned, all later values, and those of the changes in progress.
    fn allowed(&self, start: &Start, cell: usize) -> Vec<Option<u8>> {
        let mut allowed = Vec::new();
        let mut is_overwritten = false;
        for effect in self.effects.iter().rev().filter(|effect| effect.cells.contains(&cell)) {
            let had_returned = start.had_returned(effect.change);
            if !had_returned || (effect.is_stored && !is_overwritten) {
                allowed.push(effect.value);
            }
            is_overwritten |= effect.is_stored && had_returned;
        }
        allowed
    }

    pub(super) fn check_read(&mut self, start: &Start, cell: usize, seen: Option<u8>) {
        let allowed = self.allowed(start, cell);
        if !permits(&allowed, seen) {
            self.fail(format!("a read saw {seen:?} in cell {cell}, which may show only {allowed:?}"));
        }
    }

    /// A mapping shows zeros past the end of the file.
    pub(super) fn check_load(&mut self, start: &Start, cell: usize, seen: Option<u8>) {
        let allowed = self.allowed(start, cell);
        let is_padding = matches!(seen, Some(0 | CLEARED)) && allowed.contains(&None);
        if !is_padding && !permits(&allowed, seen) {
            self.fail(format!(
                "a load after a lock saw {seen:?} in cell {cell}, which may show only {allowed:?}"
            ));
        }
    }

    /// A read may fail with `EINTR` only while a process on its own machine changes the file.
    pub(super) fn check_interruption(&mut self, start: &Start) {
        let mut calls = self.calls.iter().zip(0..=ChangeId::MAX);
        if !calls.any(|(call, change)| call.machine == Machine::This && !start.had_returned(change)) {
            self.fail("a read failed, although its machine did not change the file".to_owned());
        }
    }

    pub(super) fn fail(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }
}
