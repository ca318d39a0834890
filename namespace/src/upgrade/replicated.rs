//! Raises the cluster version in the map.

use wire::version::PROTOCOL_VERSION;

use crate::error::Error;
use crate::txn::{Txn, TxnResult};

/// Raises the cluster version. A version that the cluster has reached changes nothing.
///
/// # Errors
/// This program does not speak the version. The server then stops, because it could not apply the later commands.
pub fn raise_version(txn: &mut Txn<'_>, version: u16) -> TxnResult<()> {
    if version > PROTOCOL_VERSION {
        let detail = wire::codec::CodecError::Newer(version);
        return Err(Error::Log(format!("a command raises the cluster version: {detail}")).into());
    }
    if version > txn.map.version() {
        txn.change_map().raise_version(version);
    }
    Ok(())
}
