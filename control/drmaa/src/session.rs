//! The process's one session: its cluster, its jobs, and the ends that have not been handed out.
//!
//! A function that takes a job's id accepts any job of the cluster. Only "any" and "all" mean the session's own.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::error::{
    ALREADY_ACTIVE, Error, INTERNAL, INVALID_CONTACT, INVALID_JOB, NO_SESSION, Result, TIMEOUT,
};
use crate::status::Status;
use crate::template::Template;
use crate::{lock, program};

const ANY: &str = "DRMAA_JOB_IDS_SESSION_ANY";
const ALL: &str = "DRMAA_JOB_IDS_SESSION_ALL";

static SESSION: Mutex<Option<Session>> = Mutex::new(None);

#[derive(Debug, Default)]
struct Session {
    /// The control directory.
    contact: String,
    /// The jobs that it has submitted, until their ends are handed out.
    own: BTreeSet<String>,
    submissions: u64,
    ends: BTreeMap<String, End>,
    /// The jobs whose ends have been handed out.
    reaped: BTreeSet<String>,
}

#[derive(Debug)]
pub(crate) struct End {
    pub status: Status,
    /// `NAME=VALUE`, separated by blanks.
    pub usage: String,
}

impl Session {
    fn reap(&mut self, job: &str) -> Option<(String, End)> {
        let ended = self.ends.remove_entry(job)?;
        self.own.remove(job);
        self.reaped.insert(job.to_owned());
        Some(ended)
    }
}

fn with<T>(work: impl FnOnce(&mut Session) -> T) -> Result<T> {
    lock(&SESSION).as_mut().map(work).ok_or_else(|| Error::of(NO_SESSION))
}

fn request(words: &[&str], rest: Vec<String>) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).chain(rest).collect()
}

fn ask(words: &[&str], rest: Vec<String>) -> Result<Vec<String>> {
    Ok(program::ask(&contact()?, &request(words, rest), || true)?.unwrap_or_default())
}

fn unreadable(reply: &[String]) -> Error {
    Error::new(INTERNAL, format!("the library cannot read the program's reply {reply:?}"))
}

/// The control directory that a contact string means.
pub(crate) fn resolve(contact: &str) -> Result<String> {
    let reply = program::ask(contact, &request(&["contact"], Vec::new()), || true);
    let blame =
        |error: Error| if contact.is_empty() { error } else { Error { code: INVALID_CONTACT, ..error } };
    Ok(reply.map_err(blame)?.unwrap_or_default().concat())
}

pub(crate) fn begin(contact: &str) -> Result<()> {
    let contact = resolve(contact);
    match &mut *lock(&SESSION) {
        Some(_) => Err(Error::of(ALREADY_ACTIVE)),
        none => contact.map(|contact| *none = Some(Session { contact, ..Session::default() })),
    }
}

/// Ends the session. Its jobs go on.
pub(crate) fn end() -> Result<()> {
    lock(&SESSION).take().map(drop).ok_or_else(|| Error::of(NO_SESSION))
}

pub(crate) fn contact() -> Result<String> {
    with(|session| session.contact.clone())
}

/// Returns the ids. `tasks` is `FIRST-LAST:STEP`, or empty for a single job.
pub(crate) fn submit(template: &Template, tasks: &str) -> Result<Vec<String>> {
    let jobs = ask(&["submit", tasks], template.fields())?;
    // The jobs exist even if another thread has ended the session, so the caller gets their ids.
    if let Some(session) = &mut *lock(&SESSION) {
        session.own.extend(jobs.iter().cloned());
        session.submissions += 1;
    }
    Ok(jobs)
}

/// One of the constants `DRMAA_PS_*`.
pub(crate) fn state(job: &str) -> Result<c_int> {
    let reply = ask(&["state", job], Vec::new())?;
    reply.concat().parse().map_err(|_| unreadable(&reply))
}

