//! The figures of all systems, and the JSON file that keeps them between runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::hardware::Hardware;
use serde::{Deserialize, Serialize};

use super::counters::Cost;
use super::rows::Row;
use super::scale::Scale;
use super::system::Kind;
use crate::floor::Floor;
use crate::measure::median;

/// The result of one row on one system.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// The value in the row's unit.
    pub value: f64,
    /// Half the distance between the lowest and the highest value of several rounds, as a share of `value`.
    pub spread: Option<f64>,
    /// The cost of one operation, or of one GB.
    pub cost: Option<Cost>,
}

/// Figures by the id of their row.
pub type Figures = BTreeMap<String, Figure>;

/// The figures of each round of this run.
#[derive(Debug, Default)]
pub struct Rounds(BTreeMap<(Kind, String), Vec<Figure>>);

impl Rounds {
    /// Adds the figures of a round, and returns the median of each of their rows so far. It has the cost of the middle round.
    pub fn add(&mut self, kind: Kind, figures: Figures) -> Figures {
        let add = |(id, figure): (String, Figure)| {
            let all = self.0.entry((kind, id.clone())).or_default();
            all.push(figure);
            all.sort_by(|one, other| one.value.total_cmp(&other.value));
            let value = median(&Vec::from_iter(all.iter().map(|figure| figure.value)));
            let range = all[all.len() - 1].value - all[0].value;
            let spread = (all.len() > 1).then(|| range / 2.0 / value);
            (id, Figure { value, spread, cost: all[all.len() / 2].cost })
        };
        figures.into_iter().map(add).collect()
    }
}

/// The figures of one system.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SystemResults {
    /// The version in the most recent run.
    pub version: String,
    pub figures: Figures,
}

/// Figures that are comparable, because they share a machine and a scale.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Results {
    pub machine: String,
    pub scale: Scale,
    pub systems: BTreeMap<Kind, SystemResults>,
    /// The floors in the most recent run.
    pub floors: Vec<Floor>,
}

impl Results {
    /// Results without figures.
    pub fn new(machine: String, scale: Scale) -> Results {
        Results { machine, scale, systems: BTreeMap::new(), floors: Vec::new() }
    }

    /// Reads the file if it exists. Fails if its figures are not comparable with those of this run.
    pub fn open(path: Option<&Path>, scale: Scale, hardware: Hardware) -> Result<Results> {
        let machine = describe_machine()? + &describe_models(hardware);
        let empty = Results::new(machine, scale);
        let Some(path) = path.filter(|path| path.exists()) else { return Ok(empty) };
        let read = || -> Result<Results> {
            let stored: Results = serde_json::from_slice(&fs::read(path)?)?;
            stored.check_comparable(&empty)?;
            Ok(stored)
        };
        read().with_context(|| format!("cannot use {}", path.display()))
    }

    fn check_comparable(&self, run: &Results) -> Result<()> {
        ensure!(
            self.machine == run.machine,
            "the file is from {:?}, but this is {:?}",
            self.machine,
            run.machine
        );
        ensure!(self.scale == run.scale, "the file has {:?}, but this run has {:?}", self.scale, run.scale);
        Ok(())
    }

