//! The administrator's requests to add and remove bricks.

use wire::id::{BootId, BrickId, ChainId};
use wire::meta::{BrickRefusal, BrickRegistration, ClusterReply};
use wire::status::Status;

use crate::bricks::Bricks;
use crate::command::Op;
use crate::sync::lock;

impl Bricks {
    /// Adds bricks.
    pub(crate) async fn add_bricks(&self, bricks: Vec<BrickRegistration>) -> Result<ClusterReply, Status> {
        self.ctx.propose(Op::AddBricks(bricks)).await?;
        Ok(self.ctx.map_reply())
    }

    /// Forgets a brick. Not one that lives and still has chunks of chains that it has left: among them may be the last good copy of a block.
    pub(crate) async fn remove_brick(&self, brick: BrickId, force: bool) -> Result<ClusterReply, Status> {
        let map = self.ctx.map();
        if let Some(info) = map.bricks.get(&brick).filter(|info| info.alive && info.boot != BootId(0)) {
            // Chains are not left to the state machine: the last one may leave before the order comes to it.
            let chains: Vec<ChainId> = map.chains_of(brick).map(|chain| chain.id).collect();
            let refusal = match (chains.is_empty(), lock(&self.leader.heartbeats).chunks(brick, info.boot)) {
                (true, Some(0)) => None,
                (true, chunks) => Some(BrickRefusal::Leftovers(chunks)),
                (false, _) if force => Some(BrickRefusal::Alive),
                (false, _) => Some(BrickRefusal::HoldsChains(chains)),
            };
            if let Some(refusal) = refusal {
                return Ok(ClusterReply::Refused(refusal));
            }
        }
        self.ctx.order(Op::RemoveBrick { brick, force }).await
    }
}
