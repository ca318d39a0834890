//! From a job template to a submission.
//!
//! The job's category and its native specification hold the options of `qsub`, or else those of `sbatch`. The template's
//! other attributes win over them.

use std::collections::BTreeMap;
use std::path::Path;

use files::clock::now_ms;
use files::{names, text_file};
use plan::config::mail::is_mail_address;
use plan::config::resources::Kind;
use plan::{Ranges, TaskRange};
use queue::lists;
use queue::submission::Spec;

use super::jobs::TaskRef;
use super::native::Native;
use super::protocol::{Code, Error};
use super::start_time;
use crate::grid_engine::{qsub, wait};
use crate::job::options::getopt::Given;
use crate::job::options::{self, Options, ResourceRequest, Tasks, Validation, text};
use crate::job::refusal::Refusal;
use crate::job::submit::Submitter;
use crate::{slurm, warn};

const TASK: &str = "$drmaa_incr_ph$";
const HOME: &str = "$drmaa_hd_ph$";
const WORKING_DIRECTORY: &str = "$drmaa_wd_ph$";
/// The directory in `config` that has a file of options for each category.
const CATEGORIES: &str = "job_categories";

/// The values of the attributes, by their names without `drmaa_`.
struct Template<'a>(BTreeMap<&'a str, Vec<&'a str>>);

fn denied(text: impl Into<String>) -> Error {
    Error::new(Code::Denied, text)
}

/// Separates the scheduler's rejection of a job from a failure to read its files.
fn rejected(refusal: Refusal) -> Error {
    match refusal {
        Refusal::Rejected(rejection) => denied(rejection.text),
        Refusal::TooManyJobs { .. } => Error::new(Code::TryLater, refusal.to_string()),
        Refusal::NotStored(failure) => Error::new(Code::Unreachable, failure.text),
        Refusal::Failed(failure) => failure.into(),
    }
}

impl<'a> Template<'a> {
    fn new(fields: &[&'a str]) -> Template<'a> {
        let mut values: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, value) in
            fields.iter().copied().filter_map(|field| field.strip_prefix("drmaa_")?.split_once('='))
        {
            values.entry(name).or_default().push(value);
        }
        Template(values)
    }

    fn all(&self, name: &str) -> Vec<String> {
        self.0.get(name).into_iter().flatten().map(|value| (*value).to_owned()).collect()
    }

    /// An empty value counts as none.
    fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name)?.first().copied().filter(|value| !value.is_empty())
    }

    /// Reads an attribute that has a format.
    fn parsed<T>(
        &self,
        name: &str,
        format: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let wrong =
            |value| Error::new(Code::InvalidFormat, format!("drmaa_{name} takes {format}, not {value:?}"));
        self.get(name).map(|value| parse(value).ok_or_else(|| wrong(value))).transpose()
    }

    fn seconds(&self, name: &str) -> Result<Option<u64>, Error> {
        let parse = |value: &str| {
            let whole = if value.matches(':').count() == 1 { format!("0:{value}") } else { value.to_owned() };
            Kind::Time.parse(&whole).ok()?.amount()
        };
        self.parsed(name, "[[HOURS:]MINUTES:]SECONDS", parse)
    }

    /// Reads `[HOST]:PATH`. Files are not transferred, so the host has no meaning. `task` replaces its placeholder.
    fn path(&self, name: &str, home: &str, task: &str) -> Option<String> {
        let value = self.get(name)?;
        let path = value
            .split_once(':')
            .filter(|(host, _)| !host.contains(['/', '$']))
            .map_or(value, |(_, path)| path);
        let below = |(placeholder, dir): (&str, &str)| {
            Some(format!("{dir}/{}", path.strip_prefix(placeholder)?.trim_start_matches('/')))
        };
        let path = [(HOME, home), (WORKING_DIRECTORY, ".")]
            .into_iter()
            .find_map(below)
            .unwrap_or_else(|| path.to_owned());
        Some(path.replace(TASK, task)).filter(|path| !path.is_empty())
    }

    /// A relative one begins in the home directory.
    fn directory(&self, home: &str, tasks: Option<TaskRange>) -> Option<String> {
        let dir = self.get("wd")?.replace(TASK, &tasks.map_or(0, |tasks| tasks.first).to_string());
        let dir = dir.strip_prefix(HOME).map_or(dir.as_str(), |rest| rest.trim_start_matches('/'));
        Some(Path::new(home).join(dir).to_string_lossy().into_owned())
    }
}

