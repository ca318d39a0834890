//! The administrator's requests to add and remove bricks.

use tokio::time::Instant;
use wire::id::{BootId, BrickId, ChainId};
use wire::meta::{BrickRegistration, BrickRejection, ClusterReply};
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::leader::StoppedRebalance;
use crate::command::Op;

impl Bricks {
    /// Adds bricks.
    pub(crate) async fn add_bricks(&self, bricks: Vec<BrickRegistration>) -> Result<ClusterReply, Status> {
        self.ctx.propose(Op::AddBricks(bricks)).await?;
        Ok(self.ctx.map_reply())
    }

    /// Starts or stops a rebalance.
    pub(crate) async fn rebalance(&self, on: bool) -> Result<ClusterReply, Status> {
        let map = self.ctx.map();
        let moving = map.chains.values().filter(|chain| chain.syncing().next().is_some());
        let moves = moving.map(|chain| (chain.id, chain.epoch)).collect();
        *self.leader.stopped_rebalance.lock() = (!on).then(|| StoppedRebalance { at: Instant::now(), moves });
        self.ctx.propose_admin(Op::Rebalance { on }).await
    }

    /// Records evidence of lost data. A client's report changes nothing while a loss is known.
    pub(crate) async fn report_loss(&self, report: wire::meta::LossReport) -> Result<ClusterReply, Status> {
        if let wire::meta::LossReport::Read(file) = report {
            let known = crate::bricks::replicated::losses::read(&*self.ctx.db);
            if known.map_err(|error| self.ctx.store_failed(&error))?.is_any() {
                return Ok(ClusterReply::Done);
            }
            tracing::error!(%file, "a client has found that data of a file is lost; run `brickyard check`");
        }
        self.ctx.propose(Op::ReportLoss(wire::version::Added(report))).await?;
        Ok(ClusterReply::Done)
    }

    /// Removes a brick. A live brick that still has chunks of its former chains is rejected, because it may have the
    /// last good copy of a block.
    pub(crate) async fn remove_brick(&self, brick: BrickId, force: bool) -> Result<ClusterReply, Status> {
        let map = self.ctx.map();
        if let Some(info) = map.bricks.get(&brick).filter(|info| info.alive && info.boot != BootId(0)) {
            // The chains are checked here too, because the brick may leave its last one before the state machine
            // applies the command.
            let chains: Vec<ChainId> = map.chains_of(brick).map(|chain| chain.id).collect();
            let rejection = match (chains.is_empty(), self.leader.heartbeats.lock().chunks(brick, info.boot))
            {
                (true, Some(0)) => None,
                (true, chunks) => Some(BrickRejection::HandoffPending(chunks)),
                (false, _) if force => Some(BrickRejection::Alive),
                (false, _) => Some(BrickRejection::HoldsChains(chains)),
            };
            if let Some(rejection) = rejection {
                return Ok(ClusterReply::Rejected(rejection));
            }
        }
        self.ctx.propose_admin(Op::RemoveBrick { brick, force }).await
    }
}
