//! From options to a submission, for `qsub`, `qrsh` and `qresub`.
//!
//! When [`Submitter::submit`] returns, the submission and the claim of its number are on stable storage. No master
//! needs to be running.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::Duration;

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::layout::Layout;
use files::user_key::UserKey;
use files::users::{self, Person};
use files::watch::POLL;
use files::{At, names, rollback};
use plan::admission::{Rejection, Subject};
use plan::config::settings::Settings;
use plan::ids::plain_number;
use plan::planner::{self, Assume};
use plan::{Actor, JobId, NewJob};
use queue::claims::Claim;
use queue::job_snapshots::JobSnapshot;
use queue::limits::SUBMISSION_MAX;
use queue::paths::QueuePaths;
use queue::recover;
use queue::submission::{self, Origin, Spec};
use queue::view::View;
use rustix::time::{ClockId, clock_gettime};

use crate::job::options::{Options, Validation};
use crate::job::{exported, outcomes, request, view};
use crate::{Failure, UNABLE, find, warn};

/// A claimed number older than this is not used, because the master abandons a claim after an hour.
const CLAIM_USE_MAX_S: i64 = 600;
/// How long a submission waits for the rebuild after a rollback of the namespace.
const REBUILD_WITHIN: Duration = Duration::from_secs(30);
/// The most job numbers to try. An attempt fails if the host stalls after the claim.
const CLAIMS_MAX: u32 = 100;
/// Grid Engine's exit code for a user who has too many jobs.
pub(crate) const TOO_MANY_JOBS: u8 = 25;
/// Marks a claim that will never become a job.
const VOID_CLAIM_MODE: u32 = 0o444;

/// The cluster doesn't take the job as it is asked for; what can't even be asked is a plain [`Failure`].
pub(crate) fn unable(reason: impl std::fmt::Display) -> Failure {
    Failure::new(format!("{UNABLE}{reason}"))
}

/// The submitting user, the origin of the submission, and the cluster.
#[derive(Debug)]
pub(crate) struct Submitter {
    pub layout: Layout,
    pub settings: Settings,
    pub me: Person,
    pub here: String,
}

impl Submitter {
    pub fn find() -> Result<Submitter, Failure> {
        let layout = find::layout()?;
        // A master that is running needs a moment for the rebuild.
        files::request::wait_within(layout.root(), POLL, REBUILD_WITHIN, || {
            rollback::is_pending(layout.root()).map(|is_pending| (!is_pending).then_some(()))
        })?;
        Ok(Submitter {
            settings: view::settings(&layout)?,
            layout,
            me: users::me()?,
            here: find::working_directory()?,
        })
    }

    /// A job with nothing but the defaults.
    pub fn blank(&self, name: String, script_file: String) -> Spec {
        let (me, var) = (&self.me, |name: &str| std::env::var(name).unwrap_or_default());
        let var_or = |name: &str, of_user: &String| std::env::var(name).unwrap_or_else(|_| of_user.clone());
        let origin = Origin {
            home: var_or("HOME", &me.home),
            host: names::hostname(),
            log_name: var_or("LOGNAME", &me.name),
            mail: var("MAIL"),
            path: var("PATH"),
            shell: var_or("SHELL", &me.shell),
            tz: var("TZ"),
            term: var("TERM"),
            workdir: self.here.clone(),
        };
        let mut spec = Spec { name, script_file, origin, account: "sge".into(), ..Spec::default() };
        spec.request.project =
            self.settings.users.get(&me.name).and_then(|user| user.default_project.clone());
        spec
    }

    pub fn job(&self, spec: &Spec) -> NewJob {
        spec.job(self.me.uid, (self.me.name.clone(), self.me.group.clone()), String::new())
    }

    /// Puts the options into a job, and checks it.
    pub fn complete(&self, spec: &mut Spec, options: &Options) -> Result<(), Failure> {
        self.try_complete(spec, options)?.map_err(|rejection| unable(options.locate(&rejection)))
    }

