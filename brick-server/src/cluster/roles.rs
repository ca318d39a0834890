//! Which requests each role of certificate may send.

use wire::brick::BrickRequest;
use wire::net::Role;

/// Whether `role` may send `request`.
pub fn permitted(role: Role, request: &BrickRequest) -> bool {
    use BrickRequest as R;
    let anybody = matches!(role, Role::Client | Role::Admin | Role::Brick | Role::Namespace);
    match request {
        R::Read { .. }
        | R::ReadLayers(_)
        | R::Commit
        | R::Extents { .. }
        | R::List { .. }
        | R::ListFile { .. }
        | R::StaleRead { .. }
        | R::Ping => anybody,
        // A brick sends this as a relay, after it has checked the client's role.
        R::Write { .. } | R::Cancel(_) => matches!(role, Role::Client | Role::Admin | Role::Brick),
        // The relayed request is checked after it is decoded. A brick server's worker is a client too.
        R::Relay { .. } => matches!(role, Role::Client | Role::Admin | Role::Brick),
        R::Forward { .. }
        | R::Pipeline { .. }
        | R::Patch { .. }
        | R::Drop { .. }
        | R::ReserveVersion { .. }
        | R::HasTombstone { .. }
        | R::ReadCopy { .. }
        | R::ReadDamaged { .. }
        | R::Pieces { .. }
        | R::Digests { .. }
        | R::CompareSpans { .. }
        | R::Handoff { .. }
        | R::QueryVersions { .. } => role == Role::Brick,
        // The head's copy wins, also if the administrator asks.
        R::Reconcile { .. } => matches!(role, Role::Brick | Role::Admin),
        R::Truncate { .. } | R::Files { .. } | R::StartWorker(_) => {
            matches!(role, Role::Namespace | Role::Admin)
        }
        R::StoreSegment(_) | R::ReadSegment(_) | R::RecheckGrants(_) => role == Role::Namespace,
        R::ListBadBlocks(_) => role == Role::Admin,
        R::Scrub { .. } | R::Verify { .. } => matches!(role, Role::Admin | Role::Brick | Role::Namespace),
    }
}

/// Whether a read-only client may send `request`.
pub fn only_reads(request: &BrickRequest) -> bool {
    match request {
        BrickRequest::Relay { request, .. } => wire::codec::decode(request).is_ok_and(|inner| reads(&inner)),
        request => reads(request),
    }
}

fn reads(request: &BrickRequest) -> bool {
    use BrickRequest as R;
    matches!(
        request,
        R::Read { .. }
            | R::ReadLayers(_)
            | R::Commit
            | R::Extents { .. }
            | R::List { .. }
            | R::ListFile { .. }
            | R::StaleRead { .. }
            | R::Ping
    )
}

#[cfg(test)]
mod tests {
    use wire::version::Added;

    use super::*;

    #[test]
    fn worker_may_use_a_relay() {
        let relay = BrickRequest::Relay { to: wire::id::BrickId(1), request: bytes::Bytes::new() };
        assert!(permitted(Role::Brick, &relay) && !permitted(Role::Namespace, &relay));
    }

    #[test]
    fn no_client_starts_a_worker() {
        let allowed = [Role::Client, Role::Brick, Role::Admin, Role::Namespace]
            .map(|role| permitted(role, &BrickRequest::StartWorker(Added(()))));
        assert_eq!(allowed, [false, false, true, true]);
    }
}
