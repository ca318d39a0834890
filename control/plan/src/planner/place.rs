//! Choosing the instances and slots of one job.

use std::cmp::Reverse;

use files::host_list;

use super::cluster::{Closure, Cluster};
use super::components;
use super::divide::{self, Division, Extent};
use super::load::{Load, end_ms};
use super::need::{Candidate, Choice, Need, Obstacle, duration_s};
use super::preference::Preference;
use super::quota::Quota;
use super::quota_sets::Budget;
use super::reserve::Reservation;
use super::units::{Occupant, Owners, Stock};
use crate::allocation::MEMORY;
use crate::config::queues::AllocationRule;
use crate::limits::{Allowance, Amounts};
use crate::{Allocation, NewJob};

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
    /// There is at least one.
    pub parts: Vec<Part>,
    /// What the further components of a heterogeneous job get.
    pub components: Vec<Allocation>,
}

/// What a job gets in one instance.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part {
    pub instance: usize,
    pub slots: u32,
    /// It gets its demand of GPUs if that is more.
    pub gpus: u64,
    /// It gets its demand of memory if that is more.
    pub memory: u64,
}

impl<'a> Bounds<'a> {
    /// The CPUs and GPUs of a host for a job that ends at `end_ms`.
    pub fn stock(&self, cluster: &'a Cluster<'a>, site: usize, end_ms: i64) -> Stock<'a> {
        let mut promised = Owners::default();
        for reservation in
            self.reservations.iter().filter(|own| own.is_exact && own.load_before(end_ms).is_some())
        {
            reservation.holding.units_on(site).for_each(|units| promised.count(units, 1));
        }
        Stock { site: &cluster.sites[site], owners: self.load.owners(site), promised }
    }
}

/// The slots that an instance can give to the job.
#[derive(Debug, Clone, Copy)]
pub(super) struct Offer {
    pub candidate: Candidate,
    pub preference: Preference,
    pub slots: u32,
    /// Only for a job that [has extra GPUs](Need::has_extra_gpus).
    pub gpus: u64,
    /// See [`Part::memory`].
    pub memory: u64,
}

fn left_in(cluster: &Cluster<'_>, load: &Load, instance: usize, consumable: usize) -> u64 {
    let amounts = [
        load.left_on_host(cluster, cluster.instances[instance].site, consumable),
        load.left_in_queue(cluster, instance, consumable),
        load.left_in_cluster(cluster, consumable),
    ];
    amounts.into_iter().flatten().min().unwrap_or(0)
}

/// The most GPUs that the amounts of one load leave a job in an instance.
fn gpu_room(cluster: &Cluster<'_>, need: &Need<'_>, load: &Load, instance: usize) -> u64 {
    // An exclusive job gets the GPUs of its hosts, and not those that only the cluster or a queue counts.
    let has_some = need.total_gpus.is_some() || cluster.site_of(instance).gpu_count.is_some();
    let by_memory = left_in(cluster, load, instance, 0).checked_div(need.bytes_per_gpu()).unwrap_or(u64::MAX);
    cluster.gpu.filter(|_| has_some).map_or(0, |gpu| left_in(cluster, load, instance, gpu).min(by_memory))
}

/// Lowers an offer of `slots` to what the free CPUs and GPUs themselves allow.
///
/// # Errors
/// What leaves it with fewer than `least`.
pub(super) fn within_units<'a>(
    cluster: &Cluster<'a>,
    need: &Need<'_>,
    stock: &Stock<'_>,
    instance: usize,
    mut slots: u32,
    least: u32,
) -> Result<u32, Obstacle<'a>> {
    if let Some(demand) = need.gpu_demand(cluster, instance) {
        let free = stock.free_gpus(need.gpu_kind(), demand.amount(slots, true));
        slots = free.map_or(slots, |free| slots.min(demand.slots_within(free)));
        if slots < least {
            return Err(Obstacle::Plain("it has too few free GPUs of the requested type"));
        }
    }
    if !need.depends_on_topology() {
        return Ok(slots);
    }
    let of_total = need.total_gpus.and_then(|total| stock.free_gpus(need.gpu_kind(), total)).unwrap_or(0);
    let fits = |slots: u32| {
        stock.choose(need, slots, need.demanded_gpus(cluster, instance, slots, true).max(of_total)).is_some()
    };
    if fits(slots) {
        return Ok(slots);
    }
    let sizes: Vec<u32> = (least..slots).step_by(need.multiple as usize).collect();
    let fitting = sizes[..sizes.partition_point(|slots| fits(*slots))].last();
    fitting.copied().ok_or(Obstacle::Plain("its free cores and GPUs do not lie as the job requests"))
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
    let occupant = Occupant { user: Some(need.uid), excludes_other_users: need.request.excludes_other_users };
    if !load.owners(site).admits(occupant) {
        return Err(Obstacle::Plain("the job cannot share the host with another user's"));
    }
    if need.request.takes_all_memory() && left_in(cluster, load, instance, 0) < cluster.memory_of(instance) {
        return Err(Obstacle::Short(MEMORY));
    }
    for demand in need.demands_on(cluster, instance) {
        let left = left_in(cluster, load, instance, demand.consumable);
        let name = cluster.consumables[demand.consumable].name;
        slots = enough(slots.min(demand.slots_within(left)), Obstacle::Short(name))?;
    }
    let within = need.available_memory.slots_within(load.available_memory(site));
    enough(slots.min(within), Obstacle::Plain("its mem_free is below the request"))
}