    /// The same for a caller that has its own words for a rejection.
    pub fn try_complete(&self, spec: &mut Spec, options: &Options) -> Result<Result<(), Rejection>, Failure> {
        request::warn_of_pitfalls(options, &self.settings);
        spec.submitted_ms = now_ms();
        spec.hold |= options.hold;
        spec.extra_umask |= umask() & !submission::UMASK;
        spec.dialect = options.dialect.clone().or(spec.dialect.take());
        spec.no_shell |= options.shell == Some(false);
        if options.all_variables {
            spec.environment.extend(exported::for_new_job(options.slurm.is_some()));
        }
        spec.apply(&request::overrides(options, &self.here));
        request::apply_to_submission(options, spec, &self.settings);
        if options.snapshot {
            spec.snapshot = Some(JobSnapshot::of(spec.cwd.as_ref().unwrap_or(&self.here)).map_err(unable)?);
        }
        let mut new = self.job(spec);
        let view = options
            .needs_queue()
            .then(|| View::with(self.layout.clone(), self.settings.clone()))
            .transpose()?;
        let mut checked =
            request::apply(options, &mut new, &self.settings, view.as_ref().map(|view| &view.queue));
        if let Some(view) = view.as_ref().filter(|_| checked.is_ok() && options.conditions.is_some()) {
            checked = outcomes::note(view, &mut new)?;
        }
        if checked.is_ok() {
            checked = view::admit(&self.layout, &self.settings, &new, &self.me)?;
        }
        if checked.is_err() {
            return Ok(checked);
        }
        if new.priority > 0
            && !Actor::new(new.uid, new.owner.clone(), &self.settings, self.layout.administrator()?)
                .is_operator
        {
            let text = "only an operator may raise a priority above 0".into();
            return Ok(Err(Rejection { text, subject: Subject::Priority }));
        }
        spec.take_over(&new);
        Ok(spec
            .fault()
            .map_or(Ok(()), |text| Err(Rejection { text, subject: Subject::Other("the job".into()) })))
    }

    /// Does what `-w` asks for. False if the job is not to be submitted.
    pub fn validate(&self, spec: &Spec, options: &Options) -> Result<bool, Failure> {
        let validation = match options.validation {
            Some(Validation::None) => return Ok(true),
            Some(validation) => validation,
            None => {
                crate::job::feasible::warn_if_impossible(
                    &self.layout,
                    &self.settings,
                    &self.job(spec),
                    &self.me,
                );
                return Ok(true);
            }
        };
        validate(&View::with(self.layout.clone(), self.settings.clone())?, &self.job(spec), validation)
    }

    /// Gives the job its number, and stores it.
    pub fn submit(&self, spec: &mut Spec, script: &[u8]) -> Result<(), Failure> {
        spec.submitter.clone_from(&self.me.name);
        // Refusing before the claim uses up no number. Asking again after it counts concurrent submissions.
        self.check_limit(JobId(u64::MAX))?;
        view::warn_of_missing_mailer(&self.layout, &self.settings, &spec.notes);
        let within_limit = |id: JobId| {
            self.check_limit(id).or_else(|refusal| void_claim(&self.layout, id).and(Err(refusal)))
        };
        store(&self.layout, spec, script, within_limit).map_err(|failure| match failure.code {
            TOO_MANY_JOBS => failure,
            _ => unable(failure.text),
        })
    }

    /// Counts the user's jobs in the queue, and the user's claims below `before` that are not there yet.
    fn check_limit(&self, before: JobId) -> Result<(), Failure> {
        let Some(most) = self.settings.max_jobs(&self.me.name) else { return Ok(()) };
        // The claims first: one is removed only after its job is in the queue.
        let claims: BTreeSet<u64> =
            disk::names(&self.layout.ids())?.iter().filter_map(|name| plain_number(name)).collect();
        let queue = recover::view(&self.layout)?.queue;
        let is_own = |id: &&u64| {
            let claim = self.layout.claim(JobId(**id)).symlink_metadata();
            claim.is_ok_and(|claim| claim.uid() == self.me.uid && claim.mode() & 0o777 != VOID_CLAIM_MODE)
        };
        let on_the_way =
            claims.range(..before.0).filter(|id| !queue.accepted.contains(**id)).filter(is_own).count();
        let jobs = on_the_way + queue.counts().get(&self.me.uid).map_or(0, |count| *count as usize);
        if jobs < most as usize {
            return Ok(());
        }
        let text = format!("job rejected: only {most} jobs are allowed per user (current job count: {jobs})");
        Err(Failure { code: TOO_MANY_JOBS, ..unable(text) })
    }
}

