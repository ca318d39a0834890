//! The device on which each brick has run last. It outlasts the disk, so that a person can find a dead one.

use std::collections::BTreeMap;

use wire::id::BrickId;
use wire::meta::Device;
use wire::status::Status;
use wire::version::Since;

use crate::error::Error;
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

type Devices = BTreeMap<BrickId, Device>;

/// The devices of all bricks that have reported one.
///
/// # Errors
/// The state cannot be read.
pub fn read(state: &dyn Read) -> Result<Devices, Error> {
    Ok(load::<Since<6, Devices>>(state, keys::DEVICES)?.unwrap_or_default().0)
}

/// Records a brick's device, and forgets those of removed bricks.
pub fn record(txn: &mut Txn<'_>, brick: BrickId, device: &Device) -> TxnResult<()> {
    if device
        .serial
        .iter()
        .chain(&device.dir)
        .chain([&device.path])
        .any(|text| text.len() > Device::MAX_BYTES)
    {
        return Err(Status::Malformed.into());
    }
    let mut devices = read(txn)?;
    devices.insert(brick, device.clone());
    devices.retain(|known, _| txn.map.bricks.contains_key(known));
    txn.put(keys::DEVICES.to_vec(), &Since::<6, _>(devices))
}
