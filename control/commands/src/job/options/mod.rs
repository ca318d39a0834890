//! The options of `qsub`, `qrsh`, `qalter` and `qresub`, and where they come from.
//!
//! Later wins: the cluster's file `config/sge_request`, `~/.sge_request`, `./.sge_request`, the script's
//! [`directives`], the command line. `-clear` drops what was set so far.
//!
//! An option is honoured, or refused by name. One that cannot change the job's result gives a warning
//! (`every_option_has_an_effect_a_warning_or_a_refusal`).

pub(crate) mod data;
pub(crate) mod dependency;
pub(crate) mod directives;
pub(crate) mod getopt;
mod grid_engine;
pub(crate) mod ineffective;
mod pbs;
pub(crate) mod placement;
pub(crate) mod slurm;
pub(crate) mod text;
pub(crate) mod values;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use files::layout::Layout;
use plan::admission::{AskedAs, Rejection};
use plan::constraint::Constraint;
use plan::dependency::Conditions;
use plan::ids::plain_number;
use plan::request::{Binding, CoreRequest, GpuRequest, HostCount, Parallel};
use plan::slurm::SlurmJob;
use plan::{Ranges, TaskRange};
use queue::submission::Dialect;

use grid_engine::Parser;

/// Whose options are read. Each command has some of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tool {
    Submit,
    /// `qrsh` and `qlogin`.
    Remote,
    /// `qalter` and `qresub`.
    Alter,
}

/// One entry of `-l`, as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourceRequest {
    pub name: String,
    pub value: String,
    /// It counts once on each host, regardless of the resource's definition.
    pub per_host: bool,
    /// It comes from a request file.
    pub is_default: bool,
    pub asked_as: AskedAs,
}

impl ResourceRequest {
    pub fn new(name: &str, value: impl ToString) -> ResourceRequest {
        ResourceRequest {
            name: name.to_owned(),
            value: value.to_string(),
            per_host: false,
            is_default: false,
            asked_as: AskedAs::Plain,
        }
    }

    fn per_host(name: &str, value: impl ToString) -> ResourceRequest {
        ResourceRequest { per_host: true, ..ResourceRequest::new(name, value) }
    }

    /// The request for a boolean resource.
    fn flag(name: &str, asked_as: AskedAs) -> ResourceRequest {
        ResourceRequest { asked_as, ..ResourceRequest::new(name, true) }
    }
}

/// The tasks of an array as they were written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tasks {
    pub range: TaskRange,
    /// The places in `range` that a list leaves out.
    pub omitted: Ranges,
    /// The end of the range, if that is no task.
    pub written_last: Option<u64>,
}

/// `-w`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validation {
    None,
    Warn,
    Error,
    Verify,
    Poke,
}

/// `-ac`, `-dc` and `-sc`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ContextEdit {
    Set(String, String),
    Delete(String),
    Clear,
}

