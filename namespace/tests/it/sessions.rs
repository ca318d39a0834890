//! Sessions in the state machine.

use namespace::command::Op;
use wire::meta::Sharing;
use wire::status::Status;

use crate::harness::World;

/// A sole mount lets its kernel cache everything, so it excludes every other session, whichever opens first. A
/// restart of the same client replaces its earlier session.
#[test]
fn sole_session_excludes_all_others() {
    let mut world = World::new();
    let shared = world.session;
    assert_eq!(world.try_session(2, Sharing::Sole), Err(Status::NotAlone));
    assert!(world.try_session(3, Sharing::Shared).is_ok());
    world.op(Op::EndSession { session: shared, clean: true }).unwrap();
    assert_eq!(world.try_session(2, Sharing::Sole), Err(Status::NotAlone), "one shared session remains");
    let third = world.try_session(3, Sharing::Sole).unwrap();
    let again = world.try_session(3, Sharing::Sole).unwrap();
    assert_ne!(again, third);
    assert_eq!(world.try_session(4, Sharing::Shared), Err(Status::NotAlone));
    world.op(Op::EndSession { session: again, clean: false }).unwrap();
    assert!(world.try_session(4, Sharing::Shared).is_ok());
}
