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
use nix::unistd::{Gid, Group};
use plan::admission::{Rejection, Subject};
use plan::config::settings::Settings;
use plan::ids::plain_number;
use plan::planner::{self, Assume};
use plan::{Actor, JobId, NewJob};
use queue::claims::Claim;
use queue::job_snapshots::JobSnapshot;
use queue::kept::Kept;
use queue::limits::SUBMISSION_MAX;
use queue::paths::QueuePaths;
use queue::recover;
use queue::submission::{self, Origin, Spec};
use queue::view::View;
use rustix::time::{ClockId, clock_gettime};

use crate::job::options::{Options, Validation};
use crate::job::refusal::Refusal;
use crate::job::{exported, outcomes, request, view};
use crate::{Failure, find, warn};

/// A claimed number older than this is not used, because the master abandons a claim after an hour.
const CLAIM_USE_MAX_S: i64 = 600;
/// How long a submission waits for the rebuild after a rollback of the namespace.
const REBUILD_WITHIN: Duration = Duration::from_secs(30);
/// The most job numbers to try. An attempt fails if the host stalls after the claim.
const CLAIMS_MAX: u32 = 100;
/// Marks a claim that will never become a job.
const VOID_CLAIM_MODE: u32 = 0o444;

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
    pub fn complete(&self, spec: &mut Spec, options: &Options) -> Result<(), Refusal> {
        self.fill(spec, options).and_then(|()| self.check(spec)).map_err(|refusal| match refusal {
            Refusal::Rejected(rejection) => {
                Rejection { text: options.locate(&rejection), ..rejection }.into()
            }
            other => other,
        })
    }

    fn fill(&self, spec: &mut Spec, options: &Options) -> Result<(), Refusal> {
        spec.group = self.chosen_group();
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
            spec.snapshot =
                Some(JobSnapshot::of(spec.cwd.as_ref().unwrap_or(&self.here)).map_err(Refusal::because)?);
        }
        options.data.apply(self, spec).map_err(|failure| Refusal::because(failure.text))?;
        let view = options
            .needs_queue()
            .then(|| View::with(self.layout.clone(), self.settings.clone()))
            .transpose()?;
        request::apply(
            options,
            spec.editable(self.me.uid),
            &self.settings,
            view.as_ref().map(|view| &view.queue),
        )?;
        if let Some(view) = view.as_ref().filter(|_| options.conditions.is_some()) {
            outcomes::note(view, spec.editable(self.me.uid))??;
        }
        request::for_previous_version(&mut spec.request, self.layout.root()).map_err(Refusal::because)
    }

    /// Checks a job that has all its options.
    pub fn check(&self, spec: &Spec) -> Result<(), Refusal> {
        let new = self.job(spec);
        view::admit(&self.layout, &self.settings, &new, &self.me)??;
        for component in &spec.request.components {
            view::admit(
                &self.layout,
                &self.settings,
                &NewJob { request: component.clone().into(), ..new.clone() },
                &self.me,
            )??;
        }
        if new.priority > 0
            && !Actor::new(new.uid, new.owner, &self.settings, self.layout.administrator()?).is_operator
        {
            let text = "only an operator may raise a priority above 0".into();
            return Err(Rejection { text, subject: Subject::Priority }.into());
        }
        spec.fault().map_or(Ok(()), |text| Err(Refusal::because(text)))
    }

    /// The group of this process, unless it is the user's default.
    fn chosen_group(&self) -> Option<String> {
        let Person { name, uid, gid, group, .. } = &self.me;
        let own = Some(Gid::effective()).filter(|own| own.as_raw() != *gid)?;
        let may_take = *uid == 0 || users::is_in_group(name, *gid, own.as_raw());
        let chosen = Group::from_gid(own).ok().flatten().filter(|_| may_take);
        if chosen.is_none() {
            warn(&format!(
                "the job gets the group {group}: the user database does not list {name} in the group {own}"
            ));
        }
        chosen.map(|chosen| chosen.name)
    }

    /// Does what `-w` asks for. False if the job is not to be submitted.
    pub fn validate(&self, spec: &Spec, options: &Options) -> Result<bool, Refusal> {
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
    pub fn submit(&self, spec: &mut Spec, script: &[u8]) -> Result<(), Refusal> {
        spec.submitter.clone_from(&self.me.name);
        // Refusing before the claim uses up no number. Asking again after it counts concurrent submissions.
        self.check_limit(JobId(u64::MAX))?;
        view::warn_of_missing_mailer(&self.layout, &self.settings, &spec.notes);
        let within_limit = |id: JobId| {
            self.check_limit(id)
                .or_else(|refusal| void_claim(&self.layout, id).map_err(Refusal::Failed).and(Err(refusal)))
        };
        store(&self.layout, spec, script, within_limit).map_err(|refusal| match refusal {
            Refusal::Failed(failure) => Refusal::NotStored(failure),
            other => other,
        })
    }

    /// Counts the user's jobs in the queue, and the user's claims below `before` that are not there yet.
    fn check_limit(&self, before: JobId) -> Result<(), Refusal> {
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
        if jobs < most as usize { Ok(()) } else { Err(Refusal::TooManyJobs { most, jobs }) }
    }
}