/// What the options say. A field that is `None` or empty wasn't given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub name: Option<String>,
    /// `-wd`, or `.` for `-cwd`.
    pub directory: Option<String>,
    pub stdout: Option<String>,
    pub stderr: Option<String>,
    pub stdin: Option<String>,
    pub join: Option<bool>,
    pub binary: Option<bool>,
    pub shell: Option<bool>,
    pub interpreter: Option<String>,
    /// `-C`.
    pub prefix: Option<String>,
    pub array: Option<Tasks>,
    pub task_limit: Option<u32>,
    /// `-v`: names with the values given; `None`: the value of the submitter's environment.
    pub variables: BTreeMap<String, Option<String>>,
    pub all_variables: bool,
    pub hard: Vec<ResourceRequest>,
    pub soft: Vec<ResourceRequest>,
    pub queues: Option<Vec<String>>,
    pub soft_queues: Option<Vec<String>>,
    pub master_queues: Option<Vec<String>>,
    pub parallel: Option<Parallel>,
    /// The number of hosts for `parallel`, if its slots do not give that.
    pub hosts: Option<HostCount>,
    /// `--nodelist`, if the job may need further hosts.
    pub required_hosts: Option<Vec<String>>,
    /// `--exclusive=user`.
    pub excludes_other_users: bool,
    /// The further components of a heterogeneous job.
    pub components: Vec<Options>,
    /// Slurm's options for GPUs. `-l gpu` is in `hard`.
    pub gpus: Option<GpuRequest>,
    /// A `--constraint` with alternatives.
    pub any_of: Option<Constraint>,
    pub tmp_bytes: Option<u64>,
    /// Slurm's options for sockets, cores and threads.
    pub cores: Option<CoreRequest>,
    /// `-binding`. The inner `None` takes a binding back.
    pub binding: Option<Option<Binding>>,
    pub qos: Option<String>,
    /// `--reservation` and `-ar`. The inner `None` takes a reservation back.
    pub reservation: Option<Option<String>>,
    /// `--clusters`.
    pub clusters: Option<String>,
    pub project: Option<String>,
    pub account: Option<String>,
    pub priority: Option<i32>,
    pub job_share: Option<u32>,
    pub reserve: Option<bool>,
    pub hold: bool,
    /// The letters of `qalter -h`.
    pub hold_changes: String,
    /// `-hold_jid` and `-hold_jid_ad`: numbers, names and patterns.
    pub after: Vec<String>,
    pub after_arrays: Vec<String>,
    /// Slurm's `--dependency=singleton`: wait for the user's jobs of the same name.
    pub singleton: bool,
    /// The dependencies that `-hold_jid` cannot express.
    pub conditions: Option<Conditions>,
    pub start_ms: Option<i64>,
    pub now: Option<bool>,
    pub rerun: Option<bool>,
    pub notify: Option<bool>,
    pub snapshot: bool,
    pub data: data::Data,
    pub checkpoint: Option<String>,
    /// `-c`: whether the job is moved, and the interval if it is not the environment's.
    pub occasions: Option<(bool, Option<u64>)>,
    pub mail_at: Option<String>,
    pub mail_to: Option<Vec<String>>,
    pub context: Vec<ContextEdit>,
    pub dialect: Option<Dialect>,
    /// Set for `sbatch`, `srun` and `salloc`.
    pub slurm: Option<Box<SlurmJob>>,
    pub sync: Option<bool>,
    pub terse: bool,
    pub verify: bool,
    pub validation: Option<Validation>,
    pub terminal: Option<bool>,
    pub inherit: bool,
    pub no_stdin: bool,
    pub verbose: bool,
    /// `qalter -u`.
    pub users: Vec<String>,
    pub help: bool,
    /// `-clear` was among them.
    pub clear: bool,
    pub warnings: Vec<String>,
    /// Why Slurm refuses the options. `qsub` only warns, so the other fields have one of the readings.
    pub conflicts: Vec<String>,
    /// The place and the words of each line that options were read from.
    pub lines: Vec<(String, String)>,
}

impl Options {
    /// Adds `later`, which wins.
    pub fn merge(&mut self, later: Options) {
        if later.clear {
            *self = Options { warnings: std::mem::take(&mut self.warnings), ..Options::default() };
        }
        placement::give_way(self, &later);
        macro_rules! each {
            ($how:ident: $($field:ident)*) => { $( $how(&mut self.$field, later.$field); )* };
        }
        fn replace<T>(own: &mut Option<T>, later: Option<T>) {
            *own = later.or(own.take());
        }
        fn add<T: IntoIterator + Extend<T::Item>>(own: &mut T, later: T) {
            own.extend(later);
        }
        let or = |own: &mut bool, later: bool| *own |= later;
        each!(replace: name directory stdout stderr stdin join binary shell interpreter prefix array task_limit queues
            soft_queues master_queues parallel project account priority job_share reserve start_ms now rerun notify checkpoint
            occasions mail_at mail_to conditions dialect slurm sync validation terminal hosts gpus any_of tmp_bytes
            cores binding qos reservation clusters required_hosts);
        each!(add: variables hard soft after after_arrays context users warnings conflicts lines components);
        each!(or: all_variables snapshot hold singleton terse verify inherit no_stdin verbose help clear excludes_other_users);
        self.hold_changes += &later.hold_changes;
        self.data.merge(later.data);
    }

