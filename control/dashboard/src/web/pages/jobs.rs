//! The jobs, and the usage by user and group.

use std::collections::BTreeMap;

use commands::report::{RECENT_LINES_MAX, Task};
use files::units::duration;
use monitor::now_s;
use monitor::overview::{Job, Overview};
use monitor::usage::{DAYS, Used};

use super::{Context, Params, UNKNOWN, job, note_problem};
use crate::format::{quantity, time};
use crate::probe::Seen;
use crate::web::page::{Block, Page, Text, row, url};

/// Each waiting job costs a planning pass.
const PAGE_ROWS: usize = 50;
pub(super) const HOST_ROWS_MAX: usize = 500;
/// The hosts that are named for one parallel job.
const PLACES_MAX: usize = 8;
/// The value of the filter `state` that lists the jobs of the accounting.
pub(in crate::web) const ENDED: &str = "ended";

/// The words for the letters of `qstat`. The first match counts.
const STATE_WORDS: [(&str, &str); 7] = [
    ("E", "in error state"),
    ("u", "host is down"),
    ("d", "ending"),
    ("sST", "suspended"),
    ("t", "starting"),
    ("r", "running"),
    ("h", "held"),
];

fn state_in_words(state: &str) -> &'static str {
    let found = STATE_WORDS.iter().find(|(letters, _)| letters.chars().any(|letter| state.contains(letter)));
    found.map_or("waiting", |(_, words)| *words)
}

pub(super) fn table<'a>(
    context: &Context,
    overview: &Overview,
    jobs: impl Iterator<Item = &'a Job>,
    page: &mut Page,
) {
    let line = |job: &Job| {
        let id = job::link(job.id, &job.tasks);
        let class = if job.state.contains(['E', 'u']) {
            "bad"
        } else if job.places.is_empty() {
            ""
        } else {
            "good"
        };
        let since = duration(now_s().saturating_sub((job.since_ms / 1000).unsigned_abs()));
        let user = Text::link(&job.user, url("/jobs", &[("user", &job.user)]));
        let reasons = overview.why_waiting(job);
        // A hold and a dependency have the same letter. A hold comes first among the reasons.
        let state = match state_in_words(&job.state) {
            "held" if reasons.first().is_some_and(|why| why.starts_with("waits for")) => {
                "waiting for another job"
            }
            words => words,
        };
        let mut cells = row![id, &job.name, user, Text::styled(state, class), job.slots, since];
        let places = job
            .places
            .iter()
            .take(PLACES_MAX)
            .map(|(queue, host)| Text { text: format!("{queue}@{host}"), ..context.host(host) });
        let more =
            (job.places.len() > PLACES_MAX).then(|| format!("and {} more", job.places.len() - PLACES_MAX));
        cells.push(places.chain(more.into_iter().chain(reasons).map(Text::from)).collect());
        cells
    };
    page.table(
        &["Job", "Name", "User", "State", "Slots", "For", "Where, or why it waits"],
        jobs.map(line),
        "There are no jobs.",
    );
}

fn fits(wanted: &str, found: &str) -> bool {
    wanted.is_empty() || wanted == found
}

