//! What becomes of data for which no call waits any more.

use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error};
use rustix::io::Errno;
use wire::brick::BrickRequest;
use wire::id::{BrickId, Ino};
use wire::map::ReplicaState;
use wire::meta::Sharing;
use wire::status::{FsError, Status};

use crate::bricks::Fault;
use crate::cluster::{Cluster, pattern, read_write};

/// Longer than many deadlines of an operation.
const OUTAGE: Duration = Duration::from_secs(300);

/// An exclusive client, whose `close` of a new file does not wait.
async fn client(cluster: &Cluster) -> Client {
    let client = cluster.client_with(ClientConfig { sharing: Sharing::Sole, ..cluster.config() }).await;
    // A renewal tells the client that the bricks have space.
    cluster.namespace.until_renewed().await;
    client
}

async fn write_and_close(client: &Client, data: &[u8]) -> Ino {
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    client.write_at(&file, 0, data).await.unwrap();
    client.flush(&file).await.unwrap();
    client.release_unheard(file).await.unwrap();
    ino
}

fn refuse_writes(cluster: &Cluster, status: Status) {
    cluster.world.fault(move |_, request| {
        matches!(request, BrickRequest::Write { .. }).then_some(Fault::Refuse(status))
    });
}

fn set_all_bricks(cluster: &Cluster, state: ReplicaState) {
    (0..3).for_each(|brick| cluster.world.set_state(BrickId(brick), state));
}

#[tokio::test(start_paused = true)]
async fn closed_file_outlasts_an_outage_of_its_bricks() {
    let outages: [fn(&Cluster); 3] = [
        |cluster| refuse_writes(cluster, Status::Busy),
        |cluster| cluster.world.fault(|_, _| Some(Fault::Slow(OUTAGE))),
        |cluster| set_all_bricks(cluster, ReplicaState::Offline),
    ];
    for begin_outage in outages {
        let cluster = Cluster::start().await;
        let client = client(&cluster).await;
        let data = pattern(1, 3 << 20);
        begin_outage(&cluster);
        let ino = write_and_close(&client, &data).await;
        let error = client.sync_mount(0).await.unwrap_err();
        assert!(matches!(error, Error::Deadline { .. }), "{error}");
        tokio::time::sleep(OUTAGE).await;
        cluster.world.heal();
        set_all_bricks(&cluster, ReplicaState::Serving);
        client.sync_mount(0).await.unwrap();
        assert!(cluster.durable(ino) == data);
        client.shutdown().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn closed_file_waits_for_space() {
    let cluster = Cluster::start().await;
    let client = client(&cluster).await;
    let data = pattern(1, 100_000);
    refuse_writes(&cluster, Status::Fs(FsError::NoSpace));
    let ino = write_and_close(&client, &data).await;
    assert_eq!(client.sync_mount(0).await.unwrap_err().errno(), Errno::NOSPC);
    tokio::time::sleep(OUTAGE).await;
    cluster.world.heal();
    client.sync_mount(0).await.unwrap();
    assert!(cluster.durable(ino) == data);
    client.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn loss_of_a_closed_file_reaches_one_flush_of_each_user_and_the_next_handle() {
    let cluster = Cluster::start().await;
    let client = client(&cluster).await;
    refuse_writes(&cluster, Status::Corrupt);
    let ino = write_and_close(&client, &pattern(1, 100_000)).await;
    tokio::time::sleep(OUTAGE).await;
    for uid in [7, 0] {
        assert_eq!(client.sync_mount(uid).await.unwrap_err().errno(), Errno::IO);
        client.sync_mount(uid).await.unwrap();
    }
    let next = client.open(ino, read_write()).await.unwrap();
    assert_eq!(client.release(next).await.unwrap_err().errno(), Errno::IO);
    client.shutdown().await.unwrap();
}
