//! The view of the cluster with the warnings and the checks that only the commands make.

use std::collections::BTreeSet;

use files::clock::now_ms;
use files::layout::Layout;
use files::users::{self, Person};
use plan::NewJob;
use plan::admission::{self, Rejection, Subject};
use plan::config::resources::IMAGE;
use plan::config::settings::{InForce, Member, Settings};
use plan::request::Notes;
use queue::message::Active;
use queue::view::{View, host_names};
use vm::image::Image;

use crate::{Failure, warn};

/// The settings in force, with a warning if the files have a mistake. A file that only this user may not read has none.
pub(crate) fn settings(layout: &Layout) -> Result<Settings, Failure> {
    let in_force = InForce::for_command(layout)?;
    if let Some(mistake) = in_force.mistake.filter(|mistake| !mistake.is_denied()) {
        warn(&format!("the previous settings stay in force: {mistake}"));
    }
    Ok(in_force.settings)
}

/// Warns if a job asks for mail, and the master's host has no mailer.
pub(crate) fn warn_of_missing_mailer(layout: &Layout, settings: &Settings, notes: &Notes) {
    if notes.mail_at.is_empty() {
        return;
    }
    match queue::masters::active(layout) {
        // The master may not have read a change of the settings yet.
        Ok(Some(Active { host, missing_mailer: Some(program), .. }))
            if settings.policy.mail.mailer() == Some(&program) =>
        {
            warn(&format!(
                "no mail will come until the administrator installs a mailer: the master's host {host} has no {program}"
            ));
        }
        Ok(_) => {}
        Err(error) => warn(&format!("can't tell whether mail can be sent: {error}")),
    }
}

/// Whether the cluster takes a job of `owner`.
pub(crate) fn admit(
    layout: &Layout,
    settings: &Settings,
    new: &NewJob,
    owner: &Person,
) -> Result<Result<(), Rejection>, Failure> {
    if let Some(Err(error)) = new.request.image().map(|name| Image::find(layout.root(), name)) {
        return Ok(Err(Rejection {
            text: format!("job rejected: {error}"),
            subject: Subject::Other(IMAGE.into()),
        }));
    }
    let groups = if settings.needs_groups() { users::groups_of(owner)? } else { Vec::new() };
    let hosts =
        if admission::names_hosts(&new.request) { host_names(layout, settings)? } else { BTreeSet::new() };
    let member = Member { name: &owner.name, groups: Some(&groups) };
    let admitted = admission::admit(settings, new, member, &Vec::from_iter(hosts))
        .and_then(|()| admission::check_reservation_time(settings, &new.request, now_ms()));
    if admitted.is_err() || settings.qos_of(new).max_submit_per_user.is_none() {
        return Ok(admitted);
    }
    let queue = View::with(layout.clone(), settings.clone())?.queue;
    Ok(admission::check_submit_limit(settings, &queue, new))
}

/// The view under the settings in force.
pub(crate) fn load(layout: Layout) -> Result<View, Failure> {
    let settings = settings(&layout)?;
    Ok(View::with(layout, settings)?)
}
