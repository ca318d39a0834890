//! A queue that is round robin among requesters, and first in, first out for each.
//!
//! 1. Each other requester is served at most once before a requester's oldest item (`requesters_alternate`).
//! 2. A requester whose items cannot start keeps its place (`skipped_requester_keeps_its_place`).

use std::collections::VecDeque;

use super::Requester;

/// The items of one requester, oldest first. It is never empty.
#[derive(Debug)]
struct Line<T> {
    requester: Requester,
    items: VecDeque<T>,
}

/// See the [module's documentation](super).
#[derive(Debug)]
pub struct Queue<T> {
    /// The first line has the next turn.
    lines: VecDeque<Line<T>>,
    /// The memory of the last line that ended, so that a queue that is mostly empty allocates nothing.
    spare: VecDeque<T>,
    len: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Queue { lines: VecDeque::new(), spare: VecDeque::new(), len: 0 }
    }
}

impl<T> Queue<T> {
    /// The number of items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no item.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an item behind those of its requester.
    pub fn push(&mut self, requester: Requester, item: T) {
        self.len += 1;
        if let Some(line) = self.lines.iter_mut().find(|line| line.requester == requester) {
            return line.items.push_back(item);
        }
        let mut items = std::mem::take(&mut self.spare);
        items.push_back(item);
        self.lines.push_back(Line { requester, items });
    }

    /// The item that has the next turn.
    pub fn front(&self) -> Option<&T> {
        self.lines.front()?.items.front()
    }

    /// Takes the first item that `can_start` accepts, and ends the turn of its requester.
    pub fn take(&mut self, mut can_start: impl FnMut(&T) -> bool) -> Option<T> {
        let mut lines = self.lines.iter().enumerate();
        let (turn, at) =
            lines.find_map(|(turn, line)| Some((turn, line.items.iter().position(&mut can_start)?)))?;
        let mut line = self.lines.remove(turn)?;
        let item = line.items.remove(at)?;
        self.len -= 1;
        if line.items.is_empty() {
            self.spare = line.items;
        } else {
            self.lines.push_back(line);
        }
        Some(item)
    }

    /// The oldest item of a requester.
    pub fn oldest_of(&self, requester: Requester) -> Option<&T> {
        self.lines.iter().find(|line| line.requester == requester)?.items.front()
    }

    /// The oldest item of each requester.
    pub fn oldest_of_each(&self) -> impl Iterator<Item = &T> {
        self.lines.iter().filter_map(|line| line.items.front())
    }

    /// The most items that would be served before a new one of this requester.
    pub fn ahead_of(&self, requester: Requester) -> usize {
        let own = self.lines.iter().find(|line| line.requester == requester);
        let rounds = own.map_or(0, |line| line.items.len()) + 1;
        self.lines.iter().map(|line| line.items.len().min(rounds)).sum()
    }

    /// All items.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.lines.iter_mut().flat_map(|line| line.items.iter_mut())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tens of an item are its user.
    fn queue_of(items: &[u32]) -> Queue<u32> {
        let mut queue = Queue::default();
        for item in items {
            queue.push(Requester::User(item / 10), *item);
        }
        queue
    }

    #[test]
    fn requesters_alternate() {
        let mut queue = queue_of(&[10, 11, 12, 13, 20, 21, 30]);
        assert_eq!([1, 2, 3, 4].map(|user| queue.ahead_of(Requester::User(user))), [7, 6, 5, 3]);
        assert_eq!(queue.oldest_of(Requester::User(2)), Some(&20));
        let order = Vec::from_iter(std::iter::from_fn(|| queue.take(|_| true)));
        assert_eq!(order, [10, 20, 30, 11, 21, 12, 13]);
        assert!(queue.is_empty() && queue.lines.is_empty());
    }

    #[test]
    fn skipped_requester_keeps_its_place() {
        let mut queue = queue_of(&[10, 20, 21, 23, 30]);
        assert_eq!(queue.take(|item| item % 2 == 1), Some(21));
        assert_eq!(queue.take(|_| false), None);
        let order = Vec::from_iter(std::iter::from_fn(|| queue.take(|_| true)));
        assert_eq!(order, [10, 30, 20, 23]);
    }
}
