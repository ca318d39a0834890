//! The jobs, and the usage by user and group.

use std::collections::BTreeMap;

use files::units::duration;
use monitor::now_s;
use monitor::overview::{Job, Overview};
use monitor::usage::{DAYS, Used};

use super::{Context, Params, UNKNOWN};
use crate::format::quantity;
use crate::web::page::{Block, Page, Text, row, url};

/// Each waiting job costs a planning pass.
const PAGE_ROWS: usize = 50;
pub(super) const HOST_ROWS_MAX: usize = 500;
/// The hosts that are named for one parallel job.
const PLACES_MAX: usize = 8;

pub(super) fn table<'a>(
    context: &Context,
    overview: &Overview,
    jobs: impl Iterator<Item = &'a Job>,
    page: &mut Page,
) {
    let line = |job: &Job| {
        let id = if job.tasks.is_empty() { job.id.to_string() } else { format!("{}.{}", job.id, job.tasks) };
        let class = if job.state.contains(['E', 'u']) {
            "bad"
        } else if job.places.is_empty() {
            ""
        } else {
            "good"
        };
        let since = duration(now_s().saturating_sub((job.since_ms / 1000).unsigned_abs()));
        let user = Text::link(&job.user, url("/jobs", &[("user", &job.user)]));
        let mut cells = row![id, &job.name, user, Text::styled(&job.state, class), job.slots, since];
        let places = job
            .places
            .iter()
            .take(PLACES_MAX)
            .map(|(queue, host)| Text { text: format!("{queue}@{host}"), ..context.host(host) });
        let more =
            (job.places.len() > PLACES_MAX).then(|| format!("and {} more", job.places.len() - PLACES_MAX));
        cells.push(places.chain(more.into_iter().chain(overview.why_waiting(job)).map(Text::from)).collect());
        cells
    };
    page.table(
        &["Job", "Name", "User", "State", "Slots", "For", "Where, or why it waits"],
        jobs.map(line),
        "There are no jobs.",
    );
}

pub(in crate::web) fn list(context: &Context) -> Page {
    let mut page = Page::new("Jobs", "Jobs");
    let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
    let Params { user, group, queue, host, state, page: number, .. } = &context.params;
    let fits = |wanted: &String, found: &str| wanted.is_empty() || wanted == found;
    let is_meant = |job: &&Job| {
        let is_there = job.places.iter().any(|place| fits(queue, &place.0) && fits(host, &place.1))
            || (queue.is_empty() && host.is_empty());
        is_there
            && fits(user, &job.user)
            && fits(group, &job.group)
            && fits(state, if job.places.is_empty() { "waiting" } else { "running" })
    };
    let jobs = Vec::from_iter(overview.jobs.iter().filter(is_meant));
    let filters = [("user", user.as_str()), ("group", group), ("queue", queue), ("host", host)];
    let link = |text: &str, state: &str, number: usize| {
        let number = if number == 0 { String::new() } else { number.to_string() };
        Text::link(text, url("/jobs", &[&filters[..], &[("state", state), ("page", &number)]].concat()))
    };
    let states = [("all", ""), ("running", "running"), ("waiting", "waiting")];
    let mut choices =
        Vec::from(states.map(|(text, value)| {
            Text::styled(link(text, value, 0), if value == state { "chosen" } else { "" })
        }));
    let active = filters.iter().filter(|(_, value)| !value.is_empty());
    choices.extend(active.map(|(key, value)| {
        Text::link(Text::styled(format!("{key} {value} ×"), "chosen"), url("/jobs", &[("state", state)]))
    }));
    page.blocks.push(Block::Choices(choices));
    let last = jobs.len().saturating_sub(1) / PAGE_ROWS;
    let number = last.min(*number);
    table(context, overview, jobs.iter().copied().skip(number * PAGE_ROWS).take(PAGE_ROWS), &mut page);
    if last > 0 {
        let position = Some(format!("page {} of {}", number + 1, last + 1).into());
        let turns = [
            number.checked_sub(1).map(|number| link("previous", state, number)),
            position,
            (number < last).then(|| link("next", state, number + 1)),
        ];
        page.blocks.push(Block::Choices(turns.into_iter().flatten().collect()));
    }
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
