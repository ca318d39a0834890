//! Which [access grants](crate::grant) a request to a brick needs. It needs one for every file that it names
//! (`requests_need_a_grant_for_each_file`).

use super::{BrickRequest, LayerQuery, LayerRead, StaleRead, WriteOp};
use crate::grant::{GrantClaims, Right};
use crate::id::{Ino, SessionId};
use crate::layer::ChunkLayer;
use crate::version::Added;

/// An access that a request needs, to a file or to one of its layers. It names the `ino` of the chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Its data.
    Read(Ino),
    /// The positions of its data and holes. Writers need those too, so any grant for the file is enough.
    Extents(Ino),
    /// A change of its data in a session.
    Write(Ino, SessionId),
}

impl Need {
    /// The needs of a write to a file. A clone also reads its source, and the reply tells where the layers `below` have
    /// data.
    pub fn of_write(ino: Ino, session: SessionId, change: WriteOp, below: &[ChunkLayer]) -> Vec<Need> {
        let source = change.source().map(|from| Need::Read(from.ino));
        let below = below.iter().map(|layer| Need::Extents(layer.data));
        [Need::Write(ino, session)].into_iter().chain(source).chain(below).collect()
    }

    /// The needs of a read through layers.
    pub fn of_layers(read: &LayerRead) -> Vec<Need> {
        let need = match read.query {
            LayerQuery::Bytes(_) => Need::Read,
            LayerQuery::Data | LayerQuery::Covered => Need::Extents,
        };
        read.layers.iter().map(|layer| need(layer.data)).collect()
    }

    /// The `ino` of the chunks.
    pub fn data(self) -> Ino {
        let (Need::Read(data) | Need::Extents(data) | Need::Write(data, _)) = self;
        data
    }

    /// The needs of a request. `None` if no grant allows it, as for a listing of all chunks. The caller unwraps a relay.
    pub fn of(request: &BrickRequest) -> Option<Vec<Need>> {
        use BrickRequest as R;
        Some(match *request {
            R::Commit | R::Ping => Vec::new(),
            R::Read { key, .. } | R::StaleRead { read: StaleRead::Read { key, .. }, .. } => {
                vec![Need::Read(key.ino)]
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
                Need::of_write(key.ino, writer.session, change, below)
            }
            R::Cancel(Added(write)) => vec![Need::Write(write.key.ino, write.writer.session)],
            _ => return None,
        })
    }
}

impl GrantClaims {
    /// Whether the claims name the file and the access of a need. No claims allow a write to a lower layer.
    pub fn covers(&self, need: Need) -> bool {
        let names = |ino| self.ino == ino || self.below.contains(&ino);
        match need {
            Need::Read(ino) => names(ino) && self.right == Right::Read,
            Need::Extents(ino) => names(ino),
            Need::Write(ino, session) => (self.ino, self.right) == (ino, Right::Write(session)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::brick::{ChainRef, WriterId};
    use crate::chunk::ChunkKey;
    use crate::grant::{GrantValidity, LeaderTime};
    use crate::id::{CallSeq, ChainEpoch, ChainId, NodeId};

    const FILE: Ino = Ino(7);
    const SESSION: SessionId = SessionId(3);
    const CLAIMS: GrantClaims = GrantClaims {
        holder: NodeId([1; 16]),
        ino: FILE,
        below: Vec::new(),
        right: Right::Read,
        validity: GrantValidity::Until(LeaderTime { clock: 5, ms: 1000 }),
    };

    #[test]
    fn requests_need_a_grant_for_each_file() {
        let chain = ChainRef { id: ChainId(1), epoch: ChainEpoch(1) };
        let [key, from] = [FILE, Ino(8)].map(|ino| ChunkKey { ino, index: 0 });
        let reads = [
            (BrickRequest::Read { chain, key, offset: 0, len: 1 }, Need::Read(FILE)),
            (BrickRequest::Extents { chain, key }, Need::Extents(FILE)),
            (BrickRequest::ListFile { chain, ino: FILE, from: 0, max: 1 }, Need::Extents(FILE)),
        ];
        for (request, need) in reads {
            assert_eq!(Need::of(&request), Some(vec![need]));
            assert_eq!(Need::of(&request.to_stale_read().unwrap()), Some(vec![need]));
            assert!(CLAIMS.covers(need) && !GrantClaims { ino: from.ino, ..CLAIMS }.covers(need));
        }
        let (writer, change) =
            (WriterId { session: SESSION, seq: CallSeq(1) }, WriteOp::Clone { from, offset: 0, len: 4096 });
        let clone = BrickRequest::Write {
            chain,
            key,
            writer,
            answered_below: CallSeq(0),
            change,
            below: Default::default(),
        };
        assert_eq!(Need::of(&clone), Some(vec![Need::Write(FILE, SESSION), Need::Read(from.ino)]));
        assert_eq!(Need::of(&BrickRequest::List { chain: None, after: None, max: 1 }), None);

        let write = GrantClaims { right: Right::Write(SESSION), ..CLAIMS };
        let needs = [
            Need::Write(FILE, SESSION),
            Need::Extents(FILE),
            Need::Write(FILE, SessionId(4)),
            Need::Read(FILE),
        ];
        assert_eq!(needs.map(|need| write.covers(need)), [true, true, false, false]);
        assert!(!CLAIMS.covers(Need::Write(FILE, SESSION)));
    }

    #[test]
    fn lower_layers_need_a_grant_and_are_never_written() {
        let (chain, lower) = (ChainRef { id: ChainId(1), epoch: ChainEpoch(1) }, Ino(8));
        let layers = [FILE, lower].map(|data| ChunkLayer { data, visible_bytes: 4096 }).to_vec();
        let query = LayerQuery::Bytes(crate::brick::Extent { offset: 0, len: 1 });
        let read = BrickRequest::ReadLayers(Added((chain, LayerRead { index: 0, layers, query })));
        for request in [read.to_stale_read().unwrap(), read] {
            assert_eq!(Need::of(&request), Some(vec![Need::Read(FILE), Need::Read(lower)]));
        }
        let needs = [Need::Read(lower), Need::Extents(lower), Need::Write(lower, SESSION)];
        let covered =
            |right| needs.map(|need| GrantClaims { below: vec![lower], right, ..CLAIMS }.covers(need));
        assert_eq!(covered(Right::Read), [true, true, false]);
        assert_eq!(covered(Right::Write(SESSION)), [false, true, false]);
    }
}
