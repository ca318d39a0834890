//! Which [access grants](crate::grant) a request to a brick needs. It needs one for every file that it names
//! (`requests_need_a_grant_for_each_file`).

use super::{BrickRequest, StaleRead, WriteOp};
use crate::grant::{GrantClaims, Right};
use crate::id::{Ino, SessionId};

/// An access to a file that a request needs.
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
    /// The needs of a write to a file. A clone also reads its source.
    pub fn of_write(ino: Ino, session: SessionId, change: WriteOp) -> Vec<Need> {
        match change {
            WriteOp::Write { .. } | WriteOp::Punch { .. } => vec![Need::Write(ino, session)],
            WriteOp::Clone { from, .. } => vec![Need::Write(ino, session), Need::Read(from.ino)],
        }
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
            R::Write { key, writer, change, .. } => Need::of_write(key.ino, writer.session, change),
            _ => return None,
        })
    }
}

impl GrantClaims {
    /// Whether the claims name the file and the access of a need.
    pub fn covers(&self, need: Need) -> bool {
        match need {
            Need::Read(ino) => (self.ino, self.right) == (ino, Right::Read),
            Need::Extents(ino) => self.ino == ino,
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
        let clone = BrickRequest::Write { chain, key, writer, answered_below: CallSeq(0), change };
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
}
