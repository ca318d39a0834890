//! Which [access grants](crate::grant) a request to a brick needs. Bricks and clients decide that with the same code.
//!
//! 1. A request needs a grant for every file that it names (`requests_need_a_grant_for_each_file`).
//! 2. A request reaches a lower layer only through the adjacent layers above it that have the same placement. It gets no
//!    bytes that those have overwritten (`lower_layers_are_read_only_through_the_higher_ones`).
//! 3. It reaches no byte of a layer past that layer's end in the grant (`bytes_past_a_limit_are_not_covered`).
//! 4. The only exception is the stripe of a coded layer in which the end lies, while its readers have to decode it
//!    (`stripe_with_the_limit_is_covered_whole_only_while_degraded`).

use std::ops::Range;

use super::{BrickRequest, LayerRead, StaleRead, WriteOp};
use crate::chunk::{ChunkKey, MAX_CHUNK_BYTES};
use crate::coded::{CodedLayout, HEADER_BYTES};
use crate::grant::{GrantClaims, GrantScope, Right};
use crate::id::{Ino, SessionId};
use crate::layer::ChunkLayer;
use crate::map::ClusterMap;
use crate::version::Added;

/// A range of one chunk, through some layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerBytes {
    index: u64,
    bytes: Range<u32>,
    /// From the top.
    layers: Vec<ChunkLayer>,
}

impl LayerBytes {
    fn new(key: ChunkKey, bytes: Range<u32>, below: &[ChunkLayer]) -> LayerBytes {
        let top = ChunkLayer { data: key.ino, visible_bytes: u32::MAX };
        LayerBytes { index: key.index, bytes, layers: [&[top][..], below].concat() }
    }
}

/// An access that a request needs. One grant must allow all of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// Data.
    Read(LayerBytes),
    /// The positions of the data and the holes of one layer. Writers need those too, so any grant for the file is enough.
    Extents(Ino),
    /// A change of the first layer in a session. The head can copy bytes of the other layers into it.
    Write(SessionId, LayerBytes),
}

impl Need {
    /// The need of a read of one chunk.
    pub fn read(key: ChunkKey, offset: u32, len: u32) -> Need {
        Need::Read(LayerBytes::new(key, offset..offset.saturating_add(len), &[]))
    }

    /// The need of a change of one chunk.
    pub fn write(key: ChunkKey, session: SessionId, below: &[ChunkLayer]) -> Need {
        Need::Write(session, LayerBytes::new(key, 0..MAX_CHUNK_BYTES, below))
    }

    /// The needs of a write. A clone or a merge also reads its source.
    pub fn of_write(key: ChunkKey, session: SessionId, change: WriteOp, below: &[ChunkLayer]) -> Vec<Need> {
        let source = match change {
            WriteOp::Clone { from, offset, len } => Some(Need::read(from, offset, len)),
            _ => change.source().map(|from| Need::read(from, 0, MAX_CHUNK_BYTES)),
        };
        [Need::write(key, session, below)].into_iter().chain(source).collect()
    }

    /// The needs of a read through layers.
    pub fn of_layers(read: &LayerRead) -> Vec<Need> {
        match read.query.bytes() {
            Some(range) => {
                let (bytes, layers) = (range.offset..range.end(), read.layers.clone());
                vec![Need::Read(LayerBytes { index: read.index, bytes, layers })]
            }
            None => read.layers.iter().map(|layer| Need::Extents(layer.data)).collect(),
        }
    }

    /// The needs of a request. `None` if no grant allows it, as for a listing of all chunks. The caller unwraps a relay.
    pub fn of(request: &BrickRequest) -> Option<Vec<Need>> {
        use BrickRequest as R;
        Some(match *request {
            R::Commit | R::Ping => Vec::new(),
            R::Read { key, offset, len, .. }
            | R::StaleRead { read: StaleRead::Read { key, offset, len }, .. } => {
                vec![Need::read(key, offset, len)]
            }
            R::Extents { key, .. } | R::StaleRead { read: StaleRead::Extents { key }, .. } => {
                vec![Need::Extents(key.ino)]
            }
            R::ListFile { ino, .. } | R::StaleRead { read: StaleRead::ListFile { ino, .. }, .. } => {
                vec![Need::Extents(ino)]
            }
            R::ReadLayers(Added((_, ref read)))
            | R::StaleRead { read: StaleRead::Layers(Added(ref read)), .. } => Need::of_layers(read),
            R::Write { key, writer, change, ref below, .. } => {
                Need::of_write(key, writer.session, change, &below.layers)
            }
            R::Cancel(Added(write)) => vec![Need::write(write.key, write.writer.session, &[])],
            _ => return None,
        })
    }
}