    /// Whether the dependencies can be resolved only with the queue at hand.
    pub fn needs_queue(&self) -> bool {
        self.singleton
            || self.conditions.is_some()
            || !self.after_arrays.is_empty()
            || self.after.iter().any(|job| plain_number(job).is_none())
    }

    /// Remembers a line for [`Options::locate`]. `hard_before` is the number of requests before it.
    fn note_line(&mut self, place: String, words: &[String], hard_before: usize) {
        let asked = self.hard.iter().skip(hard_before).flat_map(|asked| [&asked.name, &asked.value]);
        self.lines.push((place, words.iter().chain(asked).map(String::as_str).collect::<Vec<_>>().join(" ")));
    }

    /// The text of a rejection, with the line that has caused it.
    pub fn locate(&self, rejection: &Rejection) -> String {
        let names = |(_, line): &&(String, String)| {
            // `--gres=gpu:2` names the resource `gpu`.
            let mut words = line.split([' ', ',', '=']).flat_map(|word| [Some(word), word.split(':').next()]);
            words.any(|word| word == rejection.subject.word())
        };
        let place =
            self.lines.iter().rev().find(names).map(|(place, _)| place).filter(|place| !place.is_empty());
        let text = files::typography::explain(rejection.text.clone(), &rejection.text);
        place.map_or(text.clone(), |place| format!("{text} ({place})"))
    }
}

/// Turns the directives of another scheduler into options.
trait Translator: Default {
    /// Takes one option, and its value from `words` if it has one there.
    fn option(
        &mut self,
        word: &str,
        words: &mut dyn Iterator<Item = String>,
        options: &mut Options,
    ) -> Result<(), String>;
    /// Adds what depends on several directives, and the scheduler's defaults. `outside` has the options of the command
    /// line and the request files.
    fn finish(self, options: &mut Options, outside: &Options, here: &str) -> Result<(), String>;
}

/// Reads a command line. Also returns the words that are no options: for `qalter` all of them, and otherwise the
/// first one with all that follow it.
pub(crate) fn parse(tool: Tool, words: Vec<String>) -> Result<(Options, Vec<String>), String> {
    let mut parser = Parser::new(tool);
    let rest = parser.command_line(words)?;
    let ineffective = ineffective::with_tool(tool, &parser.options);
    parser.options.warnings.extend(ineffective);
    Ok((parser.options, rest))
}

/// The options of the three `sge_request` files.
pub(crate) fn defaults(layout: &Layout, home: &str, here: &str) -> Result<Options, String> {
    let mut paths = vec![layout.config().join("sge_request")];
    paths.extend([home, here].map(|dir| Path::new(dir).join(".sge_request")));
    paths.dedup();
    defaults_in(&paths)
}

/// The options of the cluster's `sge_request` that decide where a job runs. They hold for Slurm's commands too.
pub(crate) fn site_defaults(layout: &Layout) -> Result<Options, String> {
    let Options { hard, queues, project, .. } = defaults_in(&[layout.config().join("sge_request")])?;
    Ok(Options { hard, queues, project, ..Options::default() })
}

fn defaults_in(paths: &[PathBuf]) -> Result<Options, String> {
    let mut all = Options::default();
    for path in paths.iter().filter(|path| path.exists()) {
        let mut parser = Parser::new(Tool::Submit);
        parser.file(path)?;
        all.merge(parser.options);
    }
    all.hard.iter_mut().for_each(|asked| asked.is_default = true);
    Ok(all)
}
