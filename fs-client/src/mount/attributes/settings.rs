//! `user.brickyard.settings.N` lists the quotas, trash rules and storage classes of all directories, for root.
//!
//! Each line is a JSON object for one directory, in the order of their inode numbers, from the number N on. A quota
//! and a trash rule have the format in which their own attributes take them.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{MAX_QUOTAS, QuotaOf};
use wire::status::FsError;

use crate::client::Client;
use crate::error::Error;
use crate::mount::json::{Object, fitting};

pub(in crate::mount) const PREFIX: &[u8] = b"user.brickyard.settings.";
/// A longer path loses its beginning, so that each line fits into an attribute.
const MAX_PATH_BYTES: usize = 4096;

/// Reads the attribute whose name ends in `number` on behalf of a user.
pub(in crate::mount) async fn get(client: &Client, number: &[u8], uid: u32) -> Result<Bytes, Error> {
    let first = std::str::from_utf8(number).ok().and_then(|text| text.parse::<u64>().ok());
    let first = first.ok_or(FsError::NoAttribute)?;
    // The paths reveal names that other users may not read.
    if uid != 0 {
        return Err(FsError::NotPermitted.into());
    }
    let classes = client.class_settings().await?;
    let trashes = client.trashes(None).await?;
    let quotas = client.quotas().await?;
    // The namespace lists the directories first, and may have omitted further ones.
    if quotas.get(MAX_QUOTAS - 1).is_some_and(|last| matches!(last.of, QuotaOf::Dir(_))) {
        return Err(FsError::NoSpace.into());
    }

    let mut lines = BTreeMap::<u64, Object>::new();
    let mut add = |dir: Ino, path: &[u8], field: &str, value: String| {
        let path = &path[path.len().saturating_sub(MAX_PATH_BYTES)..];
        let new = || Object::default().with("inode", dir.0).with_name("path", path);
        let line = lines.remove(&dir.0).unwrap_or_else(new);
        lines.insert(dir.0, line.with(field, value));
    };
    let limit = |most: Option<u64>| most.map_or_else(|| "none".to_owned(), |most| most.to_string());
    for quota in quotas {
        if let (QuotaOf::Dir(dir), Some(path)) = (quota.of, &quota.path) {
            let limits = format!("bytes={} files={}", limit(quota.limits.bytes), limit(quota.limits.files));
            add(dir, path, "quota", limits);
        }
    }
    for trash in trashes {
        add(trash.dir, &trash.path, "trash", trash.rule.to_string());
    }
    for class in classes {
        add(class.dir, &class.path, "class", class.class);
    }
    Ok(fitting(lines.split_off(&first).into_values()).into())
}
