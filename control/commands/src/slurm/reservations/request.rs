//! The words of `scontrol create reservation` and `scontrol update ReservationName=...`.

use files::host_list;
use plan::config::resources::whole;

use crate::job::options::slurm::{begin, time_limit};

/// The length of a reservation with `Duration=UNLIMITED`, as in Slurm.
const YEAR_MS: i64 = 365 * 86_400_000;

/// Slurm's keys, each with the length of its shortest abbreviation.
const KEYS: [(&str, usize); 12] = [
    ("Accounts", 1),
    ("Flags", 2),
    ("Groups", 1),
    ("Users", 1),
    ("ReservationName", 1),
    ("StartTime", 2),
    ("EndTime", 1),
    ("Duration", 1),
    ("NodeCnt", 5),
    ("NodeCount", 5),
    ("Nodes", 5),
    ("PartitionName", 1),
];

/// Whether a value replaces the old one, as with `=`, or changes it, as with `+=` and `-=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Set,
    Add,
    Remove,
}

/// A value with its operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change<T> {
    pub operation: Operation,
    pub value: T,
}

impl Change<Vec<String>> {
    /// Changes the entries of a list for which `is_own` holds.
    pub fn apply(&self, list: &mut Vec<String>, is_own: impl Fn(&str) -> bool) {
        match self.operation {
            Operation::Set => list.retain(|entry| !is_own(entry)),
            Operation::Add | Operation::Remove => list.retain(|entry| !self.value.contains(entry)),
        }
        if self.operation != Operation::Remove {
            list.extend(self.value.iter().cloned());
        }
    }
}

/// What a command line gives.
#[derive(Debug, Default)]
pub(super) struct Request {
    pub name: Option<String>,
    pub start_ms: Option<i64>,
    pub end_ms: Option<i64>,
    pub duration_ms: Option<Change<i64>>,
    pub nodes: Option<Change<Vec<String>>>,
    pub node_count: Option<usize>,
    pub partition: Option<String>,
    pub users: Option<Change<Vec<String>>>,
    /// Each with `@`.
    pub groups: Option<Change<Vec<String>>>,
    pub accounts: Option<Change<Vec<String>>>,
    pub maintenance: Option<bool>,
    pub ignores_jobs: bool,
}

fn abbreviates(word: &str, keyword: &str, least: usize) -> bool {
    word.len() >= least && keyword.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
}

/// Whether a word is `reservation`, or gives the name of one.
pub(super) fn names_reservation(word: &str) -> bool {
    abbreviates(word.split('=').next().unwrap_or(word), "ReservationName", 3)
        || word.eq_ignore_ascii_case("reservations")
}

impl Request {
    pub fn parse(words: &[String], now_ms: i64) -> Result<Request, String> {
        let mut request = Request::default();
        for word in words {
            match word.split_once('=') {
                Some((key, value)) => request.take(key, value.trim_matches('"'), now_ms)?,
                None if names_reservation(word) => {}
                None => return Err(format!("Misformatted parameter '{word}': it is not KEY=VALUE")),
            }
        }
        Ok(request)
    }

    fn take(&mut self, written: &str, value: &str, now_ms: i64) -> Result<(), String> {
        let (key, operation) = match (written.strip_suffix('+'), written.strip_suffix('-')) {
            (Some(key), _) => (key, Operation::Add),
            (_, Some(key)) => (key, Operation::Remove),
            _ => (written, Operation::Set),
        };
        let Some((key, _)) = KEYS.into_iter().find(|(known, least)| abbreviates(key, known, *least)) else {
            return Err(format!(
                "{written}={value} cannot be honoured: a reservation has whole nodes, a time, and users or accounts"
            ));
        };
        let is_repeated = match key {
            "Users" => self.users.is_some(),
            "Groups" => self.groups.is_some(),
            "Accounts" => self.accounts.is_some(),
            "Nodes" => self.nodes.is_some(),
            _ => false,
        };
        if is_repeated {
            return Err(format!("Parameter {key} specified more than once"));
        }
        let invalid = |what: &str| format!("Invalid {what} {written}={value}");
        let moment = || begin(value, now_ms).or_else(|| begin(&value.to_ascii_lowercase(), now_ms));
        let list = |prefix: &str| {
            let mut entries: Vec<&str> = value.split(',').filter(|entry| !entry.is_empty()).collect();
            entries.sort_unstable();
            entries.dedup();
            if entries.iter().any(|entry| entry.starts_with(['-', '+', '@'])) {
                return Err(format!(
                    "{written}={value} cannot be honoured: name those who may use the reservation"
                ));
            }
            Ok(Some(Change {
                operation,
                value: entries.iter().map(|entry| format!("{prefix}{entry}")).collect(),
            }))
        };
        match key {
            "Users" => self.users = list("")?,
            "Groups" => self.groups = list("@")?,
            "Accounts" => self.accounts = list("")?,
            "Flags" => self.take_flags(value, operation)?,
            "Nodes" => {
                let value = host_list::expand_all([value]).map_err(|error| error.to_string())?;
                self.nodes = Some(Change { operation, value });
            }
            "Duration" => {
                let ms = time_limit(value).and_then(|seconds| i64::try_from(seconds).ok()?.checked_mul(1000));
                let ms = ms.ok_or_else(|| invalid("duration"))?;
                let is_unlimited = ms == 0 && !value.starts_with('0');
                self.duration_ms = Some(Change { operation, value: if is_unlimited { YEAR_MS } else { ms } });
            }
            _ if operation != Operation::Set => {
                return Err(format!("The +=/-= notation is not supported when updating {key}"));
            }
            "ReservationName" => self.name = Some(value.to_owned()).filter(|name| !name.is_empty()),
            "PartitionName" => self.partition = Some(value.to_owned()),
            "StartTime" => self.start_ms = Some(moment().ok_or_else(|| invalid("start time"))? / 1000 * 1000),
            "EndTime" => self.end_ms = Some(moment().ok_or_else(|| invalid("end time"))? / 1000 * 1000),
            _ => {
                let count =
                    whole(value).and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
                self.node_count = Some(count.ok_or_else(|| invalid("node count"))?);
            }
        }
        Ok(())
    }

    fn take_flags(&mut self, flags: &str, operation: Operation) -> Result<(), String> {
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            let is_set = operation != Operation::Remove && !flag.starts_with('-');
            let is = |keyword: &str| abbreviates(flag.trim_start_matches(['+', '-']), keyword, 3);
            match () {
                () if is("MAINTENANCE") => self.maintenance = Some(is_set),
                () if is("IGNORE_JOBS") => self.ignores_jobs = is_set,
                // The nodes of a reservation never change by themselves.
                () if is("STATIC_ALLOC") || is("SPEC_NODES") || is("ALL_NODES") => {}
                () => {
                    return Err(format!(
                        "The flag {flag} cannot be honoured: there are MAINT and IGNORE_JOBS"
                    ));
                }
            }
        }
        Ok(())
    }
}
