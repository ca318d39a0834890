//! Choosing the instances and slots of one job.

use std::cmp::Reverse;

use files::host_list;

use super::cluster::Cluster;
use super::load::{Load, end_ms};
use super::need::{Candidate, Choice, Need, Obstacle, duration_s};
use super::quota::Quota;
use super::quota_sets::Budget;
use super::reserve::Reservation;
use crate::NewJob;
use crate::config::maintenance::Window;
use crate::config::queues::AllocationRule;

/// What a job has to fit into.
#[derive(Clone, Copy)]
pub(super) struct Bounds<'a> {
    pub load: &'a Load,
    pub reservations: &'a [Reservation],
    pub quota: &'a Quota<'a>,
    pub new: &'a NewJob,
}

/// Where a job goes.
#[derive(Debug)]
pub(super) struct Placement {
    pub choice: usize,
    /// Instances with their slots. There is at least one.
    pub shares: Vec<(usize, u32)>,
}

/// The slots that an instance can give to the job.
#[derive(Debug, Clone, Copy)]
struct Offer {
    candidate: Candidate,
    seq_no: u32,
    slots: u32,
    /// The slots of its host that nothing uses, not even a job that would be suspended.
    idle: i64,
}

/// The most slots that a job can get in an instance under one load.
///
/// # Errors
/// What leaves it with fewer than `least`.
pub(super) fn room<'a>(
    cluster: &Cluster<'a>,
    need: &Need<'_>,
    load: &Load,
    instance: usize,
    least: u32,
) -> Result<u32, Obstacle<'a>> {
    let enough = |slots: u32, obstacle: Obstacle<'a>| if slots >= least { Ok(slots) } else { Err(obstacle) };
    let (site, free) =
        (cluster.instances[instance].site, load.free_slots(cluster, instance).map_err(Obstacle::Plain)?);
    let mut slots = enough(free, Obstacle::Plain("it has too few free slots"))?;
    if need.exclusive && !load.is_host_empty(&cluster.instances[instance]) {
        return Err(Obstacle::Plain("other jobs run on the host"));
    }
    for demand in need.demands_on(cluster, instance) {
        let amounts = [
            load.left_on_host(cluster, site, demand.consumable),
            load.left_in_queue(cluster, instance, demand.consumable),
            load.left_in_cluster(cluster, demand.consumable),
        ];
        let left = amounts.into_iter().flatten().min().unwrap_or(0);
        let name = cluster.consumables[demand.consumable].name;
        slots = enough(slots.min(demand.slots_within(left)), Obstacle::Short(name))?;
    }
    let within = need.available_memory.slots_within(load.available_memory(site));
    enough(slots.min(within), Obstacle::Plain("its mem_free is below the request"))
}

/// The maintenance window that keeps a job from starting in an instance now.
pub(super) fn window_in_the_way<'a>(
    cluster: &Cluster<'a>,
    new: &NewJob,
    choice: &Choice<'_>,
    instance: usize,
) -> Option<&'a Window> {
    cluster.site_of(instance).windows.first()?;
    // A job on several hosts has the time limit of its first one, which may be any of them.
    let duration_s = match choice.rule {
        AllocationRule::OneHost => duration_s(&new.request, cluster.queue_of(instance)),
        _ => choice.duration_s,
    };
    cluster.window_within(instance, cluster.world.now_ms, duration_s)
}

/// The fewest slots that are of use on one host.
pub(super) fn least_per_host(need: &Need<'_>, choice: &Choice<'_>) -> u32 {
    match choice.rule {
        AllocationRule::OneHost => need.min,
        AllocationRule::PerHost(slots) => slots,
        AllocationRule::FillUp | AllocationRule::RoundRobin => need.multiple,
    }
}

/// The best place for a job: most soft requests met, then the lowest `seq_no`, then a queue that yields to none, then
/// most slots, then the emptiest host.
pub(super) fn place(cluster: &Cluster<'_>, need: &Need<'_>, bounds: &Bounds<'_>) -> Option<Placement> {
    let placed = need.choices.iter().enumerate().filter_map(|(index, choice)| {
        let shares = place_in(cluster, need, choice, bounds)?;
        let (first, total) = (shares.first()?, shares.iter().map(|offer| offer.slots).sum::<u32>());
        let yields = !cluster.instances[first.candidate.instance].above.is_empty();
        Some((
            (first.candidate.misses, first.seq_no, yields, Reverse(total), Reverse(first.idle)),
            index,
            shares,
        ))
    });
    let (_, choice, mut shares) = placed.min_by_key(|(rank, ..)| *rank)?;
    if bounds.new.slurm.is_some() && shares.len() > 1 {
        shares = by_name(cluster, need, &need.choices[choice], bounds, &shares).unwrap_or(shares);
    }
    Some(Placement {
        choice,
        shares: shares.iter().map(|offer| (offer.candidate.instance, offer.slots)).collect(),
    })
}

/// The same shares in the order of their hosts' names, as Slurm has them. `None` if the first of those cannot run the
/// script, for example because of a quota on a consumable that counts once for a job.
fn by_name(
    cluster: &Cluster<'_>,
    need: &Need<'_>,
    choice: &Choice<'_>,
    bounds: &Bounds<'_>,
    shares: &[Offer],
) -> Option<Vec<Offer>> {
    let total = |shares: &[Offer]| shares.iter().map(|offer| offer.slots).sum::<u32>();
    let mut sorted = shares.to_vec();
    sorted.sort_by_key(|offer| host_list::sort_key(cluster.site_of(offer.candidate.instance).name));
    let mut budget = Budget::new(cluster, &bounds.quota.counters, bounds.new, need, choice);
    let unit = least_per_host(need, choice);
    let sorted = spread(AllocationRule::FillUp, sorted, unit, total(shares), &mut budget);
    (total(&sorted) == total(shares) && sorted.first()?.candidate.may_lead).then_some(sorted)
}