impl GrantClaims {
    /// Whether the claims allow an access. No claims allow a write to a lower layer.
    pub fn covers(&self, need: &Need, map: &ClusterMap) -> bool {
        let scope = &self.scope;
        match need {
            Need::Read(wanted) => {
                let can_begin = |depth: &usize| *depth == 0 || scope.layers[*depth].is_apart;
                let mut depths = (0..scope.layers.len()).filter(can_begin);
                self.right == Right::Read && depths.any(|depth| scope.shows(depth, wanted, map))
            }
            Need::Extents(data) => scope.layers.iter().any(|layer| layer.data == *data),
            Need::Write(session, wanted) => {
                self.right == Right::Write(*session) && scope.shows(0, wanted, map)
            }
        }
    }
}

impl GrantScope {
    /// Whether the wanted layers are those from `depth` on, and the file shows the wanted bytes of each.
    fn shows(&self, depth: usize, wanted: &LayerBytes, map: &ClusterMap) -> bool {
        let (start, mut bytes) = (wanted.index.saturating_mul(self.chunk_bytes.into()), wanted.bytes.clone());
        (depth..).zip(&wanted.layers).all(|(depth, layer)| {
            let Some(granted) = self.layers.get(depth).filter(|granted| granted.data == layer.data) else {
                return false;
            };
            bytes.end = bytes.end.min(layer.visible_bytes);
            match self.coded.filter(|_| depth + 1 == self.layers.len()) {
                Some(layout) => shows_fragment(&layout, wanted.index, &bytes, granted.end, map),
                None => start.saturating_add(bytes.end.into()) <= granted.end,
            }
        })
    }
}