/// Does what `-w` asks for. False if it asks for nothing else.
pub(crate) fn validate(view: &View, new: &NewJob, validation: Validation) -> Result<bool, Refusal> {
    let assume = if validation == Validation::Poke { Assume::Present } else { Assume::Idle };
    let (hosts, groups) = (view.hosts()?, view.groups_of([new.uid]));
    let reasons = planner::verify(view.world(&hosts, &groups), new, assume);
    let mut out = std::io::stdout().lock();
    match (validation, reasons.is_empty()) {
        (Validation::Verify | Validation::Poke, true) => {
            writeln!(out, "verification: found suitable queue(s)").map_err(Failure::from)?
        }
        (Validation::Verify | Validation::Poke, false) if new.digest.is_empty() => {
            return Err(Refusal::because(format!(
                "{}\nverification: no suitable queues",
                reasons.join("\n")
            )));
        }
        (Validation::Verify | Validation::Poke, false) => {
            writeln!(out, "{}\nverification: no suitable queues", reasons.join("\n"))
                .map_err(Failure::from)?;
            return Err(Failure::silent(1).into());
        }
        (Validation::Error, false) => {
            return Err(Refusal::because(format!("error: no suitable queues: {}", reasons.join("; "))));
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

/// Takes the snapshots of a job that has its number, and returns its submission.
fn seal(layout: &Layout, spec: &mut Spec, script: &[u8], key: &UserKey) -> files::Result<Vec<u8>> {
    if let Some(snapshot) = &mut spec.snapshot {
        snapshot.take(spec.id)?;
    }
    if let Some(frozen) = &mut spec.frozen {
        frozen.take(rustix::process::geteuid().as_raw())?;
    }
    let bytes = submission::encode(spec, script, key)?;
    if bytes.len() as u64 > SUBMISSION_MAX {
        return files::refuse(format!(
            "script, arguments and environment have more than {} MiB",
            SUBMISSION_MAX >> 20
        ));
    }
    if let Some(frozen) = &spec.frozen {
        // In this order, because the master deletes a snapshot that no kept submission names.
        Kept::store(layout, key, spec.id, frozen, &bytes)?;
        frozen.require_snapshots()?;
    }
    Ok(bytes)
}

/// `within_limit` is asked once the job has its number.
fn store(
    layout: &Layout,
    spec: &mut Spec,
    script: &[u8],
    within_limit: impl Fn(JobId) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let not_stored = |text: String| Refusal::NotStored(Failure::new(text));
    let rollbacks = rollback::count(layout.root())?;
    if rollbacks > Some(0) {
        rollback::check_rebuilt(layout.root())?;
    }
    let key = own_key(layout)?;
    for _ in 0..CLAIMS_MAX {
        let begin = boot_seconds();
        let claim = Claim::new(layout)?;
        spec.id = claim.id;
        within_limit(spec.id)?;
        let bytes = match seal(layout, spec, script, &key) {
            Ok(bytes) => bytes,
            Err(error) => {
                void_claim(layout, spec.id)?;
                return Err(error.into());
            }
        };
        if boot_seconds() - begin > CLAIM_USE_MAX_S {
            continue;
        }
        claim.fill(&Disk::default(), layout, &bytes)?;
        if rollback::count(layout.root())? != rollbacks {
            return Err(not_stored(
                "the namespace was rolled back during the submission: submit the job again".into(),
            ));
        }
        if boot_seconds() - begin > CLAIM_USE_MAX_S {
            return Err(not_stored(format!(
                "this host stalled while job {} was submitted; check with qstat whether it was accepted",
                spec.id
            )));
        }
        return Ok(());
    }
    Err(not_stored(format!("none of {CLAIMS_MAX} job numbers could be used: this host keeps stalling")))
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
