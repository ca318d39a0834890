//! Which [access grants](crate::grant) a request to a brick needs. Bricks and clients decide that with the same code.
//!
//! 1. A request needs a grant for every file that it names (`requests_need_a_grant_for_each_file`).
//! 2. A request reaches a lower layer only through all layers above it, in the chain of the top one. It gets no bytes that
//!    those have overwritten (`lower_layers_are_read_only_through_the_higher_ones`).
//! 3. It reaches no byte of a layer past that layer's end in the grant (`bytes_past_a_limit_are_not_covered`).
//! 4. It reaches a layer with another placement only as a [remote](Remote) one, and never a fragment
//!    (`coded_layer_is_covered_only_as_a_remote_one`).

use std::ops::Range;

use super::{Below, BrickRequest, LayerRead, Remote, StaleRead, WriteOp};
use crate::chunk::{ChunkKey, MAX_CHUNK_BYTES};
use crate::grant::{GrantClaims, GrantScope, Right};
use crate::id::{ChainId, Ino, SessionId};
use crate::layer::{ChunkLayer, Placement};
use crate::layout::FileLayout;
use crate::map::ClusterMap;
use crate::version::Added;

/// A range of one chunk, through some layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerBytes {
    index: u64,
    bytes: Range<u32>,
    /// The layers in the request's chain, from the top.
    layers: Vec<ChunkLayer>,
    remote: Remote,
}

impl LayerBytes {
    fn new(key: ChunkKey, bytes: Range<u32>, below: &Below) -> LayerBytes {
        let top = ChunkLayer { data: key.ino, visible_bytes: u32::MAX };
        let (layers, remote) = ([&[top][..], &below.layers[..]].concat(), below.remote.clone());
        LayerBytes { index: key.index, bytes, layers, remote }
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
        Need::Read(LayerBytes::new(key, offset..offset.saturating_add(len), &Below::default()))
    }

    /// The need of a change of one chunk.
    pub fn write(key: ChunkKey, session: SessionId, below: &Below) -> Need {
        Need::Write(session, LayerBytes::new(key, 0..MAX_CHUNK_BYTES, below))
    }

    /// The needs of a write. A clone or a merge also reads its source.
    pub fn of_write(key: ChunkKey, session: SessionId, change: WriteOp, below: &Below) -> Vec<Need> {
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
                vec![Need::Read(LayerBytes { index: read.index, bytes, layers, remote: read.remote.clone() })]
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
                Need::of_write(key, writer.session, change, below)
            }
            R::Cancel(Added(write)) => vec![Need::write(write.key, write.writer.session, &Below::default())],
            _ => return None,
        })
    }

    /// The layers in the request's chain whose data it reads.
    pub fn read_layers(&self) -> Vec<Ino> {
        let Need::Read(wanted) = self else { return Vec::new() };
        wanted.layers.iter().map(|layer| layer.data).collect()
    }

    /// The layers in the request's chain that hide bytes of a lower one from it.
    pub fn upper_layers(&self) -> Vec<Ino> {
        let (Need::Read(wanted) | Need::Write(_, wanted)) = self else { return Vec::new() };
        let count = (wanted.layers.len() + wanted.remote.layers.len()).saturating_sub(1);
        wanted.layers.iter().take(count).map(|layer| layer.data).collect()
    }
}

impl GrantClaims {
    /// Whether the claims allow an access. No claims allow a write to a lower layer.
    pub fn covers(&self, need: &Need) -> bool {
        let scope = &self.scope;
        match need {
            Need::Read(wanted) => self.right == Right::Read && scope.shows(wanted),
            Need::Extents(data) => scope.layers.iter().any(|layer| layer.data == *data),
            Need::Write(session, wanted) => self.right == Right::Write(*session) && scope.shows(wanted),
        }
    }

    /// Whether a covered access may go to this chain. Another chain would find nothing of the top layer that hides the
    /// lower ones.
    pub fn allows_chain(&self, need: &Need, chain: ChainId, map: &ClusterMap) -> bool {
        let (Need::Read(wanted) | Need::Write(_, wanted)) = need else { return true };
        self.scope.top_layout().is_none_or(|layout| layout.chain(map, wanted.index) == Some(chain))
    }
}