/// Does what `-w` asks for. False if it asks for nothing else.
pub(crate) fn validate(view: &View, new: &NewJob, validation: Validation) -> Result<bool, Failure> {
    let assume = if validation == Validation::Poke { Assume::Present } else { Assume::Idle };
    let (hosts, groups) = (view.hosts()?, view.groups_of([new.uid]));
    let reasons = planner::verify(view.world(&hosts, &groups), new, assume);
    let mut out = std::io::stdout().lock();
    match (validation, reasons.is_empty()) {
        (Validation::Verify | Validation::Poke, true) => {
            writeln!(out, "verification: found suitable queue(s)")?
        }
        (Validation::Verify | Validation::Poke, false) if new.digest.is_empty() => {
            return Err(unable(format!("{}\nverification: no suitable queues", reasons.join("\n"))));
        }
        (Validation::Verify | Validation::Poke, false) => {
            writeln!(out, "{}\nverification: no suitable queues", reasons.join("\n"))?;
            return Err(Failure::silent(1));
        }
        (Validation::Error, false) => {
            return Err(unable(format!("error: no suitable queues: {}", reasons.join("; "))));
        }
        (Validation::Warn, false) => warn(&format!("no suitable queues: {}", reasons.join("; "))),
        _ => {}
    }
    Ok(!matches!(validation, Validation::Verify | Validation::Poke))
}

/// This process's umask; the strictest usual one without `/proc`. The system call would change it under the other threads
/// of a program that has loaded the DRMAA library.
pub(crate) fn umask() -> u32 {
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let mask =
        status.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    mask.unwrap_or(0o077)
}

/// Seconds that pass even while the machine sleeps.
fn boot_seconds() -> i64 {
    clock_gettime(ClockId::Boottime).tv_sec
}

/// Keeps a claim from counting as one of the user's jobs.
fn void_claim(layout: &Layout, id: JobId) -> Result<(), Failure> {
    let claim = layout.claim(id);
    Ok(std::fs::set_permissions(&claim, PermissionsExt::from_mode(VOID_CLAIM_MODE)).at("give up", &claim)?)
}

/// The user's key. A stored control directory can lack its place until a master has started.
fn own_key(layout: &Layout) -> Result<UserKey, Failure> {
    disk::optional(UserKey::own(&layout.keys()))?.ok_or_else(|| {
        Failure::new(format!("{} is missing: start a master of this release first", layout.keys().display()))
    })
}

/// `within_limit` is asked once the job has its number.
fn store(
    layout: &Layout,
    spec: &mut Spec,
    script: &[u8],
    within_limit: impl Fn(JobId) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let rollbacks = rollback::count(layout.root())?;
    rollback::check_rebuilt(layout.root())?;
    let key = own_key(layout)?;
    for _ in 0..CLAIMS_MAX {
        let begin = boot_seconds();
        let claim = Claim::new(layout)?;
        spec.id = claim.id;
        within_limit(spec.id)?;
        if let Some(Err(error)) = spec.snapshot.as_mut().map(|snapshot| snapshot.take(spec.id)) {
            return void_claim(layout, spec.id).and(Err(error.into()));
        }
        let bytes = submission::encode(spec, script, &key)?;
        if bytes.len() as u64 > SUBMISSION_MAX {
            return Err(Failure::new(format!(
                "script, arguments and environment have more than {} MiB",
                SUBMISSION_MAX >> 20
            )));
        }
        if boot_seconds() - begin > CLAIM_USE_MAX_S {
            continue;
        }
        claim.fill(&Disk::default(), layout, &bytes)?;
        if rollback::count(layout.root())? != rollbacks {
            return Err(Failure::new(
                "the namespace was rolled back during the submission: submit the job again",
            ));
        }
        if boot_seconds() - begin > CLAIM_USE_MAX_S {
            return Err(Failure::new(format!(
                "this host stalled while job {} was submitted; check with qstat whether it was accepted",
                spec.id
            )));
        }
        return Ok(());
    }
    Err(Failure::new(format!("none of {CLAIMS_MAX} job numbers could be used: this host keeps stalling")))
}

pub(crate) fn announce(spec: &Spec, terse: bool) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match (spec.written_array(), terse) {
        (None, true) => writeln!(out, "{}", spec.id)?,
        (Some(array), true) => writeln!(out, "{}.{array}", spec.id)?,
        (None, false) => writeln!(out, "Your job {} (\"{}\") has been submitted", spec.id, spec.name)?,
        (Some(array), false) => {
            writeln!(out, "Your job-array {}.{array} (\"{}\") has been submitted", spec.id, spec.name)?;
        }
    }
    out.flush()?;
    Ok(())
}
