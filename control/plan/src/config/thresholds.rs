//! A queue's `load_thresholds` and `suspend_thresholds`: bounds on the load values of a host.

use std::collections::BTreeMap;

use files::text_file::as_text;
use serde::Deserialize;

use super::resources::Kind;

/// A figure that agents report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadValue {
    /// The load average.
    Load,
    /// The load average for each core.
    LoadPerCore,
    /// The available memory. Its bound is a lower one.
    FreeMemory,
    /// The rest of the memory.
    UsedMemory,
}

/// The load values by Grid Engine's names.
const NAMES: [(&str, LoadValue); 6] = [
    ("np_load_avg", LoadValue::LoadPerCore),
    ("np_load_short", LoadValue::LoadPerCore),
    ("load_avg", LoadValue::Load),
    ("load_short", LoadValue::Load),
    ("mem_free", LoadValue::FreeMemory),
    ("mem_used", LoadValue::UsedMemory),
];

/// Reads one bound.
///
/// # Errors
/// Agents report no such value, or the bound is not of its type.
pub fn parse(name: &str, bound: &str) -> Result<(LoadValue, f64), String> {
    let (_, value) = NAMES.into_iter().find(|(known, _)| *known == name).ok_or_else(|| {
        format!("{name} is not among the load values {}", NAMES.map(|(known, _)| known).join(", "))
    })?;
    let number = match value {
        LoadValue::Load | LoadValue::LoadPerCore => bound.parse::<f64>().ok().filter(|load| load.is_finite()),
        _ => Kind::Memory.parse(bound).ok().and_then(|bytes| bytes.amount()).map(|bytes| bytes as f64),
    };
    Ok((
        value,
        number.filter(|number| *number > 0.0).ok_or_else(|| format!("{bound:?} is no bound of {name}"))?,
    ))
}

#[derive(Deserialize)]
#[serde(transparent)]
struct Bound(#[serde(deserialize_with = "as_text")] String);

/// Load values, each with its bound.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(try_from = "BTreeMap<String, Bound>")]
pub struct Thresholds(pub Vec<(LoadValue, f64)>);

impl TryFrom<BTreeMap<String, Bound>> for Thresholds {
    type Error = String;

    fn try_from(bounds: BTreeMap<String, Bound>) -> Result<Self, String> {
        bounds.iter().map(|(name, bound)| parse(name, &bound.0)).collect::<Result<_, _>>().map(Thresholds)
    }
}
