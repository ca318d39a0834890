//! The last truncation order of each file, by which a brick recognises late and duplicate ones.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::brick::{Truncated, TruncationOrder};
use wire::id::Ino;
use wire::status::Status;

/// How long an order is remembered. This exceeds the lifetime of a request.
const ORDERS_KEPT: Duration = Duration::from_secs(120);
/// A smaller table is not searched for expired entries.
const FEW_ORDERS: usize = 1024;

/// The last order to trim a file.
#[derive(Debug)]
struct Last {
    order: TruncationOrder,
    came: Instant,
    answer: Option<Truncated>,
}

/// The last order for each file, with its answer.
#[derive(Debug, Default)]
pub struct Orders {
    last: BTreeMap<Ino, Last>,
    look_at: usize,
    /// The count of rollbacks under which these orders came.
    rollbacks: u64,
}

impl Orders {
    /// Forgets the orders from before a rollback, because a restored namespace uses their terms and numbers again.
    pub fn note_rollbacks(&mut self, rollbacks: u64) {
        if rollbacks > self.rollbacks {
            *self = Orders { rollbacks, ..Orders::default() };
        }
    }

    /// Records an order. Returns its answer if it is a duplicate of a completed one.
    ///
    /// # Errors
    /// [`Status::Busy`] if a later order has arrived.
    pub fn came(
        &mut self,
        ino: Ino,
        order: TruncationOrder,
        now: Instant,
    ) -> Result<Option<Truncated>, Status> {
        let is_fresh = |last: &Last| now.saturating_duration_since(last.came) < ORDERS_KEPT;
        if self.last.len() >= self.look_at.max(FEW_ORDERS) {
            self.last.retain(|_, last| is_fresh(last));
            self.look_at = 2 * self.last.len();
        }
        match self.last.get_mut(&ino).filter(|last| is_fresh(last)) {
            Some(last) if last.order > order => return Err(Status::Busy),
            Some(last) if last.order == order => {
                last.came = now;
                return Ok(last.answer);
            }
            _ => {}
        }
        self.last.insert(ino, Last { order, came: now, answer: None });
        Ok(None)
    }

    /// Whether an order is the last one, and not done yet.
    pub fn is_due(&self, ino: Ino, order: TruncationOrder) -> bool {
        self.last
            .get(&ino)
            .is_none_or(|last| last.order < order || (last.order == order && last.answer.is_none()))
    }

    /// An order was carried out.
    pub fn done(&mut self, ino: Ino, order: TruncationOrder, answer: Truncated) {
        if let Some(last) = self.last.get_mut(&ino).filter(|last| last.order == order) {
            last.answer = Some(answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the latest order is executed. Old entries expire, so a lower order number blocks no file for long.
    #[test]
    fn the_last_order_counts() {
        let (mut orders, start) = (Orders::default(), Instant::now());
        let order = |term, number| TruncationOrder { term, number };
        let (one, other) = (Ino(1), Ino(2));
        let done = Truncated { freed_bytes: 4096, truncated_chunks: 1 };
        assert_eq!(orders.came(one, order(1, 5), start), Ok(None));
        assert_eq!(
            orders.came(one, order(1, 5), start),
            Ok(None),
            "the same one again, and it may not be done"
        );
        assert_eq!(orders.came(one, order(1, 4), start), Err(Status::Busy));
        assert_eq!(orders.came(other, order(1, 4), start), Ok(None));
        orders.done(one, order(1, 5), done);
        assert!(!orders.is_due(one, order(1, 5)));
        assert_eq!(orders.came(one, order(1, 5), start), Ok(Some(done)));
        assert_eq!(orders.came(one, order(2, 1), start), Ok(None), "of another leader");
        orders.done(one, order(1, 5), done);
        assert!(!orders.is_due(one, order(1, 5)) && orders.is_due(one, order(2, 1)));
        assert_eq!(orders.came(one, order(1, 9), start + ORDERS_KEPT / 2), Err(Status::Busy));
        assert_eq!(orders.came(one, order(1, 9), start + ORDERS_KEPT), Ok(None));
        for ino in 0..3 * FEW_ORDERS as u64 {
            assert_eq!(orders.came(Ino(100 + ino), order(1, 1), start), Ok(None));
        }
        assert_eq!(orders.came(one, order(1, 10), start + 3 * ORDERS_KEPT), Ok(None));
        assert!(orders.last.len() <= 3 * FEW_ORDERS + 3);
    }

    #[test]
    fn orders_from_before_a_rollback_do_not_count() {
        let file = Ino(1);
        let now = Instant::now();
        let order = |term, number| TruncationOrder { term, number };
        for repeated in [order(2, 5), order(2, 1), order(1, 9)] {
            let mut orders = Orders::default();
            assert_eq!(orders.came(file, order(2, 5), now), Ok(None));
            orders.done(file, order(2, 5), Truncated { freed_bytes: 4096, truncated_chunks: 1 });
            orders.note_rollbacks(1);
            assert_eq!(orders.came(file, repeated, now), Ok(None));
            assert!(orders.is_due(file, repeated));
            orders.note_rollbacks(1);
            assert_eq!(orders.came(file, order(1, 0), now), Err(Status::Busy));
        }
    }
}
