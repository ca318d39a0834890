//! Dividing a job's tasks and GPUs among hosts that get different numbers of them (`gpus_are_spread_over_hosts`).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use files::host_list;

use super::allocate::whole_slots;
use super::cluster::Cluster;
use super::need::{Choice, Need};
use super::place::{Bounds, Offer};
use super::quota_sets::Budget;
use crate::config::SLOTS_MAX;
use crate::config::queues::AllocationRule;

/// What the limits leave for a job.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extent {
    pub slots: u32,
    pub hosts: usize,
    /// What the cluster has left, if GPUs have a total.
    pub gpus: u64,
}

/// Whether the rule of a parallel environment is not enough to place the job.
pub(super) fn is_needed(need: &Need<'_>, choice: &Choice<'_>) -> bool {
    let is_even = matches!(choice.rule, AllocationRule::OneHost | AllocationRule::PerHost(_));
    need.total_gpus.is_some() || need.request.hosts.is_some() || need.cpus_per_gpu().is_some() && !is_even
}

/// One host's part of something.
#[derive(Debug, Clone, Copy)]
struct Hand {
    held: u64,
    most: u64,
    weight: u64,
}

/// Deals one at a time to the hand that has the least for its weight, until the hands hold `total` or are full.
fn deal(hands: &mut [Hand], total: u64) {
    let turn = |place: usize, hand: &Hand| Reverse(((hand.held << 20) / hand.weight.max(1), place));
    let mut turns: BinaryHeap<_> = hands.iter().enumerate().map(|(place, hand)| turn(place, hand)).collect();
    let mut left = total.saturating_sub(hands.iter().map(|hand| hand.held).sum());
    while let Some(Reverse((_, place))) = turns.pop().filter(|_| left > 0) {
        if hands[place].held < hands[place].most {
            hands[place].held += 1;
            left -= 1;
            turns.push(turn(place, &hands[place]));
        }
    }
}

/// The division of one job in one queue.
pub(super) struct Division<'a> {
    pub cluster: &'a Cluster<'a>,
    pub need: &'a Need<'a>,
    pub choice: &'a Choice<'a>,
    pub bounds: &'a Bounds<'a>,
    pub extent: Extent,
}