fn place_in(
    cluster: &Cluster<'_>,
    need: &Need<'_>,
    choice: &Choice<'_>,
    bounds: &Bounds<'_>,
) -> Option<Vec<Offer>> {
    let end_ms = end_ms(cluster.world.now_ms, choice.duration_s);
    let later = bounds
        .reservations
        .iter()
        .filter_map(|reservation| Some((reservation, reservation.load_before(end_ms)?)));
    let loads = [bounds.load].into_iter().chain(later.clone().map(|(_, load)| load));
    let left = |consumable| loads.clone().filter_map(|load| load.left_in_cluster(cluster, consumable)).min();
    let within_totals =
        need.demands.iter().filter_map(|demand| Some(demand.slots_within(left(demand.consumable)?)));
    let max = within_totals.fold(need.max.min(bounds.quota.slots_left(bounds.new, choice)), u32::min);
    if max < need.min {
        return None;
    }
    let least = least_per_host(need, choice);
    // A reservation matters only on its own hosts.
    let mut reserved: Vec<(usize, &Load)> = later
        .clone()
        .flat_map(|(reservation, load)| reservation.sites().map(move |site| (site, load)))
        .collect();
    reserved.sort_unstable_by_key(|(site, _)| *site);
    let offers = choice.candidates.iter().filter_map(|candidate| {
        let room = |slots: u32, load: &Load| {
            Some(slots.min(room(cluster, need, load, candidate.instance, least).ok()?))
        };
        let (now, here) = (room(max, bounds.load)?, cluster.instances[candidate.instance].site);
        if window_in_the_way(cluster, bounds.new, choice, candidate.instance).is_some() {
            return None;
        }
        let own = reserved[reserved.partition_point(|(site, _)| *site < here)..]
            .iter()
            .take_while(|(site, _)| *site == here);
        let slots = own.map(|(_, load)| *load).try_fold(now, room)?;
        let site = cluster.site_of(candidate.instance);
        let busy: i64 = site.instances.iter().map(|instance| i64::from(bounds.load.used(*instance))).sum();
        Some(Offer {
            candidate: *candidate,
            seq_no: cluster.queue_of(candidate.instance).seq_no,
            slots,
            idle: i64::from(site.slots) - busy,
        })
    });
    let preference =
        |offer: &Offer| (offer.candidate.misses, offer.seq_no, Reverse(offer.slots), Reverse(offer.idle));
    let mut budget = Budget::new(cluster, &bounds.quota.counters, bounds.new, need, choice);
    let mut within_quotas = |offer: Offer| {
        let slots = offer.slots.min(budget.more(offer.candidate.instance, 0, true));
        (slots >= least).then_some(Offer { slots, ..offer })
    };
    if choice.rule == AllocationRule::OneHost {
        // Matching the rules takes time, and can only make an offer worse.
        let best =
            offers.filter(|offer| offer.candidate.may_lead).fold(None, |best: Option<Offer>, offer| {
                let is_better = |offer: &Offer| best.is_none_or(|best| preference(offer) < preference(&best));
                Some(offer).filter(is_better).and_then(&mut within_quotas).filter(is_better).or(best)
            });
        return best.map(|offer| vec![offer]);
    }
    let mut offers: Vec<Offer> = offers.filter_map(within_quotas).collect();
    offers.sort_by_key(preference);
    let leader = offers.iter().position(|offer| offer.candidate.may_lead)?;
    offers[..=leader].rotate_right(1);
    // A consumable that is counted for each host limits the number of hosts.
    let hosts =
        need.demands.iter().filter_map(|demand| left(demand.consumable)?.checked_div(demand.per_host)).min();
    offers.truncate(hosts.and_then(|hosts| usize::try_from(hosts).ok()).unwrap_or(usize::MAX));
    let shares = spread(choice.rule, offers, least, max, &mut budget);
    (shares.iter().map(|offer| offer.slots).sum::<u32>() >= need.min).then_some(shares)
}

/// Takes up to `max` slots from the offers, in portions of `unit`.
fn spread(
    rule: AllocationRule,
    mut offers: Vec<Offer>,
    unit: u32,
    max: u32,
    budget: &mut Budget<'_>,
) -> Vec<Offer> {
    let per_visit = if rule == AllocationRule::FillUp { u32::MAX } else { 1 };
    let (mut wanted, mut taken) = (max / unit, vec![0; offers.len()]);
    loop {
        let before = wanted;
        for (place, (offer, taken)) in offers.iter().zip(&mut taken).enumerate() {
            let (instance, mut portions) =
                (offer.candidate.instance, (offer.slots / unit - *taken).min(per_visit).min(wanted));
            if portions > 0 {
                portions = portions.min(budget.more(instance, *taken * unit, place == 0) / unit);
                budget.take(instance, *taken * unit, (*taken + portions) * unit, place == 0);
            }
            (*taken, wanted) = (*taken + portions, wanted - portions);
        }
        if rule != AllocationRule::RoundRobin || wanted == before {
            break;
        }
    }
    offers.iter_mut().zip(taken).for_each(|(offer, portions)| offer.slots = portions * unit);
    offers.retain(|offer| offer.slots > 0);
    offers
}
