//! The usage by user, group or account, in any period.

use std::collections::BTreeMap;

use commands::report::{By, Period, Used};
use health::Seen;
use jiff::civil::Date;
use jiff::tz::TimeZone;

use super::{Context, Params, UNKNOWN, note_problem};
use crate::web::page::{Block, Field, Page, Text, row, url};

const DEFAULT_DAYS: u32 = 30;
const DAY_S: i64 = 86_400;

pub(in crate::web) type Totals = BTreeMap<String, Used>;

/// The runs that count, by their starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Span {
    LastDays(u32),
    /// The first and the last day, in the dashboard's time zone.
    Dates(Date, Date),
}

/// What the page is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::web) struct Question {
    pub by: By,
    span: Span,
}

impl Question {
    /// A date replaces the number of days.
    pub fn of(params: &Params) -> Result<Question, &'static str> {
        let by = match params.by.as_str() {
            "group" => By::Group,
            "account" => By::Account,
            _ => By::User,
        };
        let date = |text: &str, default: Date| match text.trim() {
            "" => Ok(default),
            text => text.parse().map_err(|_| "Give a day such as 2026-12-18."),
        };
        let span = match params.days.trim() {
            _ if !(params.from.is_empty() && params.to.is_empty()) => Span::Dates(
                date(&params.from, Date::constant(1970, 1, 2))?,
                date(&params.to, jiff::ZonedDateTime::now().date())?,
            ),
            "" => Span::LastDays(DEFAULT_DAYS),
            days => Span::LastDays(days.parse().map_err(|_| "Give the days as a whole number.")?),
        };
        Ok(Question { by, span })
    }

    pub fn period(self) -> Result<Period, String> {
        let second = |day: Date, (hour, minute, second)| {
            let zoned = day.at(hour, minute, second, 0).to_zoned_datetime(TimeZone::system());
            zoned.map(|zoned| zoned.timestamp().as_second()).map_err(|error| error.to_string())
        };
        Ok(match self.span {
            Span::LastDays(days) => monitor::now_s().cast_signed() - i64::from(days) * DAY_S..=i64::MAX,
            Span::Dates(first, last) => second(first, (0, 0, 0))?..=second(last, (23, 59, 59))?,
        })
    }

    /// The command that prints the same run time and processor time.
    fn command(self) -> String {
        let key = match self.by {
            By::User => "-o",
            By::Group => "-g",
            By::Account => "-P -A",
        };
        match self.span {
            Span::LastDays(days) => format!("qacct {key} -d {days}"),
            Span::Dates(first, last) => format!(
                "qacct {key} -b {}0000 -e {}2359.59",
                first.strftime("%Y%m%d"),
                last.strftime("%Y%m%d")
            ),
        }
    }
}

/// What one user, group or account has and has had.
#[derive(Debug, Default)]
struct Share {
    running: u64,
    slots: u64,
    waiting: u64,
    past: Used,
}

fn form(params: &Params) -> Block {
    let days = if params.days.is_empty() { DEFAULT_DAYS.to_string() } else { params.days.clone() };
    let fields = vec![
        Field::select("by", "By", &params.by, ["user", "group", "account"].map(|key| (key, key)).into()),
        Field::input("number", "days", "Last days", &days),
        Field::input("date", "from", "or from", &params.from),
        Field::input("date", "to", "to", &params.to),
    ];
    Block::Form("Show", fields)
}

pub(in crate::web) fn page(
    context: &Context,
    question: Result<Question, &'static str>,
    totals: &Seen<Totals>,
) -> Page {
    let mut page = Page::new("Usage", "Usage");
    page.blocks.push(form(&context.params));
    let question = match question {
        Ok(question) => question,
        Err(mistake) => return page.with_note(Text::styled(mistake, "bad")),
    };
    note_problem("The accounting cannot be read", totals, &mut page);
    let Some((overview, totals)) = context.seen.scheduler.any().zip(totals.any()) else {
        return page.with_note(UNKNOWN);
    };
    let mut shares = BTreeMap::from_iter(
        totals.iter().map(|(name, past)| (name.as_str(), Share { past: *past, ..Share::default() })),
    );
    for job in &overview.jobs {
        let name = match question.by {
            By::User => &job.user,
            By::Group => &job.group,
            By::Account => job.account.as_deref().unwrap_or_default(),
        };
        let share = shares.entry(name).or_default();
        if job.places.is_empty() {
            share.waiting += job.task_count;
        } else {
            share.running += 1;
            share.slots += u64::from(job.slots);
        }
    }
    let mut shares = Vec::from_iter(shares);
    shares.sort_by_key(|(_, share)| std::cmp::Reverse((share.past.slot_s as u64, share.slots)));
    let key = match question.by {
        By::User => "user",
        By::Group => "group",
        By::Account => "account",
    };
    let hours = |seconds: f64| format!("{:.2}", seconds / 3600.0);
    let line = |(name, Share { running, slots, waiting, past }): (&str, Share)| {
        let name =
            if name.is_empty() { "(none)".into() } else { Text::link(name, url("/jobs", &[(key, name)])) };
        let slots = Text::with_meter(slots, slots, overview.cluster.slots);
        let seconds = [format!("{:.0}", past.wallclock_s), format!("{:.3}", past.cpu_s)];
        row![
            name,
            running,
            slots,
            waiting,
            past.runs,
            &seconds[0],
            &seconds[1],
            hours(past.slot_s),
            hours(past.gpu_s)
        ]
    };
    let head = &[
        "Name",
        "Running",
        "Slots",
        "Waiting",
        "Finished",
        "Wallclock (s)",
        "CPU (s)",
        "Slot hours",
        "GPU hours",
    ];
    page.table(head, shares.into_iter().map(line), "There are no jobs.");
    page.with_note(format!(
        "The last five columns count the finished runs that began in the period. {} prints the same times.",
        question.command()
    ))
}
