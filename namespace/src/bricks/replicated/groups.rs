//! Applies the beginning and the end of rebuilds to the map. [`crate::bricks::chain::groups`] has the rules.

use wire::id::ChainId;

use crate::bricks::chain::groups;
use crate::bricks::replicated::desired_state;
use crate::command::bricks::RebuildStep;
use crate::txn::{Txn, TxnResult};

/// Applies the steps of a plan. Steps that no longer fit are skipped, and the next plan replaces them.
pub fn apply_steps(txn: &mut Txn<'_>, steps: &[RebuildStep]) -> TxnResult<()> {
    let desired = desired_state::load(txn)?;
    for step in steps {
        if groups::fits(&txn.map, &desired, *step) {
            groups::apply(txn.change_map(), *step);
        }
    }
    Ok(())
}

/// Puts a filled chain into its group, and removes the old one. Returns false if the rebuild has been cancelled, or the
/// new chain is lost.
pub fn finish_rebuild(txn: &mut Txn<'_>, new: ChainId) -> bool {
    let can_finish = groups::can_finish(&txn.map, new);
    if can_finish {
        groups::finish(txn.change_map(), new);
    }
    can_finish
}
