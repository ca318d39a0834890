//! Extended attributes.

use wire::id::{Ino, SessionId};
use wire::meta::{
    FLAGS_XATTR, FsReply, MAX_XATTR_LIST_BYTES, MAX_XATTR_VALUE_BYTES, VIRTUAL_XATTR_PREFIX, What, XattrMode,
};
use wire::status::FsError;

use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::files::touch_ctime;
use crate::tree::replicated::{acl, flags, journal};
use crate::txn::{Txn, TxnResult};

/// The longest name, as on Linux.
const MAX_XATTR_NAME_BYTES: usize = 255;
/// The allowed prefixes of names. The client's kernel checks which users may use each.
const PREFIXES: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system."];

/// Checks the name of an attribute.
pub fn check_name(name: &[u8]) -> Result<(), FsError> {
    if name.is_empty() || name.len() > MAX_XATTR_NAME_BYTES || name.contains(&0) {
        return Err(FsError::Invalid);
    }
    match PREFIXES.iter().find(|p| name.starts_with(p)) {
        None => Err(FsError::NotSupported),
        Some(prefix) if prefix.len() == name.len() => Err(FsError::Invalid),
        Some(_) => Ok(()),
    }
}

/// Sets an attribute.
pub fn set(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    name: &[u8],
    value: &[u8],
    mode: XattrMode,
) -> TxnResult<FsReply> {
    check_name(name)?;
    if name.starts_with(VIRTUAL_XATTR_PREFIX) {
        return Err(FsError::NotPermitted.into());
    }
    if acl::is_acl(name) {
        return acl::set(txn, ino, name, value);
    }
    let mut inode = txn.inode(ino)?;
    if name == FLAGS_XATTR {
        flags::before_set(txn, session, ino, &inode, value)?;
    }
    match (txn.get(&keys::xattr(ino, name))?.is_some(), mode) {
        (true, XattrMode::Create) => return Err(FsError::Exists.into()),
        (false, XattrMode::Replace) => return Err(FsError::NoAttribute.into()),
        _ => {}
    }
    put(txn, ino, &mut inode, name, value)?;
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(ino, &inode)?;
    journal::record_inode(txn, ino, inode.kind, What::SetXattr)?;
    Ok(FsReply::Done)
}

/// Removes an attribute.
pub fn remove(txn: &mut Txn<'_>, ino: Ino, name: &[u8]) -> TxnResult<FsReply> {
    check_name(name)?;
    if acl::is_acl(name) {
        return acl::set(txn, ino, name, &[]);
    }
    let mut inode = txn.inode(ino)?;
    if !delete(txn, ino, &mut inode, name)? {
        return Err(FsError::NoAttribute.into());
    }
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(ino, &inode)?;
    journal::record_inode(txn, ino, inode.kind, What::SetXattr)?;
    Ok(FsReply::Done)
}

/// Writes an attribute. The caller writes the inode.
pub fn put(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, name: &[u8], value: &[u8]) -> TxnResult<()> {
    if value.len() > MAX_XATTR_VALUE_BYTES {
        return Err(FsError::AttributeTooLarge.into());
    }
    let key = keys::xattr(ino, name);
    if txn.get(&key)?.is_none() {
        let list = inode.xattr_list_bytes as usize + name.len() + 1;
        if list > MAX_XATTR_LIST_BYTES {
            return Err(FsError::AttributeTooLarge.into());
        }
        inode.xattr_list_bytes = list as u32;
        inode.xattrs += 1;
    }
    txn.put(key, &bytes::Bytes::copy_from_slice(value))
}

/// Deletes an attribute, and returns whether it existed. The caller writes the inode.
pub fn delete(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, name: &[u8]) -> TxnResult<bool> {
    let key = keys::xattr(ino, name);
    if txn.get(&key)?.is_none() {
        return Ok(false);
    }
    txn.delete(key);
    inode.xattrs = inode.xattrs.saturating_sub(1);
    inode.xattr_list_bytes = inode.xattr_list_bytes.saturating_sub(name.len() as u32 + 1);
    Ok(true)
}
