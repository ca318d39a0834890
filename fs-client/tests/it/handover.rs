//! A successor builds its tables from the state that a mount of a release has sent (`tests/released/README.md`).

use std::fs::File;
use std::io::{IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use brickyard_fs_client::handover::Predecessor;
use brickyard_fs_client::{ClientConfig, MountConfig};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::Deserialize;
use serde_json::{Value, json};
use wire::id::{MapEpoch, NodeId};

use crate::cluster::{Cluster, NAMESPACE};

/// Sends a message as the releases do. Each descriptor is `/dev/null`, because a successor uses none before it takes over.
fn send(mut socket: &UnixStream, message: &Value, attached: &[u8], descriptors: usize) {
    let json = message.to_string();
    for length in [json.len(), attached.len(), descriptors] {
        socket.write_all(&(length as u64).to_le_bytes()).unwrap();
    }
    socket.write_all(json.as_bytes()).unwrap();
    socket.write_all(attached).unwrap();
    if descriptors > 0 {
        let null = File::open("/dev/null").unwrap();
        let copies = vec![null.as_fd(); descriptors];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(250))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&copies)));
        sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_of_0_3_0_is_restored() {
    let messages = include_str!("../../../tests/released/0.3.0/handover.json");
    restore(messages, include_bytes!("../../../tests/released/0.3.0/handover.bin")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_of_0_4_0_is_restored() {
    let messages = include_str!("../../../tests/released/0.4.0/handover.json");
    restore(messages, include_bytes!("../../../tests/released/0.4.0/handover.bin")).await;
}

async fn restore(messages: &str, attached: &[u8]) {
    let mut released: Value = serde_json::from_str(messages).unwrap();
    let cluster = Cluster::start().await;
    released["offer"]["servers"] = json!([NAMESPACE]);
    let epoch = MapEpoch::deserialize(&released["state"]["adapter"]["client"]["rpc"]["map"]).unwrap();
    cluster.world.map.send_modify(|map| map.epoch = epoch);
    let client = NodeId::deserialize(&released["offer"]["client"]).unwrap();
    let config = ClientConfig { client, ..cluster.config() };
    let net = cluster.client_net();

    let (old, new) = UnixStream::pair().unwrap();
    let prepared = tokio::task::spawn_blocking(move || {
        Predecessor::new(new)?.prepare(config, net, &MountConfig::default())
    });
    send(&old, &released["offer"], &[], 0);
    send(&old, &released["state"], attached, usize::deserialize(&released["descriptors"]).unwrap());

    let mut successor = prepared.await.unwrap().unwrap();
    assert_eq!(Vec::from_iter(successor.take_descriptors().into_keys()), ["metrics", "parent"]);
}
