//! Short sequences of operations that many tests use.

use std::sync::Arc;

use brickyard_fs_client::{Client, Error, File, OpenOptions};
use wire::id::Ino;
use wire::meta::{Attr, AttrChanges, Name};

use crate::cluster::read_write;

pub fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

pub fn to_append() -> OpenOptions {
    OpenOptions { append: true, ..read_write() }
}

/// Creates a file, and opens it for reading and writing.
pub async fn create(client: &Client, path: &str) -> Arc<File> {
    client.create_path(path.as_bytes(), 0o600, read_write()).await.unwrap()
}

pub async fn resize(client: &Client, ino: Ino, size: u64) -> Result<Attr, Error> {
    client.setattr(ino, AttrChanges { size: Some(size), ..AttrChanges::default() }).await
}

/// Opens a file, writes to it, syncs it and closes it.
pub async fn write_synced(client: &Client, ino: Ino, offset: u64, bytes: &[u8]) {
    let file = client.open(ino, read_write()).await.unwrap();
    client.write_at(&file, offset, bytes).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.release(file).await.unwrap();
}

/// Reads up to 16 MiB through a new handle.
pub async fn content(client: &Client, ino: Ino) -> Vec<u8> {
    let file = client.open(ino, OpenOptions::read_only()).await.unwrap();
    let content = client.read_at(&file, 0, 16 << 20).await.unwrap().to_vec();
    client.release(file).await.unwrap();
    content
}

pub async fn text(client: &Client, ino: Ino) -> String {
    String::from_utf8_lossy(&content(client, ino).await).into_owned()
}

/// Whether an operation has reported discarded writes. Any other error fails the test.
#[track_caller]
pub fn is_overtaken(result: Result<(), Error>) -> bool {
    assert!(matches!(result, Ok(()) | Err(Error::Overtaken)), "{result:?}");
    result.is_err()
}

/// Checks that a handle reports discarded writes at its next `fsync`, and not at the one after.
pub async fn assert_overtaken_once(client: &Client, file: &File) {
    assert!(is_overtaken(client.fsync(file).await), "the handle reports no error");
    client.fsync(file).await.unwrap();
}
