//! The agent's thread that measures its host.
//!
//! 1. An idle host writes its history in batches, because each write costs the servers three log entries and a flush on
//!    each replica. A busy host and a new metric are recorded at once (`only_an_idle_host_batches_its_history`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::mounts::{self, Mount};
use files::{At, Result, Stop};
use parking_lot::Mutex;
use plan::config::networks::DEVICE_PREFIX;
use procfs::{Current, CurrentSI};
use queue::sample::{Details, Sample, VmUsage};

use crate::catalog::{BACKUP_STAMP, sample_of};
use crate::history::Source;
use crate::poller::Poller;
use crate::recorder::{Recorder, until_next_sample};
use crate::{custom, export, gpus, now_s};

/// Rates need two readings. The first two are so far apart.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const SECTOR_BYTES: u64 = 512;
/// The samples in one batch of an idle host, which cover two minutes.
const IDLE_BATCH: usize = 12;

/// The samples that are not in the history yet.
#[derive(Debug, Default)]
struct Batch {
    samples: Vec<(u64, Sample)>,
    /// The metrics of the last sample.
    names: Vec<String>,
}

impl Batch {
    /// Adds a sample. Returns the batch if it is due.
    fn add(&mut self, at_s: u64, sample: Sample, is_idle: bool) -> Option<Vec<(u64, Sample)>> {
        let before = std::mem::replace(&mut self.names, sample.keys().cloned().collect());
        self.samples.push((at_s, sample));
        let is_due = !is_idle || before != self.names || self.samples.len() >= IDLE_BATCH;
        is_due.then(|| std::mem::take(&mut self.samples))
    }
}

/// The thread ends after this is dropped. It is not joined, because it may be blocked on the mount.
#[derive(Debug)]
pub struct Sampler {
    latest: Arc<Mutex<(Sample, Details)>>,
    is_idle: Arc<AtomicBool>,
    done: Stop,
}

impl Drop for Sampler {
    fn drop(&mut self) {
        self.done.set();
    }
}

impl Sampler {
    /// Starts the thread that samples this host and records its history. `read_vms` measures the host's VMs.
    pub fn start(
        root: &Path,
        host: &str,
        read_vms: impl FnMut() -> BTreeMap<String, VmUsage> + Send + 'static,
    ) -> Result<Sampler> {
        let sampler =
            Sampler { latest: Arc::new(Mutex::new(levels())), is_idle: Arc::default(), done: Stop::new() };
        let (latest, done, recorder) = (sampler.latest.clone(), sampler.done.clone(), Recorder::start(root)?);
        let (layout, host, is_idle) = (Layout::new(root), host.to_owned(), sampler.is_idle.clone());
        let gpus = Poller::start("gpus", &done, gpus::reader(done.clone())).at("start a thread for", root)?;
        let vms = Poller::start("vm-usage", &done, read_vms).at("start a thread for", root)?;
        let measure = move || {
            let (mut before, mut pause, mut batch) = (Counters::read(), FIRST_INTERVAL, Batch::default());
            while !done.wait(pause) {
                let now = Counters::read();
                let (mut sample, mut details) = levels();
                sample.extend(now.rates_since(&before));
                before = now;
                if let Some((mut gpus, hangs)) = gpus.latest() {
                    if hangs {
                        gpus.update(Vec::new());
                    }
                    sample.extend(gpus.sample());
                    details.gpus = gpus.answering;
                }
                details.vms =
                    vms.latest().filter(|(_, hangs)| !hangs).map(|(vms, _)| vms).unwrap_or_default();
                export::vms(&details);
                export::host(&sample);
                match custom::read(&layout, &host) {
                    Ok(custom) => {
                        export::custom(&custom);
                        sample.extend(custom);
                    }
                    Err(error) => tracing::debug!(%error, "the custom metrics cannot be read"),
                }
                *latest.lock() = (sample.clone(), details);
                if let Some(samples) = batch.add(now_s(), sample, is_idle.load(Ordering::Relaxed)) {
                    recorder.record_series(Source::Host(host.clone()), samples);
                }
                pause = until_next_sample();
            }
        };
        std::thread::Builder::new().name("metrics".into()).spawn(measure).at("start a thread for", root)?;
        Ok(sampler)
    }

    /// Says whether the host is without jobs.
    pub fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, Ordering::Relaxed);
    }

    /// The most recent measurements.
    pub fn latest(&self) -> (Sample, Details) {
        self.latest.lock().clone()
    }
}

