//! Requests and waits that the service tests share.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use wire::id::{DataVersion, Ino, MapEpoch, SessionId};
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Client, Cluster, LONG, until};
use crate::harness::{acquire, empty_flush, file_state, flush, name, new, truncation, written};

/// The grant under which a session holds the write lease of a file that it has created.
pub const CREATORS_GRANT: DataVersion = DataVersion(0);

pub fn mkdir(text: &str) -> FsRequest {
    FsRequest::Mkdir { parent: Ino::ROOT, name: name(text), new: new(0o755) }
}

pub fn open(ino: Ino, access: Access) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Open { ino, access })
}

pub fn close(ino: Ino, access: Access) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Opens { opened: Vec::new(), closed: vec![(ino, access)] })
}

pub fn read(ino: Ino) -> FsRequest {
    FsRequest::Lease(LeaseRequest::Read { ino })
}

pub async fn exists(client: &Client, ino: Ino) -> bool {
    match client.fs(FsRequest::GetAttr { ino }).await {
        Ok(_) => true,
        Err(Status::Fs(FsError::Stale)) => false,
        other => panic!("{other:?}"),
    }
}

pub async fn until_freed(client: &Client, ino: Ino) {
    until("a removed file is freed", async || (!exists(client, ino).await).then_some(())).await;
}

impl Cluster {
    /// Opens sessions for `N` clients, which tasks can share.
    pub async fn clients<const N: usize>(&self) -> [Arc<Client>; N] {
        let mut clients = Vec::new();
        for node in 1..=N {
            clients.push(Arc::new(self.client(node as u8).await));
        }
        std::array::from_fn(|index| clients[index].clone())
    }

    pub async fn has_session(&self, session: SessionId) -> bool {
        self.status().await.sessions.iter().any(|known| known.session == session)
    }
}

impl Client {
    /// Repeats a request while the reply is `Busy`, as a mount does.
    pub async fn retried(&self, request: FsRequest) -> Result<FsReply, Status> {
        let (seq, deadline) = (self.next(), Instant::now() + LONG * 3);
        loop {
            match self.fs_as(seq, request.clone()).await {
                Err(Status::Busy) => assert!(Instant::now() < deadline, "no answer to {request:?}"),
                reply => return reply,
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends a request that is expected to wait.
    pub fn spawn(self: &Arc<Self>, request: FsRequest) -> JoinHandle<Result<FsReply, Status>> {
        let client = self.clone();
        tokio::spawn(async move { client.retried(request).await })
    }

    pub async fn acquire(&self, ino: Ino) -> FileState {
        file_state(self.retried(acquire(ino, WriteMode::Exclusive, None)).await)
    }

    pub async fn write_and_release(&self, ino: Ino, grant: DataVersion, end: u64) -> FileState {
        let written = written(end, Timestamp::now());
        file_state(self.fs(flush(Flush { written, release: true, ..empty_flush(ino, grant) })).await)
    }

    /// A file of `end` bytes that is closed and has no holder.
    pub async fn file(&self, text: &str, end: u64) -> Ino {
        let ino = self.create(text, Access::Write).await;
        self.write_and_release(ino, CREATORS_GRANT, end).await;
        ino
    }

    /// Takes the write lease, truncates the file and releases the lease.
    pub async fn set_size(&self, ino: Ino, size: u64) -> Result<Attr, Status> {
        let granted = self.fs(acquire(ino, WriteMode::Exclusive, None)).await?;
        let empty = empty_flush(ino, file_state(Ok(granted)).versions.data);
        let then = truncation(size, Timestamp::now());
        let flushed = self.fs(flush(Flush { then, release: true, ..empty })).await?;
        Ok(file_state(Ok(flushed)).attr)
    }

    /// The recalls and glimpses for this session. Waits at most `wait_ms` for one.
    pub async fn recalls(&self, wait_ms: u32) -> LeaseRecalls {
        match self.cluster(ClusterRequest::GetMap { after: MapEpoch(u64::MAX), wait_ms }).await {
            Ok(ClusterReply::LeaseRecalls { files, .. }) => files,
            Ok(ClusterReply::Map(_)) => LeaseRecalls::default(),
            other => panic!("{other:?}"),
        }
    }

    pub async fn until_recalled(&self, ino: Ino, grant: DataVersion) -> RecalledFor {
        until("a grant is recalled", async || {
            let mut leases = self.recalls(1000).await.leases.into_iter();
            leases.find(|(file, recalled, _)| (*file, *recalled) == (ino, grant)).map(|(.., reason)| reason)
        })
        .await
    }
}
