//! The snapshot of the queue, `jobs/state`: sealed text, one JSON value a line.
//!
//! The first line has the number of the last journal record included, and the used job numbers. One line follows for each
//! unfinished job, and then one for each finished job that is still remembered.
//!
//! Most jobs have a request that another has too, and a request is the slowest part of a job to read. From format 4 on, the
//! first line has each request once. The line of an unfinished job then begins with the place of its request there.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, mpsc};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{Error, Result, shown};
use plan::allocation::QueueSwitches;
use plan::history::History;
use plan::{Job, Queue, Ranges, Request};
use serde::{Deserialize, Serialize};

use crate::formats;
use crate::limits::STATE_MAX;
use crate::paths::QueuePaths;

/// Version 2 adds `down`. Version 3 adds requests, allocations, `switches` and `history`. Version 4 adds offers and
/// `requests`. A later format stands in [`Head::format`].
const KIND: Kind = Kind { name: "state", version: formats::READERS_NEED };
/// The lines that a thread parses at a time.
const CHUNK: usize = 500;
/// Its name in `jobs/`.
pub const NAME: &str = "state";

#[derive(Debug, Serialize, Deserialize)]
struct Head {
    /// Format 5 adds what that of the journal does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    format: Option<u32>,
    term: u64,
    seq: u64,
    accepted: Ranges,
    jobs: usize,
    finished: usize,
    #[serde(default)]
    down: BTreeSet<String>,
    #[serde(default)]
    switches: BTreeMap<String, QueueSwitches>,
    #[serde(default)]
    history: History,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    requests: Vec<Arc<Request>>,
    #[serde(default, skip_serializing_if = "plan::request::is_default")]
    next_task_number: u64,
}

/// A queue as it was after a journal record.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// Term of the master that wrote it.
    pub term: u64,
    /// The last journal record in it; 0 for none.
    pub seq: u64,
    /// The queue.
    pub queue: Queue,
}

/// Publishes a snapshot, durably.
pub fn publish<'a>(disk: &Disk, layout: &Layout, term: u64, seq: u64, queue: &'a Queue) -> Result<()> {
    let format = Some(formats::NEWEST);
    let (mut requests, mut places) = (Vec::new(), HashMap::new());
    let place_of = |job: &'a Job| {
        *places.entry(&*job.new.request).or_insert_with(|| {
            requests.push(Arc::clone(&job.new.request));
            requests.len() - 1
        })
    };
    let request_places: Vec<usize> = queue.jobs.values().map(place_of).collect();
    let mut out = Vec::with_capacity(1024 + queue.jobs.len() * 384);
    let head = Head {
        format,
        term,
        seq,
        accepted: queue.accepted.clone(),
        jobs: queue.jobs.len(),
        finished: queue.finished.len(),
        down: queue.down.clone(),
        switches: queue.switches.clone(),
        history: queue.history.clone(),
        requests,
        next_task_number: queue.next_task_number,
    };
    push(&mut out, &head)?;
    for (job, place) in queue.jobs.values().zip(request_places) {
        let mut job = job.clone();
        job.new.request = Arc::default();
        out.extend_from_slice(format!("{place} ").as_bytes());
        push(&mut out, &job)?;
    }
    for finished in &queue.finished {
        push(&mut out, finished)?;
    }
    disk.publish(&layout.jobs(), NAME, &sealed::seal(KIND, &out), 0o644)?;
    disk.sync_dir(&layout.jobs())
}

fn push<T: Serialize>(out: &mut Vec<u8>, value: &T) -> Result<()> {
    serde_json::to_writer(&mut *out, value)
        .map_err(|e| Error::Config(format!("the state can't be written as JSON: {e}")))?;
    out.push(b'\n');
    Ok(())
}

/// Reads the snapshot; an empty queue when there is none yet.
pub fn load(layout: &Layout) -> Result<Snapshot> {
    let path = layout.jobs().join(NAME);
    let found = match disk::read_bounded(&path, STATE_MAX) {
        Err(e) if e.is_not_found() => return Ok(Snapshot::default()),
        other => other?,
    };
    let wrong = |reason: String| Error::Format { path: shown(&path), reason };
    let content = sealed::open(KIND, &found.bytes, &path)?;
    let lines: Vec<&str> =
        std::str::from_utf8(content).map_err(|error| wrong(error.to_string()))?.lines().collect();
    let short = || wrong("it ends too early".into());
    let bad = |e: serde_json::Error| wrong(e.to_string());
    let (head, lines) = lines.split_first().ok_or_else(short)?;
    let head: Head = serde_json::from_str(head).map_err(bad)?;
    head.format.map_or(Ok(()), |format| formats::check_known(format, &path))?;
    let (jobs, finished) = lines.split_at_checked(head.jobs).ok_or_else(short)?;
    let mut queue = Queue::default();
    (queue.accepted, queue.down, queue.switches, queue.history) =
        (head.accepted, head.down, head.switches, head.history);
    queue.next_task_number = head.next_task_number;
    // An older format repeats the requests, and a request takes more memory than the rest of a job.
    let mut repeated = HashSet::<Arc<Request>>::new();
    let restore = |mut job: Job| {
        if head.requests.is_empty() {
            match repeated.get(&job.new.request) {
                Some(same) => job.new.request = Arc::clone(same),
                None => _ = repeated.insert(Arc::clone(&job.new.request)),
            }
        }
        queue.restore(job);
    };
    parse_jobs(jobs, &head.requests, restore).map_err(wrong)?;
    for line in finished.get(..head.finished).ok_or_else(short)? {
        queue.finished.push_back(serde_json::from_str(line).map_err(bad)?);
    }
    Ok(Snapshot { term: head.term, seq: head.seq, queue })
}

