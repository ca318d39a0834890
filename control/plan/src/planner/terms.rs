//! The QOS and the reservation under which a job would run, or why it may not start at all.

use super::World;
use crate::NewJob;
use crate::config::qos::Qos;
use crate::config::reservations::Booking;
use crate::limits::{about_limit, qos_limit};

/// What keeps a job from starting on any host.
#[derive(Debug, Clone)]
pub(super) struct Barrier {
    /// Slurm's word for it.
    pub reason: &'static str,
    pub text: String,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Terms<'a> {
    pub qos: &'a Qos,
    /// The place of its reservation in the settings.
    pub booking: Option<usize>,
    /// The time that its QOS and its reservation leave it.
    pub longest_s: Option<u64>,
}

impl<'a> Terms<'a> {
    /// Those of a VM, to which no limit of a QOS applies.
    pub fn plain() -> Terms<'a> {
        Terms { qos: &crate::config::qos::PLAIN, booking: None, longest_s: None }
    }

    /// With `may_wait`, a reservation need not have begun.
    pub fn of(world: World<'a>, new: &'a NewJob, may_wait: bool) -> Result<Terms<'a>, Barrier> {
        let settings = world.settings;
        let member = world.member(new);
        let project = new.request.project.as_deref();
        let bar = |reason: &'static str, text: String| Err(Barrier { reason, text });
        let name = settings.qos_name(new);
        let qos = settings.qos_of(new);
        if qos.name != name {
            return bar("InvalidQOS", format!("its QOS \"{name}\" does not exist"));
        }
        if !settings.may_use_qos(qos, member, project) {
            return bar("QOSNotAllowed", format!("the user may not use the QOS \"{name}\""));
        }
        if let Some(reason) = qos_limit(settings, new) {
            return bar(reason, about_limit(qos, reason));
        }
        let wall_s = qos.max_wall.map(|wall| wall.as_secs());
        let Some(name) = settings.reservation_name(&new.request) else {
            return Ok(Terms { qos, booking: None, longest_s: wall_s });
        };
        let Some(place) = settings.reservations.iter().position(|booking| booking.name == name) else {
            return bar("ReservationDeleted", format!("its reservation \"{name}\" does not exist"));
        };
        let booking @ Booking { start, end, .. } = &settings.reservations[place];
        let left_s = u64::try_from(end.ms - start.ms.max(world.now_ms)).unwrap_or(0) / 1000;
        if left_s == 0 {
            return bar(
                "ReservationDeleted",
                format!("its reservation \"{name}\" has ended at {}", end.text),
            );
        }
        if !booking.admits(member, project) {
            return bar("Reservation", format!("the user may not use the reservation \"{name}\""));
        }
        if start.ms > world.now_ms && !may_wait {
            return bar("Reservation", format!("its reservation \"{name}\" begins at {}", start.text));
        }
        Ok(Terms { qos, booking: Some(place), longest_s: Some(left_s.min(wall_s.unwrap_or(u64::MAX))) })
    }

    /// A time limit within these terms.
    pub fn shorten(&self, duration_s: Option<u64>) -> Option<u64> {
        duration_s.into_iter().chain(self.longest_s).min()
    }
}