impl GrantScope {
    /// The layout of the top layer, unless that is coded.
    fn top_layout(&self) -> Option<FileLayout> {
        match self.layers.first()?.placement {
            Placement::Replicated(layout) => Some(layout),
            Placement::Coded(_) => None,
        }
    }

    /// Whether the wanted layers are the highest ones, and the file shows the wanted bytes of each.
    fn shows(&self, wanted: &LayerBytes) -> bool {
        let (top, remote) = (self.top_layout(), &wanted.remote);
        let chunk_bytes = top.map_or(remote.chunk_bytes, |layout| layout.chunk_bytes);
        let is_remote_valid = remote.chunk_bytes == chunk_bytes && remote.is_valid(wanted.index);
        // The brick itself must have the top layer, unless that is coded.
        if wanted.layers.is_empty() != top.is_none() || !(remote.layers.is_empty() || is_remote_valid) {
            return false;
        }
        let (start, mut end) = (wanted.index.saturating_mul(chunk_bytes.into()), wanted.bytes.end);
        let local = wanted.layers.iter().filter_map(|layer| Some((*layer, Placement::Replicated(top?))));
        local.chain(remote.layers.iter().copied()).enumerate().all(|(depth, (layer, placement))| {
            end = end.min(layer.visible_bytes);
            self.layers.get(depth).is_some_and(|granted| {
                (granted.data, granted.placement) == (layer.data, placement)
                    && start.saturating_add(end.into()) <= granted.end
            })
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::brick::{ChainRef, Extent, LayerQuery, Merge, Overlay, WriterId};
    use crate::coded::{Code, CodedLayout, HEADER_BYTES};
    use crate::grant::{GrantValidity, LeaderTime};
    use crate::id::{CallSeq, ChainEpoch, ClusterId, GroupId, NodeId, PoolId};
    use crate::layer::Layer;

    const CHAIN: ChainRef = ChainRef { id: ChainId(1), epoch: ChainEpoch(1) };
    const SESSION: SessionId = SessionId(3);
    const CHUNK: u32 = 1 << 20;
    const PUNCH: WriteOp = WriteOp::Punch { offset: 0, len: 1 };
    const OVERLAY: WriteOp = WriteOp::Overlay(Added(Overlay { offset: 0, len: 1, is_hole: true }));

    /// Layers with different seeds are in different chains.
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
        read_remote(index, layers, Remote::default(), len)
    }

    fn read_remote(index: u64, layers: &[(u64, u32)], remote: Remote, len: u32) -> BrickRequest {
        let (layers, query) = (in_chunk(layers), LayerQuery::Bytes(Extent { offset: 0, len }));
        BrickRequest::ReadLayers(Added((CHAIN, LayerRead { index, layers, remote, query })))
    }

    fn remote(layers: &[Layer], visible_bytes: u32) -> Remote {
        let named = |layer: &Layer| (ChunkLayer { data: layer.data, visible_bytes }, layer.placement);
        Remote { chunk_bytes: CHUNK, layers: layers.iter().map(named).collect() }
    }

    fn write(key: ChunkKey, change: WriteOp, below: &[(u64, u32)]) -> BrickRequest {
        write_remote(key, change, below, Remote::default())
    }

    fn write_remote(key: ChunkKey, change: WriteOp, below: &[(u64, u32)], remote: Remote) -> BrickRequest {
        let writer = WriterId { session: SESSION, seq: CallSeq(1) };
        let below = Below { layers: in_chunk(below), elsewhere: Vec::new(), remote }.into();
        BrickRequest::Write {
            chain: CHAIN,
            key,
            writer,
            answered_below: CallSeq(0),
            change,
            below,
            follows: Default::default(),
        }
    }

    fn passes(grants: &[GrantClaims], request: &BrickRequest) -> bool {
        if let Some(stale) = request.to_stale_read() {
            assert_eq!(Need::of(&stale), Need::of(request));
        }
        let is_covered = |need: &Need| grants.iter().any(|claims| claims.covers(need));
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
        let all = [(9, 0), (8, 0), (7, 0), (6, 1), (5, 1)].map(|(data, seed)| layer(data, 9, seed));
        let grants = both(&all);
        let lists: [(&[u64], &[Layer], bool); 12] = [
            (&[9, 8, 7], &[], true),
            (&[9, 8], &[], true),
            (&[9, 7], &[], false),
            (&[9, 7, 8], &[], false),
            (&[8, 7], &[], false),
            (&[6, 5], &[], false),
            (&[9, 8, 7, 6], &[], false),
            (&[9, 8, 7], &all[3..], true),
            (&[9, 8, 7], &all[4..], false),
            (&[9, 8], &all[3..], false),
            (&[9, 8, 7], &[layer(6, 9, 2), all[4]], false),
            (&[9, 8, 7], &[all[3], all[4], all[4]], false),
        ];
        for (list, lower, expected) in lists {
            let (layers, lower) = (Vec::from_iter(list.iter().map(|data| (*data, 9))), remote(lower, 9));
            let requests = [
                read_remote(0, &layers, lower.clone(), 1),
                write_remote(key(list[0], 0), OVERLAY, &layers[1..], lower.clone()),
            ];
            assert_eq!(
                requests.map(|request| passes(&grants, &request)),
                [expected; 2],
                "{list:?}, {lower:?}"
            );
        }
        assert!(!passes(&grants, &read_remote(0, &[], remote(&all, 9), 1)));
        for data in [9, 8, 6] {
            let clone = write(key(9, 1), WriteOp::Clone { from: key(data, 0), offset: 0, len: 9 }, &[]);
            assert_eq!(
                [read(key(data, 0), 0, 1), clone].map(|request| passes(&grants, &request)),
                [data == 9; 2]
            );
        }
        let mut map = ClusterMap::new(ClusterId([1; 16]), 1);
        map.add_table_to(PoolId(0), vec![ChainId(1), ChainId(2)]);
        let need = Need::read(key(9, 1), 0, 1);
        assert_eq!([1, 2].map(|id| grants[0].allows_chain(&need, ChainId(id), &map)), [false, true]);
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
            (&grants, read_remote(1, &[(9, CHUNK), (8, 100)], remote(&layers[2..], 100), CHUNK), true),
            (&grants, read_remote(1, &[(9, CHUNK), (8, 101)], remote(&layers[2..], 100), CHUNK), false),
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
    fn coded_layer_is_covered_only_as_a_remote_one() {
        let layout = CodedLayout::new(Code { data: 2, parity: 1 }, 4 << 20, &[GroupId(1)]).unwrap();
        let coded = [Layer {
            data: Ino(7),
            limit: 0,
            placement: Placement::Coded(layout),
            written: Default::default(),
        }];
        let end = u64::from(CHUNK) + 10;
        let alone = [claims(&coded, end, Right::Read)];
        let below = [claims(&[layer(9, end, 0), coded[0]], u64::MAX, Right::Read)];
        let sized = |chunk_bytes, visible_bytes| Remote { chunk_bytes, ..remote(&coded, visible_bytes) };
        for (grants, request, expected) in [
            (&alone, read(key(7, 0), HEADER_BYTES, 1), false),
            (&below, read(key(7, 0), HEADER_BYTES, 1), false),
            (&alone, read_layers(0, &[(7, CHUNK)], 1), false),
            (&alone, read_remote(1, &[], remote(&coded, CHUNK), 10), true),
            (&alone, read_remote(1, &[], remote(&coded, CHUNK), 11), false),
            (&alone, read_remote(1, &[], sized(2 * CHUNK, CHUNK), 10), false),
            (&alone, read_remote(1, &[], sized(0, 0), 10), false),
            (&below, read_remote(0, &[], remote(&coded, CHUNK), 1), false),
            (&below, read_remote(1, &[(9, CHUNK)], remote(&coded, 10), CHUNK), true),
            (&below, read_remote(1, &[(9, CHUNK)], remote(&coded, 11), CHUNK), false),
            // The top layer would be read in another chunk than the coded one.
            (&below, read_remote(1, &[(9, CHUNK)], sized(2 * CHUNK, 10), 10), false),
            (&below, read_remote(0, &[(9, 2 * CHUNK)], remote(&coded, CHUNK + 10), CHUNK + 10), false),
        ] {
            assert_eq!(passes(grants, &request), expected, "{request:?}");
        }
    }
}