/// The metrics that are not rates.
fn levels() -> (Sample, Details) {
    let (memory, (disk_used, fullest)) = (procfs::Meminfo::current().ok(), fullest_filesystem().unzip());
    let of_memory = |bytes: fn(&procfs::Meminfo) -> u64| memory.as_ref().map(|memory| bytes(memory) as f64);
    let sample = sample_of([
        ("load", procfs::LoadAverage::current().ok().map(|load| load.one.into())),
        ("cores", std::thread::available_parallelism().ok().map(|cores| cores.get() as f64)),
        ("memory_used", of_memory(|m| m.mem_total.saturating_sub(m.mem_available.unwrap_or(m.mem_free)))),
        ("memory_total", of_memory(|m| m.mem_total)),
        ("swap_used", of_memory(|m| m.swap_total.saturating_sub(m.swap_free))),
        ("disk_used", disk_used),
        ("temperature", hottest(Path::new("/sys/class"))),
        ("namespace_backup_age", age_in_hours(Path::new(BACKUP_STAMP))),
    ]);
    (sample, Details { fullest, ..Details::default() })
}

fn age_in_hours(file: &Path) -> Option<f64> {
    Some(file.metadata().ok()?.modified().ok()?.elapsed().ok()?.as_secs_f64() / 3600.0)
}

/// Whether a mount point is that of a brick's disk. A brick keeps the space of deleted data for new data, so only the brick
/// knows how full its disk is. The name decides, because a look into the directory would wait for a hung disk.
fn is_of_brick(mount_point: &Path) -> bool {
    mount_point.parent() == Some(Path::new("/srv/brickyard")) && !mount_point.ends_with("namespace")
}

/// The used part in percent, and the mount point. Only writable filesystems on block devices count, and a root that is an
/// overlay, as in a container. A network filesystem could hang.
fn fullest_filesystem() -> Option<(f64, String)> {
    let is_local = |mount: &Mount| {
        let is_device = mount.source.starts_with("/dev") && !mount.fs_type.starts_with("fuse");
        let is_overlaid_root = mount.fs_type == "overlay" && mount.path == Path::new("/");
        (is_device || is_overlaid_root || mount.fs_type == "zfs") && mount.is_writable
    };
    let mounts = mounts::read().ok()?;
    // A path leads to the last filesystem that is mounted on it or above it.
    let is_covered = |at: usize| {
        mounts[at + 1..]
            .iter()
            .any(|later| mounts[at].path.starts_with(&later.path) && later.path != Path::new("/"))
    };
    let used = |(_, mount): (usize, &Mount)| {
        let space = rustix::fs::statvfs(&mount.path).ok()?;
        let used = space.f_blocks.saturating_sub(space.f_bfree) as f64;
        let path = format!("{:.200}", mount.path.to_string_lossy()).replace(char::is_control, " ");
        Some((100.0 * used / (used + space.f_bavail as f64), path)).filter(|(percent, _)| percent.is_finite())
    };
    mounts
        .iter()
        .enumerate()
        .filter(|(at, mount)| is_local(mount) && !is_of_brick(&mount.path) && !is_covered(*at))
        .filter_map(used)
        // Of several mounts of one filesystem, the oldest is usually its root.
        .reduce(|fullest, next| if next.0 > fullest.0 + 0.01 { next } else { fullest })
}

/// The highest plausible value of the hardware monitors and thermal zones, in °C.
fn hottest(class: &Path) -> Option<f64> {
    let entries = |dir: std::path::PathBuf| {
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let is_sensor = |path: &std::path::PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name == "temp" || (name.starts_with("temp") && name.ends_with("_input"))
    };
    let devices = entries(class.join("hwmon")).chain(entries(class.join("thermal")));
    let degrees = |path| Some(std::fs::read_to_string(path).ok()?.trim().parse::<f64>().ok()? / 1000.0);
    // An input without a sensor reads 127 or 128.
    devices
        .flat_map(entries)
        .filter(is_sensor)
        .filter_map(degrees)
        .filter(|degrees| *degrees < 126.0)
        .reduce(f64::max)
}

/// What the kernel has counted since the boot.
#[derive(Debug)]
struct Counters {
    at: Instant,
    /// Clock ticks in programs, in the kernel, waiting, and in all.
    cpu: Option<[u64; 4]>,
    /// Bytes received and sent.
    network: Option<[u64; 2]>,
    /// Bytes read and written.
    disk: Option<[u64; 2]>,
}

impl Counters {
    fn read() -> Counters {
        let cpu = procfs::KernelStats::current().ok().map(|stats| {
            let time = stats.total;
            let (user, wait) = (time.user + time.nice, time.iowait.unwrap_or(0));
            let system = time.system + time.irq.unwrap_or(0) + time.softirq.unwrap_or(0);
            [user, system, wait, user + system + wait + time.idle + time.steal.unwrap_or(0)]
        });
        let cards = procfs::net::dev_status().ok().map(|cards| {
            let cards =
                cards.into_values().filter(|card| card.name != "lo" && !card.name.starts_with(DEVICE_PREFIX));
            total("/sys/class/net", cards.map(|card| (card.name, [card.recv_bytes, card.sent_bytes])))
        });
        let disks = procfs::diskstats().ok().map(|disks| {
            let bytes = |disk: procfs::DiskStat| {
                (disk.name, [disk.sectors_read, disk.sectors_written].map(|n| n * SECTOR_BYTES))
            };
            total("/sys/block", disks.into_iter().map(bytes))
        });
        Counters { at: Instant::now(), cpu, network: cards, disk: disks }
    }

