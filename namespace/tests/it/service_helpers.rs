//! Calls and waits that tests of the service over the net share.

use wire::id::Ino;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Client, until};
use crate::harness::{name, new};

pub fn mkdir(text: &str) -> FsRequest {
    FsRequest::Mkdir { parent: Ino::ROOT, name: name(text), new: new(0o755) }
}

pub async fn exists(client: &Client, ino: Ino) -> bool {
    match client.fs(FsRequest::GetAttr { ino }).await {
        Ok(_) => true,
        Err(Status::Fs(FsError::Stale)) => false,
        other => panic!("{other:?}"),
    }
}

pub async fn gone(client: &Client, ino: Ino) {
    until("a removed file is freed", async || (!exists(client, ino).await).then_some(())).await;
}
