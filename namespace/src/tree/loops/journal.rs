//! Starts the change journal in a state that was created without one. The loop ends when the journal exists.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};
use wire::meta::JournalLimits;

use crate::command::Op;
use crate::context::stop::{Stop, stopped};
use crate::tree::Tree;
use crate::tree::replicated::journal;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the journal has begun, or `stop` is signalled.
pub async fn run(tree: Arc<Tree>, mut stop: Stop) {
    loop {
        match journal::read(&*tree.ctx.db) {
            Ok(known) if journal::has_begun(&known) => return,
            Ok(_) => match tree.ctx.propose(Op::Journal(JournalLimits::default())).await {
                Ok(_) => {
                    info!("started the change journal; it does not contain earlier changes");
                    return;
                }
                Err(status) => warn!(%status, "could not start the change journal; trying again"),
            },
            Err(error) => {
                tree.ctx.store_failed(&error);
            }
        }
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep(RETRY_PAUSE) => {}
        }
    }
}