    fn rates_since(&self, before: &Counters) -> Sample {
        // A counter falls when a device is removed.
        fn rise<const N: usize>(now: Option<[u64; N]>, before: Option<[u64; N]>, at: usize) -> Option<f64> {
            Some(now?[at].checked_sub(before?[at])? as f64)
        }
        let seconds = self.at.duration_since(before.at).as_secs_f64();
        let share = |at| Some(100.0 * rise(self.cpu, before.cpu, at)? / rise(self.cpu, before.cpu, 3)?);
        let rate = |now, before, at| Some((rise(now, before, at)? / seconds).round());
        sample_of([
            ("cpu_user", share(0)),
            ("cpu_system", share(1)),
            ("cpu_wait", share(2)),
            ("network_in", rate(self.network, before.network, 0)),
            ("network_out", rate(self.network, before.network, 1)),
            ("disk_read", rate(self.disk, before.disk, 0)),
            ("disk_write", rate(self.disk, before.disk, 1)),
        ])
    }
}

/// The sum over the physical devices, because bridges, bonds and RAID sets count the same bytes again. In a container
/// without such devices it is the sum over all.
fn total(class: &str, devices: impl Iterator<Item = (String, [u64; 2])>) -> [u64; 2] {
    let (physical, others): (Vec<_>, Vec<_>) =
        devices.partition(|(name, _)| Path::new(class).join(name).join("device").exists());
    let counted = if physical.is_empty() { others } else { physical };
    [0, 1].map(|at| counted.iter().map(|(_, bytes)| bytes[at]).sum())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::catalog::builtin;

    #[test]
    fn only_an_idle_host_batches_its_history() {
        let mut batch = Batch::default();
        let mut add =
            |name, is_idle| batch.add(0, sample_of([(name, Some(1.0))]), is_idle).map(|due| due.len());
        assert_eq!([add("load", true), add("load", true), add("load", false)], [Some(1), None, Some(2)]);
        assert_eq!([add("load", true), add("new", true)], [None, Some(2)]);
        let due: Vec<_> = (0..2 * IDLE_BATCH).filter_map(|_| add("new", true)).collect();
        assert_eq!(due, [IDLE_BATCH; 2]);
    }

    #[test]
    fn rates_come_from_two_readings() {
        let at = Instant::now();
        let before = Counters { at, cpu: Some([10, 10, 0, 100]), network: Some([500, 900]), disk: None };
        let at = at + Duration::from_secs(10);
        let now = Counters { at, cpu: Some([110, 30, 0, 300]), network: Some([2500, 0]), disk: Some([1, 1]) };
        let expected = [("cpu_user", 50.0), ("cpu_system", 10.0), ("cpu_wait", 0.0), ("network_in", 200.0)];
        assert_eq!(now.rates_since(&before), sample_of(expected.map(|(name, value)| (name, Some(value)))));
    }

    #[test]
    fn this_machine_has_memory_and_only_known_metrics() {
        let (mut sample, details) = levels();
        assert_eq!(details.fullest.is_some(), sample.contains_key("disk_used"));
        sample.extend(Counters::read().rates_since(&Counters::read()));
        assert!(
            sample["memory_used"].value > 0.0 && sample["memory_used"].value < sample["memory_total"].value
        );
        assert!(sample.keys().all(|name| builtin(name).is_some()), "{sample:?}");
    }

    #[test]
    fn only_the_disks_of_bricks_are_left_out() {
        for (path, expected) in [
            ("/srv/brickyard/disk1", true),
            ("/srv/brickyard/namespace", false),
            ("/srv/brickyard", false),
            ("/srv/other", false),
            ("/", false),
        ] {
            assert_eq!(is_of_brick(Path::new(path)), expected, "{path}");
        }
    }

    #[test]
    fn the_hottest_real_sensor_counts() {
        let class = tempfile::tempdir().unwrap();
        assert_eq!(hottest(class.path()), None);
        for (path, text) in [
            ("hwmon/hwmon0/temp1_input", "61500\n"),
            ("hwmon/hwmon0/temp1_crit", "100000\n"),
            ("hwmon/hwmon1/temp3_input", "127000\n"),
            ("thermal/thermal_zone0/temp", "48000\n"),
        ] {
            let path = class.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| std::fs::write(path, text))
                .unwrap();
        }
        assert_eq!(hottest(class.path()), Some(61.5));
    }
}