fn parse_job(line: &str, requests: &[Arc<Request>]) -> Result<Job, String> {
    let numbered = line.split_once(' ').filter(|_| !requests.is_empty());
    let mut job: Job =
        serde_json::from_str(numbered.map_or(line, |(_, json)| json)).map_err(|e| e.to_string())?;
    if let Some((place, _)) = numbered {
        let request = place.parse().ok().and_then(|place: usize| requests.get(place));
        job.new.request = Arc::clone(request.ok_or_else(|| format!("job {} has no request", job.new.id))?);
    }
    Ok(job)
}

/// Gives each job to `take`, in any order. A second thread parses most of a long queue meanwhile.
fn parse_jobs(lines: &[&str], requests: &[Arc<Request>], mut take: impl FnMut(Job)) -> Result<(), String> {
    let chunks = parking_lot::Mutex::new(lines.chunks(CHUNK));
    let parse_next = || {
        let chunk = chunks.lock().next()?;
        Some(chunk.iter().map(|line| parse_job(line, requests)).collect::<Result<Vec<Job>, String>>())
    };
    std::thread::scope(|scope| {
        let (sender, parsed) = mpsc::sync_channel(2);
        let help = move || _ = std::iter::from_fn(parse_next).try_for_each(|jobs| sender.send(jobs));
        if lines.len() > CHUNK {
            // Without the thread, this one parses everything.
            _ = std::thread::Builder::new().spawn_scoped(scope, help);
        } else {
            drop(help);
        }
        while let Some(jobs) = parsed.try_recv().ok().or_else(parse_next).or_else(|| parsed.recv().ok()) {
            jobs?.into_iter().for_each(&mut take);
        }
        Ok(())
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::planner::testing::{Bench, new_job};
    use plan::{Command, Exit, Record, Switch, TaskRange, Verdict};

    use super::*;

    #[test]
    fn what_is_loaded_is_what_was_published() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[crate::paths::create]).unwrap();
        let layout = Layout::new(dir.path());
        assert_eq!(load(&layout).unwrap().queue, Queue::default());
        let mut bench = Bench::with_hosts(&[], &[("g", 2), ("h", 3)]);
        bench.ask(0, "-pe=mpi:4 h_vmem=1G");
        bench.submit(new_job(2, TaskRange::new(1, 9, 2)));
        for status in [0, 100, 99] {
            let key = bench.dispatch().pop().unwrap();
            bench.end(key, status);
        }
        let switch = Switch::Disabled(true);
        bench.command(0, &Command::Switch { queue: "all.q".into(), host: Some("h".into()), switch }).unwrap();
        (0..3 * CHUNK).for_each(|count| _ = bench.ask(0, &format!("h_rt={}", 1 + count % 7)));
        publish(&Disk::default(), &layout, 4, 17, &bench.queue).unwrap();
        let text = std::fs::read_to_string(layout.jobs().join(NAME)).unwrap();
        assert!(text.starts_with("brickyard state 4 "));
        assert!(text.contains(r#""format":5"#));
        let loaded = load(&layout).unwrap();
        assert_eq!((loaded.term, loaded.seq, &loaded.queue), (4, 17, &bench.queue));
    }

    #[test]
    fn a_run_in_format_1_has_one_slot_and_keeps_its_right_to_run_again() {
        let (_dir, layout) = crate::testing::cluster();
        let content = r#"{"term":1,"seq":2,"accepted":[[1,1]],"jobs":1,"finished":0}
{"new":{"id":1,"name":"j","owner":"ann","uid":1000,"group":"g","submitted_ms":0,"priority":0,"rerun":true,"hold":false,"account":"sge","digest":""},"waiting":[],"runs":{"1":{"run":1,"host":"h","phase":"running","since_ms":5}},"over":0}
"#;
        std::fs::write(
            layout.jobs().join(NAME),
            sealed::seal(Kind { version: 1, ..KIND }, content.as_bytes()),
        )
        .unwrap();
        let mut bench = Bench { queue: load(&layout).unwrap().queue, ..Bench::with_hosts(&[], &[("h", 2)]) };
        bench.submit(new_job(2, TaskRange::new(1, 2, 1)));
        assert_eq!(bench.dispatch().len(), 1);
        let lost =
            bench.queue.report_ended("1.1.1".parse().unwrap(), "h", Exit::lost(None, 9, String::new()));
        assert!(matches!(lost, Some(Record::Ended { verdict: Verdict::Requeued, .. })));
    }

    #[test]
    fn a_damaged_snapshot_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[crate::paths::create]).unwrap();
        let layout = Layout::new(dir.path());
        publish(&Disk::default(), &layout, 1, 1, &Queue::default()).unwrap();
        let path = layout.jobs().join(NAME);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(load(&layout).is_err());
    }
}