impl Division<'_> {
    /// The slots of each host are a multiple of this.
    fn unit(&self) -> u64 {
        match self.choice.rule {
            AllocationRule::PerHost(slots) => slots.into(),
            _ => self.need.multiple.into(),
        }
    }

    /// The fewest units of slots on a host with so many GPUs.
    fn units_for(&self, gpus: u64) -> u64 {
        (gpus.saturating_mul(self.need.cpus_per_gpu().unwrap_or(0)) / self.unit()).max(1)
    }

    /// Chooses among offers that are in the order of preference, and gives each of those its slots and GPUs.
    pub fn divide(&self, mut offers: Vec<Offer>) -> Option<Vec<Offer>> {
        let unit = self.unit() as u32;
        let least_gpus = self.need.request.least_gpus_per_host();
        for offer in &mut offers {
            let is_fixed = matches!(self.choice.rule, AllocationRule::PerHost(_));
            offer.slots = if is_fixed { unit } else { offer.slots / unit * unit };
            if let Some(each) = self.need.cpus_per_gpu() {
                offer.gpus = offer.gpus.min(u64::from(offer.slots + unit - 1) / each);
            }
        }
        offers.retain(|offer| u64::from(offer.slots / unit) >= self.units_for(least_gpus));
        let total = self.need.total_gpus.unwrap_or(0);
        let least_slots = u64::from(self.need.min);
        // The smaller of the parts that a host covers of the GPUs and of the slots.
        let cover = |offer: &Offer| (offer.gpus.min(total) * least_slots).min(u64::from(offer.slots) * total);
        offers.sort_by_key(|offer| (offer.preference.wishes, Reverse(cover(offer))));
        let orders: [fn(&Offer) -> u64; 3] = [|_| 0, |offer| offer.gpus, |offer| offer.slots.into()];
        orders.into_iter().find_map(|size| {
            offers.sort_by_key(|offer| (offer.preference.wishes.is_optional, Reverse(size(offer))));
            let leader = offers.iter().position(|offer| offer.candidate.may_lead)?;
            offers[..=leader].rotate_right(1);
            self.share_out(offers[..self.host_count(&offers)?].to_vec())
        })
    }

    /// How many of the first offers the job takes.
    fn host_count(&self, offers: &[Offer]) -> Option<usize> {
        let Need { request, total_gpus, .. } = *self.need;
        let least_gpus = request.least_gpus_per_host();
        let limits = [
            Some(u64::from(self.extent.slots) / self.unit() / self.units_for(least_gpus)),
            request.hosts.map(|hosts| hosts.max.into()),
            total_gpus.and_then(|total| total.checked_div(least_gpus)),
            (self.choice.rule == AllocationRule::OneHost).then_some(1),
        ];
        let most = limits.into_iter().flatten().fold(offers.len().min(self.extent.hosts), |most, limit| {
            most.min(usize::try_from(limit).unwrap_or(usize::MAX))
        });
        let mut slots = 0;
        let mut gpus = 0u64;
        let is_enough = |offer: &Offer| {
            slots += u64::from(offer.slots);
            gpus = gpus.saturating_add(offer.gpus);
            slots >= self.need.min.into() && gpus >= total_gpus.unwrap_or(0)
        };
        let fewest = (offers[..most].iter().position(is_enough)? + 1).max(request.least_hosts() as usize);
        let takes_most = total_gpus.is_none() && request.hosts.is_some_and(|hosts| hosts.max < SLOTS_MAX);
        (fewest <= most).then_some(if takes_most { most } else { fewest })
    }

    fn share_out(&self, mut shares: Vec<Offer>) -> Option<Vec<Offer>> {
        // As in Slurm, the hosts with the first names get the tasks that are left over.
        if self.bounds.new.slurm.is_some() && shares.iter().all(|share| share.candidate.may_lead) {
            shares.sort_by_key(|share| {
                host_list::sort_key(self.cluster.site_of(share.candidate.instance).name)
            });
        }
        let least_gpus = self.need.request.least_gpus_per_host();
        let mut gpus: Vec<Hand> =
            shares.iter().map(|share| Hand { held: least_gpus, most: share.gpus, weight: 1 }).collect();
        deal(&mut gpus, self.need.total_gpus.unwrap_or(0));
        let hand = |(share, gpus): (&Offer, &Hand)| {
            let most = u64::from(share.slots) / self.unit();
            Hand { held: self.units_for(gpus.held).min(most), most, weight: gpus.held }
        };
        let mut units: Vec<Hand> = shares.iter().zip(&gpus).map(hand).collect();
        let most = u64::from(self.extent.slots) / self.unit();
        let fewest = u64::from(self.need.min).div_ceil(self.unit());
        deal(&mut units, if self.need.total_gpus.is_some() { fewest } else { most });
        if !(fewest..=most).contains(&units.iter().map(|hand| hand.held).sum()) {
            return None;
        }
        for ((share, units), gpus) in shares.iter_mut().zip(units).zip(gpus) {
            share.slots = (units.held * self.unit()) as u32;
            if !self.need.takes_all_gpus {
                share.gpus = gpus.held;
            }
        }
        self.confirm(shares)
    }

    /// Checks shares against the quota sets and the cluster's GPUs, with the GPUs that they have beyond their demand. An
    /// exclusive job gets as many of those as the limits leave, and likewise the memory for all slots of its hosts.
    pub fn confirm(&self, mut shares: Vec<Offer>) -> Option<Vec<Offer>> {
        let Division { cluster, need, choice, bounds, .. } = *self;
        let mut budget = Budget::new(cluster, bounds.quota, bounds.new, need, choice);
        let mut in_cluster = self.extent.gpus;
        for (place, share) in shares.iter().enumerate() {
            let instance = share.candidate.instance;
            if budget.more(instance, 0, place == 0) < share.slots {
                return None;
            }
            budget.take(instance, 0, share.slots, place == 0);
            in_cluster =
                in_cluster.checked_sub(need.demanded_gpus(cluster, instance, share.slots, place == 0))?;
        }
        for share in &mut shares {
            let instance = share.candidate.instance;
            let wanted = match need.request.takes_all_memory() {
                true => u64::MAX,
                false if need.bytes_per_gpu() > 0 => 0,
                false => need.memory_for(whole_slots(cluster, need, instance)),
            };
            let demanded = need.memory_for(share.slots);
            let extra = wanted
                .min(cluster.memory_of(instance))
                .saturating_sub(demanded)
                .min(budget.left_of(instance, 0));
            budget.spend(instance, 0, extra);
            share.memory = demanded + extra;
        }
        let Some(gpu) = cluster.gpu else { return Some(shares) };
        let bytes = need.bytes_per_gpu();
        for (place, share) in shares.iter_mut().enumerate() {
            let instance = share.candidate.instance;
            let demanded = need.demanded_gpus(cluster, instance, share.slots, place == 0);
            let by_memory = budget.left_of(instance, 0).checked_div(bytes).unwrap_or(u64::MAX);
            let allowed = budget.left_of(instance, gpu).min(by_memory).min(in_cluster);
            let extra = share.gpus.saturating_sub(demanded).min(allowed);
            budget.spend(instance, gpu, extra);
            budget.spend(instance, 0, extra.saturating_mul(bytes));
            in_cluster -= extra;
            share.gpus = demanded + extra;
        }
        (shares.iter().map(|share| share.gpus).sum::<u64>() >= need.total_gpus.unwrap_or(0)).then_some(shares)
    }
}
