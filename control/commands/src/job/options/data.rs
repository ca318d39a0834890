//! The options that freeze directories and warm a data set. Both sets of commands have them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use files::{At, units, version};
use plan::JobId;
use plan::ids::plain_number;
use queue::frozen::Frozen;
use queue::submission::Spec;

use crate::Failure;
use crate::job::kept;
use crate::job::submit::Submitter;

/// Their names in Slurm's commands. A repeated list of directories adds to the earlier one.
pub(crate) const NAMES: [&str; 5] = ["freeze", "freeze-except", "freeze-from", "retain", "warm"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Data {
    freeze: Vec<String>,
    except: Vec<String>,
    /// The job whose frozen directories replace the two lists.
    from: Option<JobId>,
    retain: Option<Duration>,
    warm: Vec<String>,
}

impl Data {
    /// Takes an option as it was written, such as `--freeze-except` or `-freeze_except`.
    pub fn set(&mut self, option: &str, value: &str) -> Result<(), String> {
        let wrong = |why: String| format!("option {option}: {why}");
        // An unset variable must not leave a job on live files.
        if value.split(',').any(str::is_empty) {
            return Err(wrong("it has an empty value".into()));
        }
        let paths = value.split(',').map(str::to_owned);
        match option.trim_start_matches('-').replace('_', "-").as_str() {
            "freeze" => self.freeze.extend(paths),
            "freeze-except" => self.except.extend(paths),
            "freeze-from" => {
                let number =
                    plain_number(value).ok_or_else(|| wrong(format!("{value:?} is no job's number")));
                self.from = Some(JobId(number?));
            }
            "retain" => self.retain = Some(units::parse_seconds(value).map_err(wrong)?),
            "warm" => self.warm.extend(paths),
            _ => return Err(wrong("it is unknown".into())),
        }
        Ok(())
    }

    /// Adds `later`, which wins.
    pub fn merge(&mut self, later: Data) {
        self.freeze.extend(later.freeze);
        self.except.extend(later.except);
        self.from = later.from.or(self.from);
        self.retain = later.retain.or(self.retain);
        self.warm.extend(later.warm);
    }

    /// Puts the options into a job. Their paths are relative to its working directory, or else to the submitter's.
    pub fn apply(&self, submitter: &Submitter, spec: &mut Spec) -> Result<(), Failure> {
        if *self == Data::default() {
            return Ok(());
        }
        version::require(submitter.layout.root(), version::JOB_DATA, "freezing or warming a directory")?;
        let base = PathBuf::from(spec.cwd.as_ref().unwrap_or(&submitter.here));
        // A shell expands no `~` within a word, and nothing in a script's directives.
        let absolute = |path: &String| match Path::new(path).strip_prefix("~") {
            Ok(rest) => Path::new(&submitter.me.home).join(rest),
            Err(_) => base.join(path),
        };
        let all = |paths: &[String]| Vec::from_iter(paths.iter().map(absolute));
        for dir in all(&self.warm) {
            std::fs::read_dir(&dir).at("read", &dir)?;
            spec.warm.push(dir.to_string_lossy().into_owned());
        }
        if let Some(job) = self.from {
            spec.frozen =
                kept::own(submitter, job)?.0.frozen.map(|frozen| Frozen { call: None, ..*frozen }.into());
        } else if !self.freeze.is_empty() {
            spec.frozen = Some(Frozen::of(&all(&self.freeze), &all(&self.except))?.into());
        } else if !self.except.is_empty() {
            return Err(Failure::new("there are exceptions from freezing, but no directory is frozen"));
        }
        let Some(retain) = self.retain else { return Ok(()) };
        let most = submitter.settings.policy.max_retain;
        if retain > most {
            return Err(Failure::new(format!(
                "this cluster retains a job for at most {}",
                units::duration(most.as_secs())
            )));
        }
        let frozen = spec
            .frozen
            .as_mut()
            .ok_or(Failure::new("only a job that freezes a directory can be retained"))?;
        frozen.retain_s = retain.as_secs();
        Ok(())
    }
}
