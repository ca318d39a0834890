//! The history of a host or a queue: a round-robin file of fixed size, format 1.
//!
//! ```text
//! header   16 KiB   sealed JSON with the name, units and first use of each column; padded with zeros
//! rings             one for each resolution, the finest first
//! row      256 B    CRC32C of the rest u32 | period number u32 | 62 x f32, NaN where a value is missing
//! ```
//!
//! Numbers are little-endian. A period's number is its start in seconds since 1970, divided by its length.
//!
//! 1. The file never grows (`two_years_fit_into_the_same_file`).
//! 2. A damaged or outdated row is a gap, and never a wrong value (`damage_and_downtime_are_gaps`).
//! 3. A column that is used again shows nothing of its former metric (`a_reused_column_starts_empty`).

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use files::layout::Layout;
use files::names::plain_name;
use files::{At, Error, Result, disk, refuse, sealed};
use queue::sample::Sample;
use serde::{Deserialize, Serialize};

use crate::PERIOD;
use crate::catalog::units_of;

const KIND: sealed::Kind = sealed::Kind { name: "history", version: 1 };
const HEADER_BYTES: usize = 16 << 10;
const COLUMNS: usize = 62;
const ROW_BYTES: usize = 8 + 4 * COLUMNS;
/// The length of a period in seconds and the number of rows, for each ring. Each length divides the next one.
const RINGS: [(u64, u64); 5] = [(PERIOD.as_secs(), 720), (120, 720), (720, 840), (3600, 744), (43_200, 732)];
/// The coarser rings are brought up to date once in so many seconds.
const CONSOLIDATE_S: u64 = 60;

type Row = [f32; COLUMNS];

/// Whose history a file is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// All hosts and jobs, and the free space.
    Cluster,
    /// A cluster queue with its hosts.
    Queue(String),
    /// A host.
    Host(String),
}

impl Source {
    pub(crate) fn path(&self, layout: &Layout) -> Result<PathBuf> {
        let (dir, name) = match self {
            Source::Cluster => return Ok(directory(layout).join("cluster")),
            Source::Queue(name) => ("queues", name),
            Source::Host(name) => ("hosts", name),
        };
        if !plain_name(name) {
            return refuse(format!("{name:?} is not the name of a host or a queue"));
        }
        Ok(directory(layout).join(dir).join(name))
    }
}

/// The values of one metric.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Series {
    /// Its units.
    pub units: String,
    /// The mean of each period.
    pub values: Vec<Option<f32>>,
}

/// The metrics of one source over some time.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct History {
    /// The start of each period, in seconds since 1970.
    pub times: Vec<u64>,
    /// By the metric's name.
    pub series: BTreeMap<String, Series>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Column {
    name: String,
    units: String,
    /// Periods that began earlier have values of another metric.
    since_s: u64,
}

#[derive(Debug)]
struct Rings {
    file: File,
    path: PathBuf,
}

/// Where a ring begins. One more than the last ring gives the size of the file.
fn offset_of(ring: usize) -> u64 {
    HEADER_BYTES as u64 + RINGS[..ring].iter().map(|(_, rows)| rows * ROW_BYTES as u64).sum::<u64>()
}

fn decode(bytes: &[u8], period: u64) -> Option<Row> {
    let ([crc, stamp, values @ ..], _) = bytes.as_chunks::<4>() else { return None };
    let is_valid = u32::from_le_bytes(*crc) == crc32c::crc32c(&bytes[4..]);
    (is_valid && u64::from(u32::from_le_bytes(*stamp)) == period)
        .then(|| std::array::from_fn(|column| f32::from_le_bytes(values[column])))
}

