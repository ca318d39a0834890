//! The options that freeze directories and warm a data set. Both sets of commands have them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use files::{At, units, version};
use plan::ids::plain_number;
use plan::{JobId, RunKey};
use queue::frozen::Frozen;
use queue::submission::Spec;
use rustix::fs::StatVfsMountFlags;

use crate::Failure;
use crate::job::kept;
use crate::job::submit::Submitter;

/// Their names in Slurm's commands. A repeated list of directories adds to the earlier one.
pub(crate) const NAMES: [&str; 5] = ["freeze", "freeze-except", "freeze-from", "retain", "warm"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Data {
    freeze: Vec<String>,
    except: Vec<String>,
    /// The job whose frozen directories this one gets. The two lists must agree with those.
    from: Option<JobId>,
    retain: Option<Duration>,
    warm: Vec<String>,
}

/// Replaces a directory's path by its real one. A directory that this host lacks stays as it is.
pub(crate) fn resolve(dir: &mut String) {
    if let Some(real) = Path::new(dir).canonicalize().ok().as_deref().and_then(Path::to_str) {
        real.clone_into(dir);
    }
}

/// The job of this process, if one of `dirs` is frozen for it already.
fn enclosing_job(dirs: &[PathBuf]) -> Option<JobId> {
    let run: RunKey = std::env::var(queue::variables::RUN).ok()?.parse().ok()?;
    let is_read_only =
        |dir| rustix::fs::statvfs(dir).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY));
    dirs.iter().any(is_read_only).then_some(run.job)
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
        if !self.freeze.is_empty() || self.from.is_some() {
            // A link on the way to the working directory could later lead to live files.
            spec.cwd.iter_mut().chain([&mut spec.origin.workdir]).for_each(resolve);
        }
        let base = PathBuf::from(spec.cwd.as_ref().unwrap_or(&spec.origin.workdir));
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
        let dirs = all(&self.freeze);
        let except = all(&self.except);
        if let Some(job) = self.from.or_else(|| enclosing_job(&dirs)) {
            let frozen = kept::own(submitter, job)?.0.frozen.unwrap_or_default();
            let differs = |error| {
                Failure::new(format!("the job would get the frozen directories of job {job}, but {error}"))
            };
            frozen.require_alike(&dirs, &except).map_err(differs)?;
            spec.frozen = Some(Frozen { call: None, ..*frozen }.into());
        } else if !dirs.is_empty() {
            spec.frozen = Some(Frozen::of(&dirs, &except)?.into());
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
