//! The view of the cluster with the warnings and the checks that only the commands make.

use std::collections::BTreeSet;

use files::layout::Layout;
use files::users::{self, Person};
use plan::NewJob;
use plan::admission::{self, Rejection, Subject};
use plan::config::resources::IMAGE;
use plan::config::settings::{InForce, Member, Settings};
use queue::view::{View, host_names};
use vm::image::Image;

use crate::{Failure, warn};

/// The settings in force, with a warning if the files have a mistake. A file that only this user may not read has none.
pub(crate) fn settings(layout: &Layout) -> Result<Settings, Failure> {
    let in_force = InForce::load(layout)?;
    if let Some(mistake) = in_force.mistake.filter(|mistake| !mistake.is_denied()) {
        warn(&format!("the previous settings stay in force: {mistake}"));
    }
    Ok(in_force.settings)
}

/// Whether the commands print Grid Engine's forms where release 0.2.0 had others.
pub(crate) fn has_grid_engine_output(settings: &Settings) -> bool {
    settings.compatibility.grid_engine_output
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
    let groups = if settings.access_lists.is_empty() { Vec::new() } else { users::groups_of(owner)? };
    let hosts =
        if admission::names_hosts(&new.request) { host_names(layout, settings)? } else { BTreeSet::new() };
    Ok(admission::admit(
        settings,
        new,
        Member { name: &owner.name, groups: Some(&groups) },
        &Vec::from_iter(hosts),
    ))
}

/// The view under the settings in force.
pub(crate) fn load(layout: Layout) -> Result<View, Failure> {
    let settings = settings(&layout)?;
    Ok(View::with(layout, settings)?)
}