/// The maintenance window or the reservation that keeps a job from starting in an instance now.
pub(super) fn closure_in_the_way<'a>(
    cluster: &Cluster<'a>,
    need: &Need<'_>,
    choice: &Choice<'_>,
    instance: usize,
) -> Option<Closure<'a>> {
    let site = cluster.site_of(instance);
    if site.windows.is_empty() && site.bookings.is_empty() {
        return None;
    }
    // A job on several hosts has the time limit of its first one, which may be any of them.
    let duration_s = match choice.rule {
        AllocationRule::OneHost => need.terms.shorten(duration_s(need.request, cluster.queue_of(instance))),
        _ => choice.duration_s,
    };
    cluster.closure_within(instance, cluster.world.now_ms, duration_s, need.terms.booking)
}

/// The fewest slots that are of use on one host.
pub(super) fn least_per_host(need: &Need<'_>, choice: &Choice<'_>) -> u32 {
    match choice.rule {
        AllocationRule::OneHost => need.min,
        AllocationRule::PerHost(slots) => slots,
        AllocationRule::FillUp | AllocationRule::RoundRobin => need.multiple,
    }
}

/// The best place for a job, by its [`Preference`].
pub(super) fn place(cluster: &Cluster<'_>, need: &Need<'_>, bounds: &Bounds<'_>) -> Option<Placement> {
    let allowance = bounds.quota.allowance(need.terms.qos, bounds.new);
    if allowance.exceeded(|| Amounts::least(need.request)).is_some() {
        return None;
    }
    let placement = place_within(cluster, need, bounds, &allowance)?;
    let placement = components::complete(cluster, need, bounds, placement)?;
    allowance.exceeded(|| bounds.amounts(cluster, need, &placement)).is_none().then_some(placement)
}

/// The limit of its QOS or the budget that keeps a job from starting, in Slurm's word.
pub(super) fn qos_obstacle(
    cluster: &Cluster<'_>,
    need: &Need<'_>,
    bounds: &Bounds<'_>,
) -> Option<&'static str> {
    let allowance = Some(bounds.quota.allowance(need.terms.qos, bounds.new))
        .filter(|allowance| !allowance.is_unlimited())?;
    allowance.exceeded(|| Amounts::least(need.request)).or_else(|| {
        let unlimited = place_within(cluster, need, bounds, &Allowance::default())?;
        let reason = allowance.exceeded(|| bounds.amounts(cluster, need, &unlimited));
        reason.filter(|_| place(cluster, need, bounds).is_none())
    })
}

fn placement(choice: usize, shares: &[Offer]) -> Placement {
    let part = |offer: &Offer| Part {
        instance: offer.candidate.instance,
        slots: offer.slots,
        gpus: offer.gpus,
        memory: offer.memory,
    };
    Placement { choice, parts: shares.iter().map(part).collect(), components: Vec::new() }
}

fn place_within(
    cluster: &Cluster<'_>,
    need: &Need<'_>,
    bounds: &Bounds<'_>,
    allowance: &Allowance<'_>,
) -> Option<Placement> {
    let placed = need.choices.iter().enumerate().filter_map(|(index, choice)| {
        let shares = place_in(cluster, need, choice, bounds, allowance)?;
        let required = shares.iter().filter(|offer| !offer.preference.wishes.is_optional).count();
        let amounts = || bounds.amounts(cluster, need, &placement(index, &shares));
        if required < need.request.required_hosts.len() || allowance.exceeded(amounts).is_some() {
            return None;
        }
        if need.depends_on_topology() {
            bounds.allocate(cluster, need, &placement(index, &shares))?;
        }
        let first = shares.first()?;
        let total: u32 = shares.iter().map(|offer| offer.slots).sum();
        let yields = !cluster.instances[first.candidate.instance].above.is_empty();
        Some(((first.preference.wishes, yields, Reverse(total), first.preference), index, shares))
    });
    let (_, choice, mut shares) = placed.min_by_key(|(rank, ..)| *rank)?;
    if bounds.new.slurm.is_some() && shares.len() > 1 {
        shares = by_name(cluster, need, &need.choices[choice], bounds, &shares).unwrap_or(shares);
    }
    Some(placement(choice, &shares))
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
    let mut budget = Budget::new(cluster, bounds.quota, bounds.new, need, choice);
    let unit = least_per_host(need, choice);
    let sorted = spread(AllocationRule::FillUp, sorted, unit, total(shares), &mut budget);
    (total(&sorted) == total(shares) && sorted.first()?.candidate.may_lead).then_some(sorted)
}

