//! Heterogeneous jobs. Their components are placed one after the other, and make one allocation. They may share a host
//! (`the_components_of_a_job_start_together`).

use super::cluster::Cluster;
use super::load::Holding;
use super::need::Need;
use super::place::{Bounds, Placement, place};

/// Adds the further components to the placement of the first. `None` unless all fit.
pub(super) fn complete(
    cluster: &Cluster<'_>,
    need: &Need<'_>,
    bounds: &Bounds<'_>,
    mut placement: Placement,
) -> Option<Placement> {
    if need.components.is_empty() {
        return Some(placement);
    }
    let mut load = bounds.load.clone();
    let mut reservations = bounds.reservations.to_vec();
    let mut quota = bounds.quota.clone();
    let mut last = bounds.allocate(cluster, need, &placement)?;
    for component in &need.components {
        let holding = Holding::new(cluster, &last, cluster.world.now_ms);
        load.add(&holding);
        reservations.iter_mut().for_each(|reservation| reservation.note_start(&holding));
        quota.add_component(bounds.new, &last);
        let bounds = Bounds { load: &load, reservations: &reservations, quota: &quota, new: bounds.new };
        last = bounds.allocate(cluster, component, &place(cluster, component, &bounds)?)?;
        placement.components.push(last.clone());
    }
    Some(placement)
}