/// Reads the options of the template's category and its native specification.
fn native(submitter: &Submitter, template: &Template<'_>) -> Result<Native, Error> {
    let mut lines = String::new();
    if let Some(category) = template.get("job_category") {
        let path = submitter.layout.config().join(CATEGORIES).join(category);
        if !names::plain_name(category) || !path.exists() {
            return Err(denied(format!(
                "there is no job category {category:?}: {} is missing",
                path.display()
            )));
        }
        lines = text_file::read(&path).map_err(|error| denied(error.to_string()))?;
    }
    let lines = lines
        .split(['\n', '\r'])
        .chain(template.get("native_specification").into_iter().flat_map(str::lines));
    let words = lines.map(text::split).collect::<Result<Vec<_>, _>>();
    let defaults = || options::defaults(&submitter.layout, &submitter.me.home, &submitter.here);
    let native = words.and_then(|words| Native::parse(words.concat(), defaults));
    native.map_err(|text| denied(format!("the native specification is invalid: {text}")))
}

/// One job on its way to the queue.
struct Draft<'a> {
    submitter: &'a Submitter,
    template: &'a Template<'a>,
    command: &'a str,
    tasks: Option<TaskRange>,
}

impl Draft<'_> {
    /// A job that executes the command with its arguments.
    fn blank(&self) -> Spec {
        let name = plan::slurm::clean_name(self.command.rsplit('/').next().unwrap_or_default());
        let spec = self.submitter.blank(name, self.command.to_owned());
        Spec { command: Some(self.command.to_owned()), args: self.template.all("v_argv"), ..spec }
    }

    fn for_grid_engine(&self, mut native: Options) -> Result<(Spec, Vec<u8>), Error> {
        let (Draft { submitter, template, .. }, home) = (self, &self.submitter.me.home);
        // A path with a colon would be read as a list of hosts and paths.
        let path = |name| {
            template
                .path(name, home, "${TASK_ID}")
                .map(|path| if path.contains(':') { format!(":{path}") } else { path })
        };
        let limit = |(attribute, name): (&str, &str)| {
            let request = |seconds: u64| ResourceRequest::new(name, seconds);
            template.seconds(attribute).map(|seconds| seconds.map(request)).transpose()
        };
        native.merge(Options {
            name: template.get("job_name").map(str::to_owned),
            directory: template.directory(home, self.tasks),
            stdin: path("input_path"),
            stdout: path("output_path"),
            stderr: path("error_path"),
            join: template.get("join_files").map(|value| value == "y"),
            hard: [("wct_hlimit", "h_rt"), ("wct_slimit", "s_rt")]
                .into_iter()
                .filter_map(limit)
                .collect::<Result<_, _>>()?,
            ..Options::default()
        });
        let mut options = options::defaults(&submitter.layout, home, &submitter.here).map_err(denied)?;
        options.merge(native.clone());
        let (mut spec, mut script) = (self.blank(), Vec::new());
        if options.binary == Some(false) {
            let file = Path::new(options.directory.as_ref().unwrap_or(home)).join(self.command);
            let words =
                [file.to_string_lossy().into_owned()].into_iter().chain(template.all("v_argv")).collect();
            (spec, script, options) =
                qsub::gather(submitter, native, words).map_err(|failure| denied(failure.text))?;
        } else {
            options.binary = Some(true);
            options.shell.get_or_insert(false);
            options.warnings.extend(options::ineffective::in_batch_job(&native, &options));
        }
        // The caller gets an id for each task, so only the caller makes an array.
        options.array =
            self.tasks.map(|range| Tasks { range, omitted: Ranges::default(), written_last: None });
        options.validation =
            options.validation.filter(|asked| *asked == Validation::None).or(Some(Validation::Error));
        submitter.complete(&mut spec, &options).map_err(rejected)?;
        submitter.validate(&spec, &options).map_err(rejected)?;
        Ok((spec, script))
    }

    fn for_slurm(&self, mut given: Vec<Given>) -> Result<Spec, Error> {
        let (template, home) = (self.template, &self.submitter.me.home);
        if template.get("wct_slimit").is_some() {
            return Err(Error::new(
                Code::Conflict,
                "a job with Slurm's options has no drmaa_wct_slimit: use --signal",
            ));
        }
        let is_joined = template.get("join_files") == Some("y");
        let own = [
            ("job-name", template.get("job_name").map(str::to_owned)),
            ("chdir", template.directory(home, self.tasks)),
            ("input", template.path("input_path", home, "%a")),
            ("output", template.path("output_path", home, "%a")),
            ("error", if is_joined { Some(String::new()) } else { template.path("error_path", home, "%a") }),
            ("time", template.seconds("wct_hlimit")?.map(|seconds| format!("0:{seconds}"))),
            ("array", Some(self.tasks.map(|tasks| tasks.to_string()).unwrap_or_default())),
        ];
        given.extend(own.into_iter().filter_map(|(name, value)| Some((name, value?))));
        let prepared =
            slurm::submit::prepare(self.submitter, Spec { no_shell: true, ..self.blank() }, &[given]);
        prepared.map(|(spec, _)| spec).map_err(|failure| denied(failure.text))
    }

    /// Adds the attributes that mean the same in both cases, and stores the job.
    fn submit(&self, native: &Native) -> Result<Spec, Error> {
        let (template, addresses) = (self.template, self.template.all("v_email"));
        let format = "[[[[CC]YY/]MM/]DD ]hh:mm[:ss][ {-|+}UU:uu]";
        let start_ms = template.parsed("start_time", format, |text| start_time::parse(text, now_ms()))?;
        if let Some(address) = addresses.iter().find(|address| !is_mail_address(address)) {
            return Err(Error::new(
                Code::InvalidValue,
                format!("{address:?} in drmaa_v_email is no mail address"),
            ));
        }
        let (mut spec, script) = match native {
            Native::GridEngine(options) => self.for_grid_engine(Options::clone(options))?,
            Native::Slurm(given) => (self.for_slurm(given.clone())?, Vec::new()),
        };
        spec.hold = template.get("js_state").map_or(spec.hold, |state| state == "drmaa_hold");
        spec.waits.until_ms = start_ms.or(spec.waits.until_ms);
        for (name, value) in template.all("v_env").iter().filter_map(|entry| entry.split_once('=')) {
            spec.environment.insert(name.to_owned(), value.to_owned());
        }
        if !addresses.is_empty() {
            spec.notes.mail_to = addresses;
        }
        if template.get("block_email") == Some("1") {
            spec.notes.mail_at.clear();
        }
        spec.fault().map_or(Ok(()), |fault| Err(denied(fault)))?;
        self.submitter.submit(&mut spec, &script).map_err(rejected)?;
        Ok(spec)
    }
}

