//! The components of a heterogeneous job. A `:` separates them on a command line, and `hetjob` does in a script.

use crate::job::options::getopt::{self, Given, Known};
use crate::job::options::slurm::{MEMORY, time_limit};

/// A component has these options from the first one, unless it has its own.
const INHERITED: [&str; 9] =
    ["account", "distribution", "job-name", "mem", "mem-per-cpu", "partition", "qos", "reservation", "time"];

/// These hold for the whole job, whichever component has them.
const OF_WHOLE_JOB: [&str; 31] = [
    "account",
    "array",
    "begin",
    "chdir",
    "comment",
    "dependency",
    "error",
    "export",
    "freeze",
    "freeze-except",
    "freeze-from",
    "get-user-env",
    "hold",
    "input",
    "kill-on-invalid-dep",
    "mail-type",
    "mail-user",
    "nice",
    "no-requeue",
    "open-mode",
    "output",
    "parsable",
    "qos",
    "requeue",
    "reservation",
    "retain",
    "signal",
    "wait",
    "warm",
    "wckey",
    "workdir",
];

/// Reads options up to the first word that is none, and returns those of each component.
pub(crate) fn parse(
    tables: &[&[Known]],
    args: Vec<String>,
) -> Result<(Vec<Vec<Given>>, Vec<String>), String> {
    let mut components = Vec::new();
    let mut words = args;
    loop {
        let (given, rest) = getopt::parse(tables, words, true)?;
        components.push(given);
        match rest.split_first() {
            Some((first, later)) if first == ":" => words = later.to_vec(),
            _ => return Ok((components, rest)),
        }
    }
}

/// Adds the options of a later source to the same components.
pub(crate) fn merge(components: &mut Vec<Vec<Given>>, later: Vec<Vec<Given>>) {
    components.resize(components.len().max(later.len()), Vec::new());
    components.iter_mut().zip(later).for_each(|(own, later)| own.extend(later));
}

/// The options of the first component, with those that a later one has for the whole job.
fn of_first(first: &[Given], later: &[Vec<Given>]) -> Result<Vec<Given>, String> {
    let mut all = first.to_vec();
    for (name, value) in later.iter().flatten().filter(|(name, _)| OF_WHOLE_JOB.contains(name)) {
        match all.iter().rfind(|(known, _)| known == name) {
            Some((_, other)) if other != value => {
                return Err(format!(
                    "--{name}={value} cannot be honoured: all components of a job have the same, which is {other}"
                ));
            }
            Some(_) => {}
            None => all.push((name, value.clone())),
        }
    }
    Ok(all)
}

/// Completes the options of each component. They end together, so all get the longest time limit.
pub(super) fn complete(components: &[Vec<Given>]) -> Result<Vec<Vec<Given>>, String> {
    let Some((first, later @ [_, ..])) = components.split_first() else { return Ok(components.to_vec()) };
    let first = of_first(first, later)?;
    let inherit = |own: &Vec<Given>| {
        let has_memory = own.iter().any(|(name, _)| MEMORY.contains(name));
        let is_inherited =
            |(name, _): &&Given| INHERITED.contains(name) && !(has_memory && MEMORY.contains(name));
        first.iter().filter(is_inherited).chain(own).cloned().collect()
    };
    let mut all: Vec<Vec<Given>> = [first.clone()].into_iter().chain(later.iter().map(inherit)).collect();
    let limits = all.iter().filter_map(|own| own.iter().rfind(|(name, _)| *name == "time"));
    // 0 means no limit, and one that cannot be read is refused later.
    let longest = limits
        .max_by_key(|(_, text)| time_limit(text).map_or((1, 0), |limit| (0, limit.wrapping_sub(1))))
        .cloned();
    all.iter_mut().for_each(|own| own.extend(longest.clone()));
    Ok(all)
}
