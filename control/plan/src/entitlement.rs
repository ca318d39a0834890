//! The QOS and the reservation of a job, and who may use them.

use crate::admission::is_listed;
use crate::config::qos::{NORMAL, Qos};
use crate::config::reservations::Booking;
use crate::config::resources::{QOS, RESERVATION};
use crate::config::settings::{Member, Settings};
use crate::record::NewJob;
use crate::request::Request;

impl Settings {
    /// The value of `-l qos` or `-l reservation`, unless the site has a resource of that name.
    fn asked_by_name<'a>(&self, request: &'a Request, name: &str) -> Option<&'a str> {
        request.text(name).filter(|_| !self.resources.contains_key(name))
    }

    /// The project whose rules of QOS hold for a job. A job that names none must not escape those of its user's default.
    pub(crate) fn ruling_project<'a>(&'a self, user: &str, project: Option<&'a str>) -> Option<&'a str> {
        project.or_else(|| self.users.get(user)?.default_project.as_deref())
    }

    /// The QOS that a user may use in a project. Empty means all.
    pub fn qos_list(&self, user: &str, project: Option<&str>) -> &[String] {
        let of_user = self.users.get(user).map(|user| &user.qos).filter(|list| !list.is_empty());
        let project = self.ruling_project(user, project);
        let of_project = project.and_then(|name| self.projects.get(name)).map(|project| &project.qos);
        of_user.or(of_project).map_or(&[], Vec::as_slice)
    }

    /// The QOS of a job that names none: the default of its user, of its project or of the cluster. If
    /// [`Settings::qos_list`] has none of these, it is the first of that list.
    pub fn default_qos(&self, user: &str, project: Option<&str>) -> &str {
        let list = self.qos_list(user, project);
        let project = self.ruling_project(user, project);
        let defaults = [
            self.users.get(user).and_then(|user| user.default_qos.as_deref()),
            project.and_then(|name| self.projects.get(name)?.default_qos.as_deref()),
            self.policy.default_qos.as_deref(),
            Some(NORMAL),
        ];
        let is_allowed = |name: &&str| list.is_empty() || list.iter().any(|entry| entry == name);
        defaults.into_iter().flatten().find(is_allowed).or(list.first().map(String::as_str)).unwrap_or(NORMAL)
    }

    /// The name of a job's QOS, which may not exist.
    pub fn qos_name<'a>(&'a self, new: &'a NewJob) -> &'a str {
        let request = &*new.request;
        let asked = request.qos.as_deref().or_else(|| self.asked_by_name(request, QOS));
        asked.unwrap_or_else(|| self.default_qos(&new.owner, request.project.as_deref()))
    }

    /// The QOS of a job; `normal` if it does not exist. Such a job waits.
    pub fn qos_of(&self, new: &NewJob) -> &Qos {
        self.qos.get(self.qos_name(new)).unwrap_or_else(|| self.normal_qos())
    }

    /// Whether a user may use a QOS in a project.
    pub fn may_use_qos(&self, qos: &Qos, member: Member<'_>, project: Option<&str>) -> bool {
        let list = self.qos_list(member.name, project);
        (list.is_empty() || list.contains(&qos.name))
            && self.admits(&qos.user_lists, &[], member)
            && (qos.projects.is_empty() || project.is_some_and(|name| is_listed(&qos.projects, name)))
    }

    /// The name of the reservation that a job asks for, which may not exist.
    pub fn reservation_name<'a>(&self, request: &'a Request) -> Option<&'a str> {
        request.reservation.as_deref().or_else(|| self.asked_by_name(request, RESERVATION))
    }

    /// Whether any right depends on the Unix groups of a user.
    pub fn needs_groups(&self) -> bool {
        let mut entries = self.reservations.iter().flat_map(|booking| &booking.users);
        !self.access_lists.is_empty() || entries.any(|entry| entry.starts_with('@'))
    }

    /// The reservation of this name.
    pub fn booking(&self, name: &str) -> Option<&Booking> {
        self.reservations.iter().find(|booking| booking.name == name)
    }
}

impl Booking {
    /// Whether it has a host.
    pub fn has_host(&self, settings: &Settings, host: &str) -> bool {
        self.hosts.iter().any(|entry| settings.means_host(entry, host))
    }

    /// Whether a user may use it in a project. A reservation without users and projects admits nobody.
    pub fn admits(&self, member: Member<'_>, project: Option<&str>) -> bool {
        let has_user = self.users.iter().any(|entry| member.is_meant_by(entry));
        let has_project = project.is_some_and(|name| is_listed(&self.projects, name));
        match (self.users.is_empty(), self.projects.is_empty()) {
            (true, _) => has_project,
            (false, true) => has_user,
            (false, false) => has_user && has_project,
        }
    }
}