impl Rings {
    /// A damaged header counts as empty.
    fn columns(&self) -> Result<Vec<Column>> {
        let mut header = vec![0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, 0).at("read", &self.path)?;
        header.truncate(header.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        match sealed::open_json::<Vec<Column>>(KIND, &header, &self.path) {
            Err(Error::Format { .. }) => Ok(Vec::new()),
            other => other.map(|columns| columns.into_iter().take(COLUMNS).collect()),
        }
    }

    fn write_columns(&self, columns: &[Column]) -> Result<()> {
        let mut header = sealed::seal_json(KIND, &columns)?;
        if header.len() > HEADER_BYTES {
            return refuse(format!("the names of the metrics do not fit into {}", self.path.display()));
        }
        header.resize(HEADER_BYTES, 0);
        self.file.write_all_at(&header, 0).and_then(|()| self.file.sync_data()).at("write", &self.path)
    }

    /// The rows of `count` periods. The ring has at least so many.
    fn read(&self, ring: usize, first: u64, count: u64) -> Result<Vec<Option<Row>>> {
        let (rows, mut bytes) = (RINGS[ring].1, vec![0; count as usize * ROW_BYTES]);
        let (end, wrapped) = bytes.split_at_mut(count.min(rows - first % rows) as usize * ROW_BYTES);
        for (part, row) in [(end, first % rows), (wrapped, 0)] {
            self.file.read_exact_at(part, offset_of(ring) + row * ROW_BYTES as u64).at("read", &self.path)?;
        }
        Ok(bytes.chunks(ROW_BYTES).zip(first..).map(|(row, period)| decode(row, period)).collect())
    }

    fn write(&self, ring: usize, period: u64, row: &Row) -> Result<()> {
        let mut rest = (period as u32).to_le_bytes().to_vec();
        rest.extend(row.iter().flat_map(|value| value.to_le_bytes()));
        let bytes = [&crc32c::crc32c(&rest).to_le_bytes()[..], &rest].concat();
        let offset = offset_of(ring) + period % RINGS[ring].1 * ROW_BYTES as u64;
        self.file.write_all_at(&bytes, offset).at("write", &self.path)
    }

    /// Sets a row to the mean of the next finer ring's rows.
    fn consolidate(&self, ring: usize, period: u64) -> Result<()> {
        let parts = RINGS[ring].0 / RINGS[ring - 1].0;
        let rows = self.read(ring - 1, period * parts, parts)?;
        let mean = |column: usize| {
            let values =
                rows.iter().flatten().map(|row| f64::from(row[column])).filter(|value| !value.is_nan());
            (values.clone().sum::<f64>() / values.count() as f64) as f32
        };
        self.write(ring, period, &std::array::from_fn(mean))
    }
}

/// Gives each metric of a sample a column, as far as there are any. The column that was taken first is the first to be reused.
fn assign(columns: &mut Vec<Column>, sample: &Sample, now_s: u64) {
    for (name, reading) in sample {
        let units = units_of(name, reading).to_owned();
        if let Some(column) = columns.iter_mut().find(|column| column.name == *name) {
            column.units = units;
        } else if columns.len() < COLUMNS {
            columns.push(Column { name: name.clone(), units, since_s: 0 });
        } else if let Some(unused) = columns
            .iter_mut()
            .filter(|column| !sample.contains_key(&column.name))
            .min_by_key(|column| column.since_s)
        {
            *unused = Column { name: name.clone(), units, since_s: now_s };
        }
    }
}

/// Adds samples to one file. It keeps the file closed in between, so that the mount can go away.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    consolidated_s: Option<u64>,
}

impl Writer {
    #[cfg(test)]
    fn add(&mut self, path: &Path, now_s: u64, sample: &Sample) -> Result<()> {
        self.add_all(path, &[(now_s, sample.clone())])
    }

    /// Adds samples, each with its time, in the order of their times.
    pub fn add_all(&mut self, path: &Path, samples: &[(u64, Sample)]) -> Result<()> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .at("open", path)?;
        if file.metadata().at("stat", path)?.len() < offset_of(RINGS.len()) {
            file.set_permissions(Permissions::from_mode(0o644)).at("set the mode of", path)?;
            file.set_len(offset_of(RINGS.len())).at("extend", path)?;
        }
        let rings = Rings { file, path: path.to_owned() };
        let mut known = rings.columns()?;
        if known.is_empty() {
            // Rows without their header belong to unknown metrics.
            let length = offset_of(RINGS.len());
            rings.file.set_len(0).and_then(|()| rings.file.set_len(length)).at("empty", path)?;
        }
        for (now_s, sample) in samples {
            let mut columns = known.clone();
            assign(&mut columns, sample, *now_s);
            if columns != known {
                rings.write_columns(&columns)?;
            }
            self.write_row(&rings, &columns, *now_s, sample)?;
            known = columns;
        }
        Ok(())
    }

    fn write_row(&mut self, rings: &Rings, columns: &[Column], now_s: u64, sample: &Sample) -> Result<()> {
        let last_s = self.consolidated_s.unwrap_or(now_s.saturating_sub(CONSOLIDATE_S));
        let is_due = now_s.abs_diff(last_s) >= CONSOLIDATE_S;
        let coarser = || RINGS.iter().enumerate().skip(1).filter(|_| is_due);
        // The periods that have ended come first: after a long pause, the new rows take the places of their parts.
        for (ring, (length, _)) in coarser().filter(|(_, (length, _))| last_s / length != now_s / length) {
            rings.consolidate(ring, last_s / length)?;
        }
        let value = |column: usize| Some(sample.get(&columns.get(column)?.name)?.value as f32);
        rings.write(
            0,
            now_s / RINGS[0].0,
            &std::array::from_fn(|column| value(column).unwrap_or(f32::NAN)),
        )?;
        for (ring, (length, _)) in coarser() {
            rings.consolidate(ring, now_s / length)?;
        }
        self.consolidated_s = Some(if is_due { now_s } else { last_s });
        Ok(())
    }
}

/// The `range_s` seconds before `now_s`, at the finest resolution that reaches back so far. A source without a file has no series.
///
/// # Errors
/// The file cannot be read, or is from a later release.
pub fn read(root: &Path, source: &Source, range_s: u64, now_s: u64) -> Result<History> {
    let layout = Layout::new(root);
    layout.cluster_id()?;
    read_file(&source.path(&layout)?, range_s, now_s)
}

