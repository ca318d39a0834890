//! The list of jobs, and its search.

use commands::report::{ENDED_MAX, ENDS, Search, Task};
use files::units::duration;
use health::Seen;
use monitor::now_s;
use monitor::overview::{Job, Overview};

use super::{Context, Params, UNKNOWN, job, note_problem};
use crate::format::time;
use crate::web::page::{Block, Field, Page, Text, row, url};

/// Each waiting job costs a planning pass.
const PAGE_ROWS: usize = 50;
pub(super) const HOST_ROWS_MAX: usize = 500;
/// The hosts that are named for one parallel job.
const PLACES_MAX: usize = 8;
/// The value of the filter `state` that lists the jobs of the accounting.
const ENDED: &str = "ended";
/// The values of that filter for jobs in the queue. The first two also have the others of their kind.
const STATES: [&str; 6] = ["running", "waiting", "held", "can never start", "in error state", "suspended"];

pub(super) fn table<'a>(
    context: &Context,
    overview: &Overview,
    jobs: impl Iterator<Item = &'a Job>,
    page: &mut Page,
) {
    let line = |job: &Job| {
        let id = job::link(job.id, &job.tasks);
        let class = if job.state.is_failure() {
            "bad"
        } else if job.places.is_empty() {
            ""
        } else {
            "good"
        };
        let since = duration(now_s().saturating_sub((job.since_ms / 1000).unsigned_abs()));
        let user = Text::link(&job.user, url("/jobs", &[("user", &job.user)]));
        let reasons = overview.why_waiting(job);
        let state = job::marked(context, Text::styled(job.state.words(), class));
        let mut cells = row![id, &job.name, user, state, job.slots, since];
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
        "No such job is in the queue.",
    );
}

fn search(params: &Params) -> Search {
    let Params { q, user, group, account, queue, host, state, .. } = params;
    let [text, user, group, account, queue, host] =
        [q, user, group, account, queue, host].map(|text| text.trim().to_owned());
    Search {
        text,
        user,
        group,
        account,
        queue,
        host,
        state: if state == ENDED { String::new() } else { state.clone() },
    }
}

/// The search in the accounting, if the page has one. A text is sought there too, unless a state is chosen.
pub(in crate::web) fn search_of_ended(params: &Params) -> Option<Search> {
    let state = params.state.as_str();
    (state == ENDED || ENDS.contains(&state) || state.is_empty() && !params.q.trim().is_empty())
        .then(|| search(params))
}

fn filters(params: &Params) -> [(&'static str, &str); 7] {
    [
        ("q", &params.q),
        ("user", &params.user),
        ("state", &params.state),
        ("group", &params.group),
        ("account", &params.account),
        ("queue", &params.queue),
        ("host", &params.host),
    ]
}

/// A link to the list with the present filters, in which one key has another value.
fn list_link(params: &Params, text: &str, key: &str, value: &str) -> Text {
    let others = filters(params).into_iter().filter(|(own, _)| *own != key);
    Text::link(text, url("/jobs", &Vec::from_iter(others.chain([(key, value)]))))
}

fn form(params: &Params) -> Block {
    let states = STATES.into_iter().chain([ENDED]).chain(ENDS).map(|state| (state, state));
    let mut fields = vec![
        Field::input("search", "q", "Number or name", &params.q),
        Field::input("search", "user", "User", &params.user),
        Field::select("state", "State", &params.state, [("", "any")].into_iter().chain(states).collect()),
    ];
    let others = filters(params).into_iter().skip(fields.len()).filter(|(_, value)| !value.is_empty());
    fields.extend(others.map(|(key, value)| Field::input("hidden", key, "", value)));
    Block::Form("Search", fields)
}

fn choices(params: &Params) -> Block {
    let states = [("in the queue", ""), ("running", "running"), ("waiting", "waiting"), (ENDED, ENDED)];
    let mut choices = Vec::from(states.map(|(text, value)| {
        Text::styled(
            list_link(params, text, "state", value),
            if value == params.state { "chosen" } else { "" },
        )
    }));
    let active = filters(params).into_iter().filter(|(key, value)| *key != "state" && !value.is_empty());
    choices.extend(active.map(|(key, value)| {
        let label = if key == "q" { "text" } else { key };
        Text::styled(list_link(params, &format!("{label} {value} ×"), key, ""), "chosen")
    }));
    Block::Choices(choices)
}

/// Shows the chosen page of a list, and links to its neighbours.
fn paged<T>(params: &Params, all: &[T], page: &mut Page, show: impl FnOnce(&[T], &mut Page)) {
    let last = all.len().saturating_sub(1) / PAGE_ROWS;
    let number = last.min(params.page.parse().unwrap_or(0));
    show(all.chunks(PAGE_ROWS).nth(number).unwrap_or_default(), page);
    if last > 0 {
        let position = Some(format!("page {} of {}", number + 1, last + 1).into());
        let turns = [
            number.checked_sub(1).map(|number| list_link(params, "previous", "page", &number.to_string())),
            position,
            (number < last).then(|| list_link(params, "next", "page", &(number + 1).to_string())),
        ];
        page.blocks.push(Block::Choices(turns.into_iter().flatten().collect()));
    }
}

fn list_ended(params: &Params, ended: &Seen<Vec<Task>>, mut page: Page) -> Page {
    note_problem("The ended jobs cannot be read", ended, &mut page);
    let Some(tasks) = ended.any() else { return page };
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
    paged(params, tasks, &mut page, |tasks, page| {
        let head = &["Job", "Name", "User", "State", "Ended", "Run time", "How it ended"];
        page.table(head, tasks.iter().map(line), "No such job has ended.");
    });
    if tasks.len() < ENDED_MAX {
        page
    } else {
        page.with_note(format!("These are the last {ENDED_MAX} that fit."))
    }
}

fn list_queue(context: &Context, overview: &Overview, page: &mut Page) {
    let search = search(&context.params);
    let is_meant = |job: &&Job| {
        let kind = if job.places.is_empty() { "waiting" } else { "running" };
        search.selects(job.id, &job.name, [&job.user, &job.group, job.account.as_deref().unwrap_or_default()])
            && (search.queue.is_empty() || overview.is_in(job, &search.queue))
            && (search.host.is_empty() || job.places.iter().any(|(_, host)| *host == search.host))
            && (["", kind].contains(&search.state.as_str()) || search.state == job.state.words())
    };
    paged(&context.params, &Vec::from_iter(overview.jobs.iter().filter(is_meant)), page, |jobs, page| {
        table(context, overview, jobs.iter().copied(), page);
    });
}

/// `ended` has the result of [`search_of_ended`].
pub(in crate::web) fn list(context: &Context, ended: &Seen<Vec<Task>>) -> Page {
    let params = &context.params;
    let mut page = Page::new("Jobs", "Jobs");
    page.blocks.extend([form(params), choices(params)]);
    let has_ended = search_of_ended(params).is_some();
    if !has_ended || params.state.is_empty() {
        let Some(overview) = context.seen.scheduler.any() else { return page.with_note(UNKNOWN) };
        list_queue(context, overview, &mut page);
        page.blocks.extend(has_ended.then(|| Block::Heading("Ended".into())));
    }
    if has_ended { list_ended(params, ended, page) } else { page }
}