pub(crate) fn control(job: &str, action: c_int) -> Result<()> {
    let (which, jobs) = match job {
        ALL => ("all", with(|session| session.own.iter().cloned().collect())?),
        _ => ("one", vec![job.to_owned()]),
    };
    ask(&["control", &action.to_string(), which], jobs).map(drop)
}

/// The time limit of a wait. The program is asked once even if the time is up.
struct Wait {
    deadline: Option<Instant>,
    has_asked: bool,
}

impl Wait {
    /// `None` waits for ever.
    fn new(timeout: Option<Duration>) -> Wait {
        Wait { deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)), has_asked: false }
    }

    /// Waits for `any` or `all` of the jobs, and notes the ends. It returns early when `is_wanted` turns false.
    fn follow(
        &mut self,
        how_many: &str,
        jobs: Vec<String>,
        is_wanted: impl Fn(&Session) -> bool,
    ) -> Result<()> {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if self.has_asked && left == Some(Duration::ZERO) {
            return Err(Error::of(TIMEOUT));
        }
        let left_ms = left.map(|left| left.as_micros().div_ceil(1000).to_string()).unwrap_or_default();
        let is_wanted = || with(|session| is_wanted(session)).unwrap_or(false);
        let reply = program::ask(&contact()?, &request(&["wait", how_many, &left_ms], jobs), is_wanted)?;
        self.has_asked |= reply.is_some();
        for fields in reply.unwrap_or_default().chunks(3) {
            let [job, status, usage] = fields else { return Err(unreadable(fields)) };
            let end = End {
                status: Status::parse(status).ok_or_else(|| unreadable(fields))?,
                usage: usage.clone(),
            };
            with(|session| {
                if !session.reaped.contains(job) {
                    session.ends.insert(job.clone(), end);
                }
            })?;
        }
        Ok(())
    }
}

/// Waits for a job, or for any, and hands out its id and its end.
pub(crate) fn wait(job: &str, timeout: Option<Duration>) -> Result<(String, End)> {
    let mut wait = Wait::new(timeout);
    loop {
        let mut guard = lock(&SESSION);
        let session = guard.as_mut().ok_or_else(|| Error::of(NO_SESSION))?;
        let first = session.ends.keys().find(|ended| job == ANY && session.own.contains(*ended)).cloned();
        if let Some(ended) = session.reap(first.as_deref().unwrap_or(job)) {
            return Ok(ended);
        }
        let jobs = match job {
            ANY if session.own.is_empty() => {
                return Err(Error::new(INVALID_JOB, "the session has no job to wait for"));
            }
            ANY => session.own.iter().cloned().collect(),
            _ if session.reaped.contains(job) => {
                return Err(Error::new(INVALID_JOB, format!("the end of job {job} has been handed out")));
            }
            _ => vec![job.to_owned()],
        };
        let submissions = session.submissions;
        drop(guard);
        // Another thread may submit a job that ends first.
        wait.follow("any", jobs, |session| job != ANY || session.submissions == submissions)?;
    }
}

/// Waits for all the jobs. With `dispose` their ends count as handed out.
pub(crate) fn synchronize(mut jobs: Vec<String>, timeout: Option<Duration>, dispose: bool) -> Result<()> {
    if jobs.iter().any(|job| job == ALL) {
        jobs.retain(|job| job != ALL);
        with(|session| jobs.extend(session.own.iter().cloned()))?;
    }
    let mut wait = Wait::new(timeout);
    loop {
        let open: Vec<String> = with(|session| {
            let is_open = |job: &&String| !session.ends.contains_key(*job) && !session.reaped.contains(*job);
            jobs.iter().filter(is_open).cloned().collect()
        })?;
        if open.is_empty() {
            return with(|session| jobs.iter().filter(|_| dispose).for_each(|job| _ = session.reap(job)));
        }
        wait.follow("all", open, |_| true)?;
    }
}
