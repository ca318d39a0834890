//! Decides from the holds of both volumes where a run starts, and whether it may change the target. It does no I/O.

use super::holds::{Held, Role};
use crate::volume::Snapshot;

/// The suffix by which the target's [`Role::Receiving`] snapshot is named after the snapshot that is sent.
pub(super) const START_SUFFIX: &str = "-start";

/// Why a run may not change the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Objection {
    /// The source is the mirror's target. Force does not override this.
    SourceIsTarget,
    /// The target was promoted, or is the mirror's source.
    TargetIsInUse,
    /// The target has a copy of a snapshot that the source lacks.
    OtherSource,
    /// The source has sent a snapshot that the target lacks.
    OtherTarget,
}

#[derive(Debug)]
pub(super) struct Start {
    /// The newest snapshot that both volumes have: the source's, and the target's.
    pub common: Option<(Snapshot, Snapshot)>,
    /// The target's snapshot from before an unfinished run.
    pub unfinished: Option<Snapshot>,
    /// The snapshot that this unfinished run was sending, if the source still has it.
    pub sending: Option<Snapshot>,
    /// The limit of the lag that the previous run has set.
    pub max_lag_s: Option<u64>,
    pub objection: Option<Objection>,
}

impl Start {
    /// Both lists begin with the oldest snapshot.
    pub fn of(source: &[Held], target: &[Held]) -> Start {
        let in_source = |name: &str| source.iter().find(|held| held.snapshot.name == name);
        let copies = || target.iter().rev().filter(|held| held.role != Role::Receiving);
        let common = copies().find_map(|copy| Some((in_source(&copy.snapshot.name)?, copy)));
        let unfinished = unfinished(target);
        let sending = unfinished.and_then(|start| in_source(start.name.strip_suffix(START_SUFFIX)?));
        let objection = match common {
            _ if source.last().is_some_and(|held| matches!(held.role, Role::Target | Role::Receiving)) => {
                Some(Objection::SourceIsTarget)
            }
            Some((original, copy)) => match (original.role, copy.role) {
                (_, Role::Target) | (Role::Promoted, Role::Source | Role::Sending) => None,
                _ => Some(Objection::TargetIsInUse),
            },
            None if copies().next().is_some() => Some(Objection::OtherSource),
            None => source.iter().any(|held| held.role != Role::Sending).then_some(Objection::OtherTarget),
        };
        Start {
            common: common.map(|(original, copy)| (original.snapshot.clone(), copy.snapshot.clone())),
            unfinished: unfinished.cloned(),
            sending: sending.map(|held| held.snapshot.clone()),
            max_lag_s: source.iter().chain(target).rev().find_map(|held| held.max_lag_s),
            objection,
        }
    }
}

/// The snapshot that marks an unfinished run. A newer copy shows that its run has finished.
pub(super) fn unfinished(target: &[Held]) -> Option<&Snapshot> {
    target.last().filter(|held| held.role == Role::Receiving).map(|held| &held.snapshot)
}

#[cfg(test)]
mod tests {
    use super::Objection::{OtherSource, OtherTarget, SourceIsTarget, TargetIsInUse};
    use super::Role::{Promoted, Receiving, Sending, Source, Target};
    use super::*;

    fn start(source: &[(&str, Role)], target: &[(&str, Role)]) -> Start {
        let held = |(id, (name, role)): (u64, &(&str, Role))| Held {
            snapshot: Snapshot { id, name: (*name).to_owned(), holds: Default::default() },
            role: *role,
            max_lag_s: None,
        };
        Start::of(&Vec::from_iter((0..).zip(source).map(held)), &Vec::from_iter((0..).zip(target).map(held)))
    }

    #[test]
    fn only_a_target_is_changed_without_force() {
        let objection = |source, target| start(source, target).objection;
        assert_eq!(objection(&[], &[]), None);
        assert_eq!(objection(&[("a", Sending)], &[("a-start", Receiving)]), None);
        assert_eq!(objection(&[("a", Source)], &[("a", Target)]), None);
        assert_eq!(objection(&[("a", Promoted)], &[("a", Source)]), None);
        assert_eq!(objection(&[("b", Promoted)], &[("a", Source), ("b", Sending)]), None);
        assert_eq!(objection(&[("a", Source)], &[("a", Promoted)]), Some(TargetIsInUse));
        assert_eq!(
            objection(&[("a", Source)], &[("a", Promoted), ("b-start", Receiving)]),
            Some(TargetIsInUse)
        );
        assert_eq!(objection(&[("a", Target)], &[("a", Source)]), Some(SourceIsTarget));
        assert_eq!(
            objection(&[("a", Promoted), ("b-start", Receiving)], &[("a", Source)]),
            Some(SourceIsTarget)
        );
        assert_eq!(objection(&[], &[("a", Target), ("b-start", Receiving)]), Some(OtherSource));
        assert_eq!(objection(&[("a", Source)], &[]), Some(OtherTarget));
    }

    #[test]
    fn a_run_is_resumed_until_the_target_has_its_copy() {
        let source = [("a", Source), ("b", Sending)];
        let names =
            |start: Start| (start.common.map(|(common, _)| common.name), start.sending.map(|sent| sent.name));
        let unfinished = start(&source, &[("a", Target), ("b-start", Receiving)]);
        assert_eq!(names(unfinished), (Some("a".to_owned()), Some("b".to_owned())));
        let finished = start(&source, &[("a", Target), ("b-start", Receiving), ("b", Target)]);
        assert_eq!(names(finished), (Some("b".to_owned()), None));
    }
}