fn filters(params: &Params) -> [(&'static str, &str); 4] {
    [("user", &params.user), ("group", &params.group), ("queue", &params.queue), ("host", &params.host)]
}

/// A link to a page of the list, with the present filters.
fn list_link(params: &Params, text: &str, state: &str, number: usize) -> Text {
    let number = if number == 0 { String::new() } else { number.to_string() };
    Text::link(text, url("/jobs", &[&filters(params)[..], &[("state", state), ("page", &number)]].concat()))
}

fn choices(params: &Params) -> Block {
    let states = [("in the queue", ""), ("running", "running"), ("waiting", "waiting"), (ENDED, ENDED)];
    let mut choices = Vec::from(states.map(|(text, value)| {
        Text::styled(list_link(params, text, value, 0), if value == params.state { "chosen" } else { "" })
    }));
    let unfiltered = url("/jobs", &[("state", &params.state)]);
    let active = filters(params).into_iter().filter(|(_, value)| !value.is_empty());
    choices.extend(
        active
            .map(|(key, value)| Text::link(Text::styled(format!("{key} {value} ×"), "chosen"), &unfiltered)),
    );
    Block::Choices(choices)
}

/// Shows the chosen page of a list, and links to its neighbours.
fn paged<T>(params: &Params, all: &[T], page: &mut Page, show: impl FnOnce(&[T], &mut Page)) {
    let last = all.len().saturating_sub(1) / PAGE_ROWS;
    let number = last.min(params.page);
    show(all.chunks(PAGE_ROWS).nth(number).unwrap_or_default(), page);
    if last > 0 {
        let position = Some(format!("page {} of {}", number + 1, last + 1).into());
        let turns = [
            number.checked_sub(1).map(|number| list_link(params, "previous", &params.state, number)),
            position,
            (number < last).then(|| list_link(params, "next", &params.state, number + 1)),
        ];
        page.blocks.push(Block::Choices(turns.into_iter().flatten().collect()));
    }
}

fn list_ended(params: &Params, ended: &Seen<Vec<Task>>, mut page: Page) -> Page {
    note_problem("The ended jobs cannot be read", ended, &mut page);
    let Some(tasks) = ended.any() else { return page };
    let is_meant = |task: &&Task| {
        fits(&params.user, &task.user)
            && fits(&params.group, &task.group)
            && fits(&params.queue, &task.queue)
            && (params.host.is_empty() || task.hosts.contains(&params.host))
    };
    let line = |task: &Task| {
        row![
            job::link(task.job, &task.tasks),
            &task.name,
            Text::link(&task.user, url("/jobs", &[("user", &task.user), ("state", ENDED)])),
            job::state(task),
            task.ended_s.map(|ended_s| time(ended_s.unsigned_abs())).unwrap_or_default(),
            duration(task.elapsed_s),
            &task.ending
        ]
    };
    paged(params, &Vec::from_iter(tasks.iter().filter(is_meant)), &mut page, |tasks, page| {
        let head = &["Job", "Name", "User", "State", "Ended", "Run time", "How it ended"];
        page.table(head, tasks.iter().copied().map(line), "No job has ended.");
    });
    page.with_note(format!("The list covers the last {RECENT_LINES_MAX} ends in the cluster."))
}

/// `ended` is needed only for the state [`ENDED`].
pub(in crate::web) fn list(context: &Context, ended: &Seen<Vec<Task>>) -> Page {
    let params = &context.params;
    let mut page = Page::new("Jobs", "Jobs");
    page.blocks.push(choices(params));
    if params.state == ENDED {
        return list_ended(params, ended, page);
    }
    let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
    let Params { user, group, queue, host, state, .. } = params;
    let is_meant = |job: &&Job| {
        let is_there = job.places.iter().any(|place| fits(queue, &place.0) && fits(host, &place.1))
            || (queue.is_empty() && host.is_empty());
        is_there
            && fits(user, &job.user)
            && fits(group, &job.group)
            && fits(state, if job.places.is_empty() { "waiting" } else { "running" })
    };
    paged(params, &Vec::from_iter(overview.jobs.iter().filter(is_meant)), &mut page, |jobs, page| {
        table(context, overview, jobs.iter().copied(), page);
    });
    page
}

/// What one user or group has and has had.
#[derive(Debug, Default)]
struct Share {
    running: u64,
    slots: u64,
    waiting: u64,
    past: Used,
}

pub(in crate::web) fn usage(context: &Context) -> Page {
    let mut page = Page::new("Usage", "Usage");
    let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
    const USERS: &[&str] = &["User", "Running", "Slots", "Waiting", "Finished", "Slot hours", "CPU hours"];
    const GROUPS: &[&str] = &["Group", "Running", "Slots", "Waiting", "Finished", "Slot hours", "CPU hours"];
    for (at, (key, head)) in [("user", USERS), ("group", GROUPS)].into_iter().enumerate() {
        let mut shares: BTreeMap<&String, Share> = BTreeMap::new();
        for job in &overview.jobs {
            let share = shares.entry([&job.user, &job.group][at]).or_default();
            if job.places.is_empty() {
                share.waiting += job.task_count;
            } else {
                (share.running, share.slots) = (share.running + 1, share.slots + u64::from(job.slots));
            }
        }
        for ((user, group), used) in context.seen.usage.any().into_iter().flatten() {
            shares.entry([user, group][at]).or_default().past += *used;
        }
        let mut shares = Vec::from_iter(shares);
        shares.sort_by_key(|(_, share)| std::cmp::Reverse((share.slots, share.past.slot_s as u64)));
        let hours = |seconds: f64| quantity((seconds / 36.0).round() / 100.0, "");
        let line = |(name, Share { running, slots, waiting, past }): (&String, Share)| {
            let (name, slots) = (
                Text::link(name, url("/jobs", &[(key, name)])),
                Text::with_meter(slots, slots, overview.cluster.slots),
            );
            row![name, running, slots, waiting, past.runs, hours(past.slot_s), hours(past.cpu_s)]
        };
        page.heading(format!("By {key}"));
        page.table(head, shares.into_iter().map(line), "There are no jobs.");
    }
    page.with_note(format!("The last three columns count the tasks that have ended in the last {DAYS} days."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_of_qstat_has_words() {
        for (states, words) in [
            ("qw Rq", "waiting"),
            ("hqw hRwq", "held"),
            ("Eqw Ehqw", "in error state"),
            ("t Rt", "starting"),
            ("r Rr", "running"),
            ("s S T Rs", "suspended"),
            ("dr dt dRs", "ending"),
            ("u du", "host is down"),
        ] {
            states.split(' ').for_each(|state| assert_eq!(state_in_words(state), words, "{state}"));
        }
    }
}