fn read_file(path: &Path, range_s: u64, now_s: u64) -> Result<History> {
    let ring = RINGS.iter().position(|(length, rows)| length * rows >= range_s).unwrap_or(RINGS.len() - 1);
    let (length, rows) = RINGS[ring];
    let count = range_s.div_ceil(length).clamp(1, rows);
    let first = (now_s / length + 1).saturating_sub(count);
    let mut history = History {
        times: (first..first + count).map(|period| period * length).collect(),
        ..History::default()
    };
    let Some(file) = disk::optional(File::open(path).at("open", path))? else { return Ok(history) };
    if file.metadata().at("stat", path)?.len() < offset_of(RINGS.len()) {
        return Ok(history);
    }
    let rings = Rings { file, path: path.to_owned() };
    let rows = rings.read(ring, first, count)?;
    for (at, Column { name, units, since_s }) in rings.columns()?.into_iter().enumerate() {
        let value = |(row, start): (&Option<Row>, &u64)| {
            Some(row.as_ref()?[at]).filter(|value| value.is_finite() && *start >= since_s)
        };
        let values: Vec<_> = rows.iter().zip(&history.times).map(value).collect();
        if values.iter().any(Option::is_some) {
            history.series.insert(name, Series { units, values });
        }
    }
    Ok(history)
}

/// The directory of all histories.
pub(crate) fn directory(layout: &Layout) -> PathBuf {
    layout.root().join("metrics")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A multiple of every period.
    const START: u64 = 43_200 * 40_000;
    const HOUR: u64 = 3600;
    const YEAR: u64 = 365 * 86_400;

    fn sample(values: &[(&str, f64)]) -> Sample {
        values.iter().map(|(name, value)| ((*name).to_owned(), (*value).into())).collect()
    }

    fn values(path: &Path, name: &str, range_s: u64, now_s: u64) -> Vec<Option<f32>> {
        read_file(path, range_s, now_s).unwrap().series.remove(name).unwrap_or_default().values
    }

    #[test]
    fn coarse_periods_hold_means_also_across_a_restart() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = Writer::default();
        for step in 0..=HOUR / 10 {
            if step == 100 {
                writer = Writer::default();
            }
            writer.add(file.path(), START + step * 10, &sample(&[("load", step.min(360) as f64)])).unwrap();
        }
        writer.add(file.path(), START + HOUR + 60, &sample(&[("load", 360.0)])).unwrap();
        assert_eq!(values(file.path(), "load", 30, START + HOUR), [358.0, 359.0, 360.0].map(Some));
        let day = values(file.path(), "load", 24 * HOUR, START + HOUR - 1);
        assert_eq!(day[689..692], [None, Some(5.5), Some(17.5)]);
        assert_eq!(
            values(file.path(), "load", 30 * 24 * HOUR, START + HOUR)[718..],
            [Some(179.5), Some(360.0)]
        );
    }

    #[test]
    fn two_years_fit_into_the_same_file() {
        let (file, mut writer) = (tempfile::NamedTempFile::new().unwrap(), Writer::default());
        for half_day in 0..4 * 365 {
            writer
                .add(file.path(), START + half_day * 43_200, &sample(&[("load", half_day as f64)]))
                .unwrap();
            assert_eq!(file.as_file().metadata().unwrap().len(), 977_920);
        }
        let year = values(file.path(), "load", YEAR, START + 2 * YEAR - 1);
        assert_eq!(year, Vec::from_iter((730..1460u16).map(|half_day| Some(f32::from(half_day)))));
    }

    #[test]
    fn damage_and_downtime_are_gaps() {
        let (file, mut writer) = (tempfile::NamedTempFile::new().unwrap(), Writer::default());
        for step in [0, 1, 2, 720, 722] {
            writer.add(file.path(), START + step * 10, &sample(&[("load", step as f64)])).unwrap();
        }
        assert_eq!(values(file.path(), "load", 30, START + 7220), [Some(720.0), None, Some(722.0)]);
        file.as_file().write_all_at(b"x", offset_of(0) + 9).unwrap();
        assert_eq!(values(file.path(), "load", 30, START + 7220), [None, None, Some(722.0)]);
        file.as_file().write_all_at(b"x", 3).unwrap();
        writer.add(file.path(), START + 7230, &sample(&[("cores", 4.0)])).unwrap();
        assert_eq!(values(file.path(), "cores", 20, START + 7230), [None, Some(4.0)]);
    }

    #[test]
    fn a_reused_column_starts_empty() {
        let (file, mut writer) = (tempfile::NamedTempFile::new().unwrap(), Writer::default());
        let longest = |number| {
            (
                format!("{}{number:02}", "\"".repeat(46)),
                queue::sample::Reading { value: 1.0, units: "\\".repeat(16) },
            )
        };
        writer.add(file.path(), START, &(0..COLUMNS).map(longest).collect()).unwrap();
        writer.add(file.path(), START + 10, &sample(&[("new", 2.0)])).unwrap();
        assert_eq!(values(file.path(), "new", 20, START + 10), [None, Some(2.0)]);
        assert!(values(file.path(), "new", YEAR, START + 10).is_empty());
    }
}
