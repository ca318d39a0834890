//! Decides which layers a chain with a [gap](crate::map::MissedWrites::gaps) must not serve.
//!
//! 1. A layer that was written during a gap stays outdated on that chain, whatever is written later. No other layer
//!    becomes outdated (`only_layers_that_were_written_in_a_gap_are_outdated`).

use crate::layer::{Layer, Placement};
use crate::map::{ClusterMap, Epochs};

impl ClusterMap {
    /// Whether any chain may have old bytes of a layer of this size.
    pub fn has_outdated(&self, layer: &Layer, size: u64) -> bool {
        let Placement::Replicated(layout) = layer.placement else { return false };
        !self.missed.gaps.is_empty()
            && layout.chains_of(self, 0..size).any(|chain| self.is_outdated(chain, *layer.written))
    }

    /// The [`Layer::written`] of a layer of this size after a write under this map.
    pub fn written_now(&self, layer: &Layer, size: u64) -> Epochs {
        let first = if self.has_outdated(layer, size) { layer.written.first } else { self.epoch };
        Epochs { first, last: self.epoch }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{ChainId, ClusterId, Ino, MapEpoch};
    use crate::layout::FileLayout;

    #[test]
    fn only_layers_that_were_written_in_a_gap_are_outdated() {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        map.add_table(vec![ChainId(1), ChainId(2)]);
        let gap = Epochs { first: MapEpoch(10), last: MapEpoch(20) };
        map.missed.gaps.insert(ChainId(2), vec![gap]);
        let layout = FileLayout::default();
        let chunk = u64::from(layout.chunk_bytes);
        let mut is_outdated = |writes: &[(u64, u64)]| {
            let mut layer = Layer::base(Ino(5), layout);
            let mut size = 0;
            for (epoch, end) in writes {
                map.epoch = MapEpoch(*epoch);
                layer.written = map.written_now(&layer, size).into();
                size = *end;
            }
            map.has_outdated(&layer, size)
        };
        assert!(!is_outdated(&[(9, 2 * chunk)]));
        assert!(!is_outdated(&[(9, 2 * chunk), (21, 2 * chunk)]));
        assert!(is_outdated(&[(9, 2 * chunk), (10, 2 * chunk)]));
        assert!(is_outdated(&[(20, 2 * chunk), (30, 2 * chunk), (40, 2 * chunk)]));
        assert!(!is_outdated(&[(15, chunk), (30, 2 * chunk)]), "it had no chunk on that chain");
    }
}
