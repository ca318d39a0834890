//! The keys of `slurm.conf` that order jobs: the weights of the factors, and what counts as usage.

use std::time::Duration;

use toml_edit::{Item, value};

use super::source::{Record, Setting, is_among};
use super::wanted::Wanted;
use crate::job::options::slurm::time_limit;

/// Any number turns fair share on. Only the weight of the tickets counts.
const FAIR_SHARE_TICKETS: i64 = 10_000;
const TIME_MAX_S: u64 = 365 * 86_400;
const PERIODS: [(&str, &str); 4] =
    [("MONTHLY", "month"), ("QUARTERLY", "quarter"), ("YEARLY", "year"), ("NONE", "unlimited")];

/// The largest weight becomes 1.
pub(super) fn import(wanted: &mut Wanted<'_>, general: &Record) {
    // Since Slurm 23.11, the weights apply unless the type is named.
    let is_weighted = general.take("PriorityType").is_none_or(|kind| !kind.is("priority/basic"));
    let weights = ["PriorityWeightFairshare", "PriorityWeightQOS", "PriorityWeightAge"].map(|key| {
        f64::from(general.take(key).and_then(Setting::number).filter(|_| is_weighted).unwrap_or(0))
    });
    let largest = weights.into_iter().fold(1.0, f64::max);
    for (key, weight) in ["weight_ticket", "weight_qos", "weight_age"].into_iter().zip(weights) {
        wanted.policy[key] = value((weight / largest * 1e6).ceil() / 1e6);
    }
    wanted.policy["fair_share_tickets"] = value(if weights[0] > 0.0 { FAIR_SHARE_TICKETS } else { 0 });
    for (slurms, key) in [("PriorityDecayHalfLife", "half_life"), ("PriorityMaxAge", "max_age")] {
        let Some(time) = general.take(slurms) else { continue };
        match time.read("a time such as 7-0", time_limit) {
            Some(seconds @ 1..=TIME_MAX_S) => {
                wanted.policy[key] =
                    value(humantime::format_duration(Duration::from_secs(seconds)).to_string())
            }
            Some(_) => time.refuse("it takes a time of up to a year, and more than 0"),
            None => {}
        }
    }
    if let Some(reset) = general.take("PriorityUsageResetPeriod") {
        match PERIODS.into_iter().find(|(word, _)| reset.is(word)) {
            Some((_, period)) => wanted.policy["budget_period"] = value(period),
            None => reset.refuse("budgets begin again each month, quarter or year"),
        }
    }
    if let Some(flags) =
        general.take("PriorityFlags").filter(|flags| !flags.list().all(|flag| is_among(flag, "MAX_TRES")))
    {
        flags.refuse("only MAX_TRES has a counterpart");
    }
}

/// A weight of memory as that of a GiB. Slurm's counts for a MiB, unless it names a unit.
fn for_gib(text: &str) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let units = [("", 1), ("K", 2), ("M", 1), ("G", 0), ("T", -1)];
    let (_, power) = units.into_iter().find(|(unit, _)| text[number.len()..].eq_ignore_ascii_case(unit))?;
    Some(number.parse::<f64>().ok()? * 1024f64.powi(power))
}

/// Turns the `TRESBillingWeights` of a partition into its `queue_billing`.
pub(super) fn set_billing(wanted: &mut Wanted<'_>, general: &Record, partition: &str, line: &Record) {
    let Some(setting) = line.take("TRESBillingWeights").filter(|setting| !setting.value.is_empty()) else {
        if let Some(weight) =
            general.take("PriorityWeightFairshare").filter(|weight| weight.number() > Some(0))
        {
            weight.differs("a partition without TRESBillingWeights counts GPUs and memory too; see `billing` in scheduler.toml");
        }
        return;
    };
    let read = |entry: &str| {
        let (name, weight) = entry.split_once('=')?;
        let name = name.to_ascii_lowercase();
        let weight = if name == "mem" { for_gib(weight)? } else { weight.parse().ok()? };
        (0.0..1e9).contains(&weight).then_some((name, weight))
    };
    let weights = setting.read("a list such as CPU=1.0,Mem=0.25G,GRES/gpu=2.0", |_| {
        setting.list().map(read).collect::<Option<Vec<_>>>()
    });
    let weights = weights.unwrap_or_default();
    let of = |name: &str| weights.iter().find(|(known, _)| known == name).map_or(0.0, |(_, weight)| *weight);
    let mut billing = Item::None;
    for (key, name) in [("cpu", "cpu"), ("memory", "mem"), ("gpu", "gres/gpu")] {
        billing[key] = value(of(name));
    }
    for (name, weight) in weights.iter().filter(|(name, _)| !is_among(name, "cpu mem gres/gpu")) {
        match name.strip_prefix("gres/gpu:") {
            // Slurm counts such a GPU under both names.
            Some(kind) => billing["gpu_types"][kind] = value(weight + of("gres/gpu")),
            None => setting.refuse(format!("{name} is left out: only CPUs, memory and GPUs count")),
        }
    }
    if general.take("PriorityFlags").is_some_and(|flags| flags.has("MAX_TRES")) {
        billing["largest"] = value(true);
    }
    wanted.policy["queue_billing"][partition] = billing;
}