/// Submits a job, or an array, and returns the ids.
pub(super) fn submit(tasks: &str, attributes: &[&str]) -> Result<Vec<String>, Error> {
    let template = Template::new(attributes);
    let tasks = (!tasks.is_empty()).then(|| lists::tasks(tasks, 1)).transpose();
    let tasks = tasks.map_err(|text| Error::new(Code::InvalidArgument, text))?;
    let command =
        template.get("remote_command").ok_or_else(|| denied("the job has no drmaa_remote_command"))?;
    let submitter = Submitter::find()?;
    let native = native(&submitter, &template)?;
    for option in native.ignored() {
        warn(&format!("{option} has no effect in a native specification"));
    }
    let each = |range: TaskRange| (0..range.count()).map(move |index| range.task(index));
    // All tasks of an array have one working directory.
    let arrays = match tasks.filter(|_| template.get("wd").is_some_and(|dir| dir.contains(TASK))) {
        Some(range) => each(range).map(|task| TaskRange::new(task.0, task.0, 1)).collect(),
        None => vec![tasks],
    };
    let mut ids: Vec<TaskRef> = Vec::new();
    for tasks in arrays {
        match (Draft { submitter: &submitter, template: &template, command, tasks }.submit(&native), tasks) {
            (Ok(spec), Some(range)) => {
                ids.extend(each(range).map(|task| TaskRef { job: spec.id, task: Some(task) }))
            }
            (Ok(spec), None) => ids.push(TaskRef { job: spec.id, task: None }),
            (Err(error), _) => {
                ids.iter().try_for_each(|id| wait::delete(&submitter.layout, id.job))?;
                return Err(error);
            }
        }
    }
    Ok(ids.iter().map(TaskRef::to_string).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_path_loses_its_host_and_its_placeholders() {
        for (value, expected) in [
            (":/a/b", "/a/b"),
            ("host:out", "out"),
            ("/a:b", "/a:b"),
            (":$drmaa_hd_ph$/o.$drmaa_incr_ph$", "/home/ann/o.%a"),
            ("$drmaa_wd_ph$o:p", "./o:p"),
        ] {
            let field = format!("drmaa_output_path={value}");
            assert_eq!(Template::new(&[&field]).path("output_path", "/home/ann", "%a").unwrap(), expected);
        }
        let directory =
            |field| Template::new(&[field]).directory("/home/ann", TaskRange::new(4, 4, 1)).unwrap();
        let fields = ["drmaa_wd=run$drmaa_incr_ph$", "drmaa_wd=$drmaa_hd_ph$/x", "drmaa_wd=/x"];
        assert_eq!(fields.map(directory), ["/home/ann/run4", "/home/ann/x", "/x"]);
    }
}
