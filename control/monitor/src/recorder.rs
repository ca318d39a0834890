//! The thread that writes histories. Bricks that are down hold up only this thread.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

use files::disk::Disk;
use files::layout::{self, Layout, OURS};
use files::{At, Result};
use queue::sample::{Reading, Sample};

use crate::history::{self, Source, Writer};
use crate::now_s;

/// The rounds of samples that wait while the mount is slow. Later ones become gaps.
const BACKLOG: usize = 30;

/// The samples of each source, with their times.
type Round = Vec<(Source, Vec<(u64, Sample)>)>;

/// The thread ends after this is dropped. It is not joined.
#[derive(Debug)]
pub struct Recorder(SyncSender<Round>);

impl Recorder {
    /// Starts the thread that writes the histories.
    pub fn start(root: &Path) -> Result<Recorder> {
        let ((sender, rounds), layout) = (sync_channel::<Round>(BACKLOG), Layout::new(root));
        let record = move || {
            let (mut writers, mut has_failed) = (BTreeMap::<Source, Writer>::new(), false);
            for round in rounds {
                let mut add = |(source, mut samples): (Source, Vec<(u64, Sample)>)| {
                    for (_, sample) in samples.iter_mut().filter(|_| source == Source::Cluster) {
                        sample.extend(space(&layout)?);
                    }
                    let path = source.path(&layout)?;
                    let writer = writers.entry(source).or_default();
                    match writer.add_all(&path, &samples) {
                        Err(error) if error.is_not_found() => {
                            make_directories(&layout).and_then(|()| writer.add_all(&path, &samples))
                        }
                        other => other,
                    }
                };
                let failure = round.into_iter().filter_map(|samples| add(samples).err()).last();
                // The cause is a full or missing mount, which the other threads report as a warning.
                if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
                    tracing::info!(%error, "the history of the metrics has a gap");
                }
                has_failed = failure.is_some();
            }
        };
        std::thread::Builder::new()
            .name("metrics-history".into())
            .spawn(record)
            .at("start a thread for", root)?;
        Ok(Recorder(sender))
    }

    /// Queues samples with the present time. It drops them if the thread is too far behind.
    pub fn record(&self, samples: Vec<(Source, Sample)>) {
        let at_s = now_s();
        self.send(samples.into_iter().map(|(source, sample)| (source, vec![(at_s, sample)])).collect());
    }

    /// Queues several samples of one source, each with its time.
    pub(crate) fn record_series(&self, source: Source, samples: Vec<(u64, Sample)>) {
        self.send(vec![(source, samples)]);
    }

    fn send(&self, round: Round) {
        if let Err(error) = self.0.try_send(round) {
            tracing::debug!(%error, "a sample is not recorded");
        }
    }
}

fn space(layout: &Layout) -> Result<[(String, Reading); 2]> {
    let space = rustix::fs::statvfs(layout.root()).at("get the free space of", layout.root())?;
    let bytes = |blocks: u64| Reading { value: blocks as f64 * space.f_frsize as f64, units: "B".into() };
    Ok([("space_free".into(), bytes(space.f_bavail)), ("space_total".into(), bytes(space.f_blocks))])
}

fn make_directories(layout: &Layout) -> Result<()> {
    let dirs = [
        history::directory(layout),
        history::directory(layout).join("hosts"),
        history::directory(layout).join("queues"),
    ];
    dirs.iter().try_for_each(|dir| layout::make(&Disk::default(), dir, OURS, false))
}

/// The time until a moment early in the next period, so that each period gets one sample.
pub fn until_next_sample() -> std::time::Duration {
    let period_ms = crate::PERIOD.as_millis() as u64;
    let now_ms = files::clock::now_ms().unsigned_abs();
    // The process number spreads the writes of the hosts.
    let phase_ms = period_ms / 10 + u64::from(std::process::id()) * 7919 % (period_ms / 2);
    std::time::Duration::from_millis(period_ms - now_ms % period_ms + phase_ms)
}