    /// Replaces the file atomically.
    pub fn save(&self, path: &Path) -> Result<()> {
        let temporary = path.with_extension("partial");
        fs::write(&temporary, serde_json::to_string_pretty(self)? + "\n")
            .and_then(|()| fs::rename(&temporary, path))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Adds figures. They replace earlier figures of the same system and row.
    pub fn merge(&mut self, kind: Kind, version: &str, figures: Figures) {
        let system = self.systems.entry(kind).or_default();
        version.clone_into(&mut system.version);
        system.figures.extend(figures);
    }

    /// The figure of a system in a row, if it was measured.
    pub fn figure(&self, kind: Kind, row: &Row) -> Option<&Figure> {
        self.systems.get(&kind)?.figures.get(row.id)
    }

    /// Whether any system has a figure in a row.
    pub fn has(&self, row: &Row) -> bool {
        self.systems.values().any(|system| system.figures.contains_key(row.id))
    }

    /// How many times better Brickyard is than the best of the measured peers.
    pub fn ratio(&self, row: &Row) -> Option<f64> {
        let ours = self.figure(Kind::Brickyard, row)?.value;
        let peers =
            Kind::ALL.into_iter().filter(|kind| kind.is_peer()).filter_map(|peer| self.figure(peer, row));
        peers.map(|theirs| row.unit.ratio(ours, theirs.value)).min_by(f64::total_cmp)
    }

    /// How many times better the local disk is than Brickyard.
    pub fn lead_of_local_disk(&self, row: &Row) -> Option<f64> {
        Some(row.unit.ratio(self.figure(Kind::Local, row)?.value, self.figure(Kind::Brickyard, row)?.value))
    }
}

fn describe_machine() -> Result<String> {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").context("cannot read /proc/cpuinfo")?;
    let system = rustix::system::uname();
    // ARM processors have no model name.
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or_else(|| system.machine().to_string_lossy(), |(_, name)| name.into());
    let memory = rustix::system::sysinfo();
    let memory_gib = memory.totalram as f64 * f64::from(memory.mem_unit) / f64::from(1 << 30);
    let cores = std::thread::available_parallelism()?;
    Ok(format!("{cores} cores ({model}), {memory_gib:.0} GiB, Linux {}", system.release().to_string_lossy()))
}

/// The rest of the machine's description. It is empty without models.
fn describe_models(hardware: Hardware) -> String {
    let parts = [
        hardware.hard_disks.then(|| ", model hard disks for file data".to_owned()),
        hardware.namespace_hard_disks.then(|| ", model hard disks for metadata".to_owned()),
        hardware.disk_mib.filter(|_| hardware.has_models()).map(|mib| format!(", disks of {mib} MiB")),
        hardware.round_trip_ms.map(|ms| format!(", a round trip of {ms} ms")),
        hardware.loss_percent.map(|percent| format!(", a loss of {percent} %")),
    ];
    parts.into_iter().flatten().collect()
}

#[cfg(test)]
impl Results {
    /// Results with the given systems, row ids and values.
    pub fn example(values: &[(Kind, &str, f64)]) -> Results {
        let mut results = Results::new("a test machine".to_owned(), Scale::FULL);
        for &(kind, id, value) in values {
            results.merge(
                kind,
                "1.0",
                Figures::from([(id.to_owned(), Figure { value, spread: None, cost: None })]),
            );
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Brickyard, GlusterFs, MooseFs};
    use super::*;
    use crate::peers::rows::find;

    /// The better peer has the shorter time or the higher rate.
    #[test]
    fn the_ratio_is_to_the_better_peer() -> Result<()> {
        for (id, ratio) in [("tree-unpack", 2.0), ("mkdir-1", 0.25)] {
            let results = Results::example(&[(Brickyard, id, 2.0), (MooseFs, id, 4.0), (GlusterFs, id, 8.0)]);
            assert_eq!(results.ratio(find(id)?), Some(ratio));
        }
        assert_eq!(Results::example(&[(Brickyard, "stall", 2.0)]).ratio(find("stall")?), None);
        Ok(())
    }

    /// A second run replaces its own figures in stored results, and keeps all others.
    #[test]
    fn merging_keeps_other_rows_and_systems() -> Result<()> {
        let first =
            Results::example(&[(Brickyard, "stall", 1.0), (Brickyard, "load", 2.0), (MooseFs, "stall", 3.0)]);
        let mut stored: Results = serde_json::from_str(&serde_json::to_string(&first)?)?;
        stored.merge(
            Brickyard,
            "1.0",
            Figures::from([("stall".to_owned(), Figure { value: 9.0, spread: None, cost: None })]),
        );
        let expected = [(Brickyard, "stall", 9.0), (Brickyard, "load", 2.0), (MooseFs, "stall", 3.0)];
        assert_eq!(stored, Results::example(&expected));
        Ok(())
    }

    #[test]
    fn rounds_give_the_median_and_the_spread() {
        let mut rounds = Rounds::default();
        let mut add = |kind, value| {
            let figure = Figure { value, spread: None, cost: None };
            let median = rounds.add(kind, Figures::from([("stall".to_owned(), figure)]))["stall"];
            (median.value, median.spread)
        };
        assert_eq!(add(Brickyard, 6.0), (6.0, None));
        assert_eq!(add(MooseFs, 100.0), (100.0, None));
        assert_eq!(add(Brickyard, 2.0), (4.0, Some(0.5)));
        assert_eq!(add(Brickyard, 5.0), (5.0, Some(0.4)));
    }

    /// Figures of another scale or machine cannot enter a comparison.
    #[test]
    fn incomparable_results_are_rejected() {
        let stored = Results::new("one".to_owned(), Scale::FULL);
        assert!(stored.check_comparable(&Results::new("one".to_owned(), Scale::FULL)).is_ok());
        assert!(stored.check_comparable(&Results::new("one".to_owned(), Scale::QUICK)).is_err());
        assert!(stored.check_comparable(&Results::new("two".to_owned(), Scale::FULL)).is_err());
    }
}