/// Whether a client needs these bytes of a fragment to read a coded layer up to `end`.
fn shows_fragment(layout: &CodedLayout, index: u64, bytes: &Range<u32>, end: u64, map: &ClusterMap) -> bool {
    let (stripe, position) = layout.code.fragment_of(index);
    let start = stripe.saturating_mul(layout.stripe_bytes());
    if start.saturating_add(layout.stripe_bytes()).min(layout.size) <= end {
        return true;
    }
    // Parity counts as lying after the data. It depends on the hidden bytes, and so does the header.
    let in_stripe =
        position as u64 * u64::from(layout.piece_bytes) + u64::from(bytes.end.saturating_sub(HEADER_BYTES));
    let is_visible = bytes.start >= HEADER_BYTES && start.saturating_add(in_stripe) <= end;
    let chains = map.group(layout.group_of(stripe)).map_or(&[][..], |group| &group.chains[..]);
    is_visible || (start < end && chains.iter().take(layout.code.data.into()).any(|id| !map.is_served(*id)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::brick::{Below, ChainRef, Extent, LayerQuery, Merge, Overlay, WriterId};
    use crate::coded::Code;
    use crate::grant::{GrantValidity, LeaderTime};
    use crate::id::{CallSeq, ChainEpoch, ChainId, ClusterId, GroupId, NodeId};
    use crate::layer::{Layer, Placement};
    use crate::layout::FileLayout;
    use crate::map::Group;

    const CHAIN: ChainRef = ChainRef { id: ChainId(1), epoch: ChainEpoch(1) };
    const SESSION: SessionId = SessionId(3);
    const CHUNK: u32 = 1 << 20;
    const PUNCH: WriteOp = WriteOp::Punch { offset: 0, len: 1 };
    const OVERLAY: WriteOp = WriteOp::Overlay(Added(Overlay { offset: 0, len: 1, is_hole: true }));

    /// Layers with different seeds are apart.
    fn layer(data: u64, limit: u64, seed: u32) -> Layer {
        let layout = FileLayout { seed, chunk_bytes: CHUNK, ..FileLayout::default() };
        Layer { limit, ..Layer::base(Ino(data), layout) }
    }

    fn claims(layers: &[Layer], end: u64, right: Right) -> GrantClaims {
        let validity = GrantValidity::Until(LeaderTime { clock: 5, ms: 1000 });
        GrantClaims { holder: NodeId([1; 16]), scope: GrantScope::new(layers, end), right, validity }
    }

    /// A grant for reading, and one for writing.
    fn both(layers: &[Layer]) -> [GrantClaims; 2] {
        [Right::Read, Right::Write(SESSION)].map(|right| claims(layers, u64::MAX, right))
    }

    fn key(data: u64, index: u64) -> ChunkKey {
        ChunkKey { ino: Ino(data), index }
    }

    fn in_chunk(layers: &[(u64, u32)]) -> Vec<ChunkLayer> {
        layers.iter().map(|&(data, visible_bytes)| ChunkLayer { data: Ino(data), visible_bytes }).collect()
    }

    fn read(key: ChunkKey, offset: u32, len: u32) -> BrickRequest {
        BrickRequest::Read { chain: CHAIN, key, offset, len }
    }

    fn read_layers(index: u64, layers: &[(u64, u32)], len: u32) -> BrickRequest {
        let query = LayerQuery::Bytes(Extent { offset: 0, len });
        BrickRequest::ReadLayers(Added((CHAIN, LayerRead { index, layers: in_chunk(layers), query })))
    }

    fn write(key: ChunkKey, change: WriteOp, below: &[(u64, u32)]) -> BrickRequest {
        let writer = WriterId { session: SESSION, seq: CallSeq(1) };
        let below = Below { layers: in_chunk(below), elsewhere: Vec::new() }.into();
        BrickRequest::Write { chain: CHAIN, key, writer, answered_below: CallSeq(0), change, below }
    }

    fn passes(grants: &[GrantClaims], request: &BrickRequest) -> bool {
        if let Some(stale) = request.to_stale_read() {
            assert_eq!(Need::of(&stale), Need::of(request));
        }
        let map = ClusterMap::new(ClusterId([1; 16]), 1);
        let is_covered = |need: &Need| grants.iter().any(|claims| claims.covers(need, &map));
        Need::of(request).is_some_and(|needs| needs.iter().all(is_covered))
    }

    #[test]
    fn requests_need_a_grant_for_each_file() {
        let ([reader, writer], other) = (both(&[layer(7, 0, 0)]), both(&[layer(8, 0, 0)]));
        let (stranger, file) =
            (GrantClaims { right: Right::Write(SessionId(4)), ..writer.clone() }, key(7, 0));
        let holders = [vec![reader], vec![writer.clone()], vec![stranger], other.to_vec()];
        let clone = write(file, WriteOp::Clone { from: key(8, 0), offset: 0, len: 4096 }, &[]);
        for (request, expected) in [
            (read(file, 0, 1), [true, false, false, false]),
            (BrickRequest::Extents { chain: CHAIN, key: file }, [true, true, true, false]),
            (
                BrickRequest::ListFile { chain: CHAIN, ino: file.ino, from: 0, max: 1 },
                [true, true, true, false],
            ),
            (write(file, PUNCH, &[]), [false, true, false, false]),
            (clone.clone(), [false; 4]),
            (BrickRequest::List { chain: None, after: None, max: 1 }, [false; 4]),
        ] {
            assert_eq!(holders.each_ref().map(|grants| passes(grants, &request)), expected, "{request:?}");
        }
        assert!(passes(&[writer, other[0].clone()], &clone));
    }

    #[test]
    fn lower_layers_are_read_only_through_the_higher_ones() {
        let grants =
            both(&[(9, 0), (8, 0), (7, 0), (6, 1), (5, 1), (4, 1)].map(|(data, seed)| layer(data, 9, seed)));
        let lists: [(&[u64], bool, bool); 8] = [
            (&[9, 8, 7], true, true),
            (&[9, 8], true, true),
            (&[9, 7], false, false),
            (&[9, 7, 8], false, false),
            (&[8, 7], false, false),
            (&[6, 5], true, false),
            (&[6, 4], false, false),
            (&[5, 4], false, false),
        ];
        for (list, may_read, may_write) in lists {
            let layers = Vec::from_iter(list.iter().map(|data| (*data, 9)));
            let requests = [read_layers(0, &layers, 1), write(key(list[0], 0), OVERLAY, &layers[1..])];
            assert_eq!(requests.map(|request| passes(&grants, &request)), [may_read, may_write], "{list:?}");
        }
        for data in [9, 8, 6] {
            let clone = write(key(9, 1), WriteOp::Clone { from: key(data, 0), offset: 0, len: 9 }, &[]);
            assert_eq!(
                [read(key(data, 0), 0, 1), clone].map(|request| passes(&grants, &request)),
                [data != 8; 2]
            );
        }
    }

    #[test]
    fn bytes_past_a_limit_are_not_covered() {
        let chunk = u64::from(CHUNK);
        let layers = [layer(9, chunk + 100, 0), layer(8, 5 * chunk, 0), layer(7, 0, 1)];
        let [reader, writer] = both(&layers);
        let (grants, prefix) =
            ([reader, writer.clone()], [claims(&[layer(8, 0, 0)], 5000, Right::Read), writer]);
        let clone = |len| write(key(9, 0), WriteOp::Clone { from: key(8, 0), offset: 0, len }, &[]);
        let merge = WriteOp::Merge(Added(Merge { from: key(8, 0), takes_mask: false }));
        for (grants, request, expected) in [
            (&grants, read_layers(0, &[(9, CHUNK), (8, CHUNK)], CHUNK), true),
            (&grants, read_layers(1, &[(9, CHUNK), (8, 100)], CHUNK), true),
            (&grants, read_layers(1, &[(9, CHUNK), (8, CHUNK)], 100), true),
            (&grants, read_layers(1, &[(9, CHUNK), (8, 101)], CHUNK), false),
            (&grants, read_layers(2, &[(9, CHUNK), (8, 1)], 1), false),
            (&grants, read_layers(u64::MAX, &[(9, CHUNK), (8, 1)], 1), false),
            (&grants, read(key(9, 70), 0, CHUNK), true),
            // The limit of the top layer also hides a layer that is apart.
            (&grants, read(key(7, 1), 99, 1), true),
            (&grants, read(key(7, 1), 100, 1), false),
            (&grants, write(key(9, 1), OVERLAY, &[(8, 100)]), true),
            (&grants, write(key(9, 1), OVERLAY, &[(8, 101)]), false),
            (&prefix, read(key(8, 0), 4096, 904), true),
            (&prefix, read(key(8, 0), 4096, 905), false),
            (&prefix, read(key(8, 0), 4096, u32::MAX), false),
            (&prefix, read_layers(0, &[(8, CHUNK)], 5001), false),
            (&prefix, clone(4096), true),
            (&prefix, clone(8192), false),
            (&prefix, write(key(9, 0), merge, &[]), false),
        ] {
            assert_eq!(passes(grants, &request), expected, "{request:?}");
        }
    }

    #[test]
    fn stripe_with_the_limit_is_covered_whole_only_while_degraded() {
        // The layer has three stripes of two blocks. The file ends in the second piece of the second one.
        let (code, id) = (Code { data: 2, parity: 1 }, GroupId(1));
        let layout = CodedLayout::from_parts(code, 6 * 4096, 4096, &[id]).unwrap();
        let layers = [Layer { data: Ino(7), limit: 0, placement: Placement::Coded(layout) }];
        let [whole, prefix] = [layout.size, 3 * 4096 + 10].map(|end| claims(&layers, end, Right::Read));
        // This map has no chain that is down.
        let healthy = ClusterMap::new(ClusterId([1; 16]), 1);
        let (mut degraded, chains) = (healthy.clone(), vec![ChainId(1), ChainId(2), ChainId(3)]);
        degraded.pools.groups.insert(id, Group { id, epoch: 1, chains, rebuilds: Default::default() });
        for (index, offset, len, expected) in [
            (2, HEADER_BYTES, 4096, [true, true]),
            (3, HEADER_BYTES, 4096, [true, true]),
            (3, 0, 100, [false, true]),
            (4, HEADER_BYTES, 10, [true, true]),
            (4, HEADER_BYTES, 11, [false, true]),
            (5, HEADER_BYTES, 1, [false, true]),
            (6, HEADER_BYTES, 1, [false, false]),
        ] {
            let need = Need::read(key(7, index), offset, len);
            assert_eq!([&healthy, &degraded].map(|map| prefix.covers(&need, map)), expected, "{need:?}");
            assert!(whole.covers(&need, &healthy));
        }
    }
}
