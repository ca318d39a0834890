//! Applies the administrator's changes of pools and disk classes to the map. [`crate::bricks::chain::pools`] has the
//! rules.
//!
//! 1. The caller undoes a rejected change, so each function changes the map first and checks the result
//!    (`rejected_change_changes_nothing`).
//! 2. A change moves no data by itself. The planner then adds, drops or moves replicas (`copies_change_online`).

use wire::id::{BrickId, PoolId};
use wire::map::{BrickInfo, ClusterMap, MAX_POOLS, Pool, PoolRecord, Redundancy};
use wire::meta::{MAX_MAP_BYTES, PoolRejection};

use crate::bricks::chain::hosts;
use crate::bricks::chain::pools::{self, Copies};
use crate::bricks::replicated::{desired_state, membership};
use crate::error::Error;
use crate::store::maps::encode_map;
use crate::txn::{Txn, TxnError};

/// Why a change of pools or classes failed.
#[derive(Debug)]
pub enum Failure {
    /// A rule of pools or classes forbids it.
    Rejected(PoolRejection),
    /// It failed as any command can.
    Txn(TxnError),
}

impl From<PoolRejection> for Failure {
    fn from(rejection: PoolRejection) -> Self {
        Failure::Rejected(rejection)
    }
}

impl From<TxnError> for Failure {
    fn from(error: TxnError) -> Self {
        Failure::Txn(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Txn(error.into())
    }
}

/// The pool with this name.
///
/// # Errors
/// No pool has it.
pub fn named<'a>(map: &'a ClusterMap, name: &str) -> Result<Pool<'a>, PoolRejection> {
    map.pool_named(name).ok_or_else(|| PoolRejection::UnknownPool(pools::shortened(name)))
}

/// Checks that a pool fits on the live bricks that are not draining.
fn check_fit(txn: &Txn<'_>, name: &str) -> Result<(), Failure> {
    let desired = desired_state::load(txn)?;
    let usable = |brick: &BrickInfo| brick.alive && !desired.draining.contains(&brick.id);
    Ok(pools::check_fit(&txn.map, &named(&txn.map, name)?, Copies::Apart, usable)?)
}

/// Checks that no data survives fewer hosts once it has left the bricks that its pool has accepted `before`.
fn check_hosts(txn: &Txn<'_>, before: &ClusterMap) -> Result<(), Failure> {
    let desired = desired_state::load(txn)?;
    for pool in txn.map.all_pools() {
        let departs = |brick| before.accepts(pool.id, brick) && !txn.map.accepts(pool.id, brick);
        hosts::check_kept(&txn.map, &desired, &pool, departs)?;
    }
    Ok(())
}

/// Creates a pool with its chains.
pub fn create(
    txn: &mut Txn<'_>,
    name: &str,
    disks: Option<&str>,
    mut redundancy: Redundancy,
) -> Result<(), Failure> {
    pools::check_name(name)?;
    disks.map_or(Ok(()), pools::check_name)?;
    pools::check_redundancy(redundancy)?;
    if txn.map.pool_named(name).is_some() {
        return Err(PoolRejection::PoolExists(name.to_owned()).into());
    }
    if txn.map.all_pools().count() >= MAX_POOLS || txn.map.pools.last >= PoolId::LAST {
        return Err(PoolRejection::TooManyPools.into());
    }
    if let Redundancy::Coded { code, per_host } = &mut redundancy
        && pools::is_one_host(&txn.map)
    {
        *per_host = code.data + code.parity;
    }
    let all = &mut txn.change_map().pools;
    let id = PoolId(all.last.0 + 1);
    all.last = id;
    all.records.insert(id, PoolRecord::new(id, name.to_owned(), disks.map(str::to_owned), redundancy));
    check_fit(txn, name)?;
    membership::grow(txn)?;
    let bytes = encode_map(&txn.map)?.len() as u64;
    if bytes > MAX_MAP_BYTES { Err(PoolRejection::MapTooLarge(bytes).into()) } else { Ok(()) }
}

/// Changes a pool. `None` leaves a setting unchanged.
pub fn set(
    txn: &mut Txn<'_>,
    name: &str,
    (copies, per_host): (Option<u8>, Option<u8>),
    disks: Option<&Option<String>>,
) -> Result<(), Failure> {
    let before = txn.map.clone();
    let pool = named(&before, name)?;
    let redundancy = match (pool.redundancy, copies, per_host) {
        (Redundancy::Copies(_), _, Some(_)) => return Err(PoolRejection::NotCoded(name.to_owned()).into()),
        (Redundancy::Coded { .. }, Some(_), _) => return Err(PoolRejection::Coded(name.to_owned()).into()),
        (Redundancy::Copies(_), Some(copies), None) => Some(Redundancy::Copies(copies)),
        (Redundancy::Coded { code, .. }, None, Some(per_host)) => Some(Redundancy::Coded { code, per_host }),
        (_, None, None) => None,
    };
    redundancy.map_or(Ok(()), pools::check_redundancy)?;
    disks.and_then(Option::as_deref).map_or(Ok(()), pools::check_name)?;
    if pool.id == PoolId::DEFAULT && copies.is_some() {
        desired_state::await_second_disk(txn, false)?;
    }
    let redundancy = redundancy.unwrap_or(pool.redundancy);
    let disks = disks.map_or(pool.disks, Option::as_deref);
    if (redundancy, disks) == (pool.redundancy, pool.disks) {
        return Ok(());
    }
    let map = txn.change_map();
    match map.pools.records.get_mut(&pool.id) {
        Some(record) => (record.redundancy, record.disks) = (redundancy, disks.map(str::to_owned)),
        None => (map.replicas, map.pools.default_disks) = (redundancy.replicas(), disks.map(str::to_owned)),
    }
    // Fewer copies may be the way out for a pool that has lost bricks.
    if disks != pool.disks || redundancy.width() >= pool.redundancy.width() {
        check_fit(txn, name)?;
    }
    check_hosts(txn, &before)?;
    Ok(membership::grow(txn)?)
}

/// Sets or clears the disk class of bricks.
pub fn set_disk_class(txn: &mut Txn<'_>, bricks: &[BrickId], class: Option<&str>) -> Result<(), Failure> {
    class.map_or(Ok(()), pools::check_name)?;
    let (before, desired) = (txn.map.clone(), desired_state::load(txn)?);
    for brick in bricks {
        if !before.bricks.contains_key(brick) {
            return Err(PoolRejection::UnknownBrick(*brick).into());
        }
        if before.disk_class(*brick) != class {
            let classes = &mut txn.change_map().pools.disk_classes;
            match class {
                Some(class) => classes.insert(*brick, class.to_owned()),
                None => classes.remove(brick),
            };
        }
    }
    for pool in txn.map.all_pools() {
        if bricks.iter().any(|brick| before.accepts(pool.id, *brick) && !txn.map.accepts(pool.id, *brick)) {
            pools::check_fit(&txn.map, &pool, Copies::Anywhere, |brick| {
                !desired.draining.contains(&brick.id)
            })?;
        }
    }
    check_hosts(txn, &before)?;
    Ok(membership::grow(txn)?)
}

/// Gives up the data that only a dead brick has, in these pools. An empty list stands for all pools.
pub fn lose_data(txn: &mut Txn<'_>, brick: BrickId, only: &[PoolId]) -> Result<(), Failure> {
    match txn.map.bricks.get(&brick) {
        None => Err(PoolRejection::UnknownBrick(brick).into()),
        Some(info) if info.alive => Err(PoolRejection::Alive(brick).into()),
        Some(_) => Ok(super::losses::give_up(txn, brick, only)?),
    }
}