fn place_in(
    cluster: &Cluster<'_>,
    need: &Need<'_>,
    choice: &Choice<'_>,
    bounds: &Bounds<'_>,
    allowance: &Allowance<'_>,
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
    let allowed = bounds.quota.slots_left(bounds.new, choice).min(allowance.slots());
    let max = within_totals.fold(need.max.min(allowed), u32::min);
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
    let looks_at_units = need.depends_on_topology()
        || need.demands.iter().any(|demand| Some(demand.consumable) == cluster.gpu);
    let offers = choice.candidates.iter().filter_map(|candidate| {
        let room = |slots: u32, load: &Load| {
            Some(slots.min(room(cluster, need, load, candidate.instance, least).ok()?))
        };
        let (now, here) = (room(max, bounds.load)?, cluster.instances[candidate.instance].site);
        let site = cluster.site_of(candidate.instance);
        if closure_in_the_way(cluster, need, choice, candidate.instance).is_some()
            || !allowance.admits(site.name)
        {
            return None;
        }
        let own = reserved[reserved.partition_point(|(site, _)| *site < here)..]
            .iter()
            .take_while(|(site, _)| *site == here);
        let own = own.map(|(_, load)| *load);
        let mut slots = own.clone().try_fold(now, room)?;
        let mut gpus = 0;
        if looks_at_units {
            let stock = bounds.stock(cluster, here, end_ms);
            slots = within_units(cluster, need, &stock, candidate.instance, slots, least).ok()?;
            if need.has_extra_gpus() {
                let rooms =
                    own.chain([bounds.load]).map(|load| gpu_room(cluster, need, load, candidate.instance));
                let most = rooms.min().unwrap_or(0);
                let kind = need.gpu_kind().filter(|_| need.total_gpus.is_some());
                gpus = stock.free_gpus(kind, most).unwrap_or(most);
            }
        }
        let preference = Preference::of(cluster, need, choice, bounds.load, *candidate, slots);
        Some(Offer { candidate: *candidate, preference, slots, gpus, memory: 0 })
    });
    let mut budget = Budget::new(cluster, bounds.quota, bounds.new, need, choice);
    let mut within_quotas = |offer: Offer| {
        let slots = offer.slots.min(budget.more(offer.candidate.instance, 0, true));
        if slots == offer.slots {
            return Some(offer);
        }
        let preference = Preference::of(cluster, need, choice, bounds.load, offer.candidate, slots);
        (slots >= least).then_some(Offer { slots, preference, ..offer })
    };
    // A consumable that is counted for each host limits the number of hosts.
    let by_totals =
        need.demands.iter().filter_map(|demand| left(demand.consumable)?.checked_div(demand.per_host));
    let hosts = by_totals.filter_map(|hosts| usize::try_from(hosts).ok()).fold(allowance.hosts(), usize::min);
    let extent = Extent { slots: max, hosts, gpus: cluster.gpu.and_then(left).unwrap_or(u64::MAX) };
    let division = Division { cluster, need, choice, bounds, extent };
    let confirm = |shares: Vec<Offer>| {
        if need.takes_all_slots() || need.request.takes_all_memory() || need.request.gpus.is_some() {
            division.confirm(shares)
        } else {
            Some(shares)
        }
    };
    let is_uneven = divide::is_needed(need, choice);
    if choice.rule == AllocationRule::OneHost && !is_uneven {
        // Matching the rules takes time, and can only make an offer worse.
        let best =
            offers.filter(|offer| offer.candidate.may_lead).fold(None, |best: Option<Offer>, offer| {
                let is_better = |offer: &Offer| best.is_none_or(|best| offer.preference < best.preference);
                Some(offer).filter(is_better).and_then(&mut within_quotas).filter(is_better).or(best)
            });
        return confirm(vec![best?]);
    }
    let mut offers: Vec<Offer> = offers.filter_map(within_quotas).collect();
    offers.sort_by_key(|offer| offer.preference);
    if is_uneven {
        return division.divide(offers);
    }
    let leader = offers.iter().position(|offer| offer.candidate.may_lead)?;
    offers[..=leader].rotate_right(1);
    offers.truncate(hosts);
    let shares = spread(choice.rule, offers, least, max, &mut budget);
    (shares.iter().map(|offer| offer.slots).sum::<u32>() >= need.min).then_some(shares).and_then(confirm)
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
