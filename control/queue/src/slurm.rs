//! The names of a Slurm job's files, which the commands and the shepherd both work out.

use plan::{JobId, NewJob, TaskId};

use crate::variables::WIDTH_MAX;

/// What `%a` gives in a job that is no array: Slurm's `NO_VAL`.
const NO_TASK: u64 = 4_294_967_294;

/// The values of the patterns in a file name.
#[derive(Debug, Clone, Copy)]
pub struct FileNames<'a> {
    /// `%j`: see [`NewJob::raw_id`].
    pub id: u64,
    /// `%A`.
    pub job: JobId,
    /// `%a`; `None` for a job that is no array.
    pub task: Option<TaskId>,
    /// `%x`.
    pub name: &'a str,
    /// `%u`.
    pub user: &'a str,
    /// `%N`, up to its first dot.
    pub host: &'a str,
    /// `%s`; `None` for the script.
    pub step: Option<u32>,
    /// `%n`: the place of the host in the job.
    pub node: u32,
    /// `%t`.
    pub rank: u32,
}

/// Replaces the patterns in a path. Unknown ones stay. A path with a backslash only loses its backslashes.
pub fn file_name(pattern: &str, names: &FileNames<'_>) -> String {
    if pattern.contains('\\') {
        return pattern.split("\\\\").map(|part| part.replace('\\', "")).collect::<Vec<_>>().join("\\");
    }
    let mut path = String::new();
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once('%') {
        let (digits, after) =
            after.split_at(after.find(|char: char| !char.is_ascii_digit()).unwrap_or(after.len()));
        let width = if digits.is_empty() { 0 } else { digits.parse().unwrap_or(WIDTH_MAX).min(WIDTH_MAX) };
        let (padded, mut chars) = (|number: u64| format!("{number:0width$}"), after.chars());
        path += before;
        path += &match (chars.next(), names.step) {
            (Some('%'), _) => "%".to_owned(),
            (Some('A'), _) => padded(names.job.0),
            (Some('a'), _) => padded(names.task.map_or(NO_TASK, |task| task.0)),
            (Some('J'), Some(step)) => format!("{}.{step}", padded(names.id)),
            (Some('j' | 'J'), _) => padded(names.id),
            (Some('s'), step) => step.map_or("batch".to_owned(), |step| padded(step.into())),
            (Some('n'), _) => padded(names.node.into()),
            (Some('t'), _) => padded(names.rank.into()),
            (Some('N'), _) => names.host.split('.').next().unwrap_or_default().to_owned(),
            (Some('u'), _) => names.user.to_owned(),
            (Some('x'), _) => names.name.to_owned(),
            (other, _) => format!("%{digits}{}", String::from_iter(other)),
        };
        rest = chars.as_str();
    }
    path + rest
}

/// The pattern of the output file of a script without `--output`.
pub fn default_output(is_array: bool) -> &'static str {
    if is_array { "slurm-%A_%a.out" } else { "slurm-%j.out" }
}

/// The patterns of the standard input, output and error of a Slurm job. A relative one begins in its working directory.
pub fn output(new: &NewJob) -> (&str, &str, &str) {
    fn pick<'a>(changed: Option<&'a String>, own: Option<&'a String>) -> Option<&'a str> {
        changed.or(own).map(String::as_str).filter(|path| !path.is_empty())
    }
    let (changed, own) = (new.overrides.as_deref(), new.slurm.as_deref());
    let stdin = pick(changed.and_then(|changed| changed.stdin.as_ref()), own.map(|own| &own.stdin));
    let stdout = pick(changed.and_then(|changed| changed.stdout.as_ref()), own.map(|own| &own.stdout));
    let stderr = pick(changed.and_then(|changed| changed.stderr.as_ref()), own.map(|own| &own.stderr));
    let stdout = stdout.unwrap_or(default_output(new.array.is_some()));
    (stdin.unwrap_or("/dev/null"), stdout, stderr.unwrap_or(stdout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_slurms() {
        let script = FileNames {
            id: 30,
            job: JobId(30),
            task: None,
            name: "a%j",
            user: "ada",
            host: "n1.lab",
            step: None,
            node: 0,
            rank: 0,
        };
        let step =
            FileNames { id: 1 << 30, task: Some(TaskId(3)), step: Some(2), node: 1, rank: 5, ..script };
        for (pattern, names, path) in [
            ("e.%4j.%x.%J.%s.%t.%q", script, "e.0030.a%j.30.batch.0.%q"),
            ("%u/%N/%a/$HOME/100%%/%", script, "ada/n1/4294967294/$HOME/100%/%"),
            ("%A_%3a.%J.%n.%99t", step, "30_003.1073741824.2.1.0000000005"),
            ("a\\%j\\\\b", script, "a%j\\b"),
        ] {
            assert_eq!(file_name(pattern, &names), path);
        }
    }
}
