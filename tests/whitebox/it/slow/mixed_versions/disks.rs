//! Finds what the last release could not read in the directory of a stopped server.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use namespace::raft::LOG_DIR;
use namespace::store::db::{Db, Durability};
use namespace::store::hold::DirGuard;
use namespace::store::{Read, keys};

use super::network::has_newer_value;

// The formats that the last release writes.
const NAMESPACE_DIRECTORY: u64 = 3;
const RAFT_LOG: u32 = 1;
const RECORD: u8 = 3;
const MAP_RECORD: u8 = 7;
const BRICK_DIRECTORY: u64 = 3;
const SAVED_MAP: u32 = 6;

fn format_of_json(file: &Path) -> Result<u64> {
    let identity: serde_json::Value = serde_json::from_slice(&fs::read(file)?)?;
    identity["format"].as_u64().with_context(|| format!("{} has no format", file.display()))
}

/// The format that follows a magic of eight bytes, or 0 in a file that has no header yet.
fn format_of_binary(bytes: &[u8]) -> u32 {
    bytes.get(8..).and_then(<[u8]>::first_chunk).map_or(0, |format| u32::from_le_bytes(*format))
}

/// The files and records of a namespace directory that are newer than the last release.
pub fn newer_in_namespace(dir: &Path) -> Result<Vec<String>> {
    let mut newer = Vec::new();
    if format_of_json(&dir.join("namespace.json"))? > NAMESPACE_DIRECTORY {
        newer.push("namespace.json".to_owned());
    }
    for segment in fs::read_dir(dir.join(LOG_DIR))? {
        let path = segment?.path();
        let bytes = fs::read(&path)?;
        if format_of_binary(&bytes) > RAFT_LOG || has_newer_value(&bytes) {
            newer.push(path.display().to_string());
        }
    }
    let db = Db::open_with(dir, Durability::Log, DirGuard::default())?;
    for tag in b'A'..=b'z' {
        for (key, value) in db.all(&[tag])? {
            if value.first() > Some(if key == keys::MAP { &MAP_RECORD } else { &RECORD }) {
                newer.push(format!("record {}", key.escape_ascii()));
            }
        }
    }
    Ok(newer)
}

/// The files of a brick directory whose format is newer than the last release.
pub fn newer_in_brick(dir: &Path) -> Result<Vec<String>> {
    let mut newer = Vec::new();
    if format_of_json(&dir.join("brick.json"))? > BRICK_DIRECTORY {
        newer.push("brick.json".to_owned());
    }
    for name in ["map", "map.new"] {
        if dir.join(name).try_exists()? && format_of_binary(&fs::read(dir.join(name))?) > SAVED_MAP {
            newer.push(name.to_owned());
        }
    }
    Ok(newer)
}
