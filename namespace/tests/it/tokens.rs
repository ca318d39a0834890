//! Join tokens: which nodes they admit, and for how long.

use namespace::command::{NewToken, Op, Outcome};
use namespace::config::TOKEN_RETENTION_S;
use namespace::store::{Read, keys};
use proptest::prelude::*;
use wire::id::NodeId;
use wire::join::{JoinRejection, TokenHash};
use wire::meta::Timestamp;
use wire::net::Role;
use wire::status::Status;

use crate::harness::World;

const HASH: TokenHash = TokenHash([7; 32]);

fn at(secs: i64) -> Timestamp {
    Timestamp { secs, nanos: 0 }
}

fn make(world: &mut World, hash: TokenHash, role: Role, now: i64, ttl_s: u32, uses: u32) {
    let token = NewToken { hash, role, ttl_s, uses, purpose: Default::default() };
    assert_eq!(world.op(Op::CreateToken { token, now: at(now) }), Ok(Outcome::Done));
}

fn redeem(world: &mut World, hash: TokenHash, role: Role, node: u8, now: i64) -> Option<JoinRejection> {
    match world.op(Op::RedeemToken { hash, role, node: NodeId([node; 16]), now: at(now) }) {
        Ok(Outcome::Joined(rejection)) => rejection,
        other => panic!("{other:?}"),
    }
}

/// A token admits only its number of nodes, and only in its role. An unknown token admits none.
#[test]
fn token_is_limited_to_its_role_and_uses() {
    let mut world = World::new();
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 1, 10), Some(JoinRejection::Unknown));
    make(&mut world, HASH, Role::Brick, 10, 100, 2);
    let other = Some(JoinRejection::OtherRole { theirs: Role::Brick });
    assert_eq!(redeem(&mut world, HASH, Role::Client, 1, 11), other);
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 1, 12), None);
    world.reopen();
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 2, 13), None);
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 3, 14), Some(JoinRejection::UsedUp));
    for token in [
        NewToken {
            hash: TokenHash([8; 32]),
            role: Role::Admin,
            ttl_s: 1,
            uses: 1,
            purpose: Default::default(),
        },
        NewToken {
            hash: TokenHash([8; 32]),
            role: Role::Client,
            ttl_s: 1,
            uses: 0,
            purpose: Default::default(),
        },
    ] {
        assert_eq!(world.op(Op::CreateToken { token, now: at(20) }), Err(Status::Malformed));
    }
}

/// A node whose reply was lost retries, and is admitted again without using the token twice.
#[test]
fn retry_does_not_use_a_token_twice() {
    let mut world = World::new();
    make(&mut world, HASH, Role::Brick, 10, 100, 1);
    for now in [11, 12] {
        assert_eq!(redeem(&mut world, HASH, Role::Brick, 1, now), None);
    }
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 2, 13), Some(JoinRejection::UsedUp));
    // The retry is still subject to the expiry.
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 1, 110), Some(JoinRejection::Expired));
}

/// Setting the clock back does not revive a token, even after a restart. Long after its expiry, the token is
/// forgotten.
#[test]
fn expired_token_stays_expired() {
    let mut world = World::new();
    make(&mut world, HASH, Role::Brick, 1000, 100, 5);
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 1, 1099), None);
    assert_eq!(world.op(Op::ForgetTokens { now: at(1100) }), Ok(Outcome::Done));
    for now in [1099, 1000, 0, 1100, 1200] {
        assert_eq!(redeem(&mut world, HASH, Role::Brick, 2, now), Some(JoinRejection::Expired), "at {now}");
        world.reopen();
    }
    // A token that is created after the clock was set back gets its full lifetime.
    let young = TokenHash([9; 32]);
    make(&mut world, young, Role::Brick, 500, 100, 1);
    assert_eq!(redeem(&mut world, young, Role::Brick, 2, 1299), None);
    assert_eq!(world.op(Op::ForgetTokens { now: at(1100 + TOKEN_RETENTION_S) }), Ok(Outcome::Done));
    assert_eq!(redeem(&mut world, HASH, Role::Brick, 2, 0), Some(JoinRejection::Unknown));
    assert!(world.machine.store().get(&keys::token(HASH)).unwrap().is_none());
}

proptest! {
    /// However the clock moves, a token admits no more nodes than it has uses, and none once any time past its expiry
    /// has been seen.
    #[test]
    fn token_never_admits_too_many_nodes(
        uses in 1u32..4, ttl in 1u32..50, steps in prop::collection::vec((0u8..6, 0i64..100), 0..30),
    ) {
        let mut world = World::new();
        make(&mut world, HASH, Role::Client, 20, ttl, uses);
        let mut latest = 20;
        let mut admitted = std::collections::BTreeSet::new();
        for (node, now) in steps {
            latest = latest.max(now);
            let rejection = redeem(&mut world, HASH, Role::Client, node, now);
            if rejection.is_none() {
                prop_assert!(latest < 20 + i64::from(ttl));
                admitted.insert(node);
            } else if latest < 20 + i64::from(ttl) {
                prop_assert_eq!(rejection, Some(JoinRejection::UsedUp));
                prop_assert!(!admitted.contains(&node));
            }
            prop_assert!(admitted.len() <= uses as usize);
        }
    }
}
