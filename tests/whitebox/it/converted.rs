//! A restricted client and converted files, with the real namespace, bricks and worker in one process.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use fs_client::{Client, ClientConfig, OpenOptions, Worker};
use tokio::time::{Instant, sleep};
use wire::brick::{BrickRequest, ChainRef, Extent, LayerQuery, LayerRead, Remote};
use wire::chunk::ChunkKey;
use wire::coded::{Code, HEADER_BYTES};
use wire::grant::GrantedLayer;
use wire::id::{ChainId, Ino, NodeId, PoolId};
use wire::layer::{ChunkLayer, Placement};
use wire::map::Redundancy;
use wire::meta::conversion::{ScanAction, TreeCursor, TreeScan};
use wire::meta::{
    AttrChanges, ClusterReply, ClusterRequest, MetaReply, PoolChange, PoolReply, PoolRequest, Timestamp,
};
use wire::net::{Net, Role};
use wire::timing::RETIRED_LAYER_LIFETIME;
use wire::version::Added;

use crate::layers::{LIMIT, NAMESPACE, Site, create, expect, make_volume, snapshot, write};
use crate::slow::grants::{Chunk, NEEDS_GRANT, Program, SERVED};

/// The second piece of a 2+1 stripe begins within the first MiB.
const SIZE: usize = 1_500_000;
/// Each file with its mode. Root owns them.
const FILES: [(&str, u16); 4] =
    [("/v/unchanged", 0o644), ("/v/truncated", 0o666), ("/v/overwritten", 0o666), ("/v/log", 0o622)];

/// Moves all files of a directory to a new pool. No worker is left, so they stay there when they change.
async fn convert(site: &Site, dir: Ino, redundancy: Redundancy) -> Result<()> {
    let cold = Some(("cold".into(), 86_400));
    for change in [
        PoolChange::CreatePool { name: "cold".into(), disks: None, redundancy },
        PoolChange::PutClass {
            name: "class".into(),
            pool: "default".into(),
            cold,
            exists: false,
            keep_below: 0.into(),
        },
        PoolChange::SetClass { dir, class: Some("class".into()) },
    ] {
        let reply = site.administer(ClusterRequest::Pools(Added(PoolRequest::Change(change)))).await?;
        ensure!(reply == MetaReply::Cluster(ClusterReply::Pools(Added(PoolReply::Done))), "{reply:?}");
    }
    let config = ClientConfig::new(NodeId([10; 16]), vec![NAMESPACE]);
    let worker = Worker::connect(config, site.net(Role::Brick, 10)?, 1 << 30).await?;
    let (cold_until, until) = (Some(Timestamp { secs: i64::MAX, nanos: 0 }), Instant::now() + LIMIT);
    loop {
        let scan = TreeScan { cursor: TreeCursor::at(dir), action: ScanAction::Retry, cold_until };
        let counts = match site.administer(ClusterRequest::ScanTree(Added(scan))).await? {
            MetaReply::Cluster(ClusterReply::TreeScanned(Added(page))) => page.counts,
            reply => bail!("{reply:?}"),
        };
        if counts.placed.files == FILES.len() as u64 && !counts.pools.contains_key(&PoolId::DEFAULT) {
            return Ok(worker.stop().await?);
        }
        ensure!(Instant::now() < until, "the files are not converted: {counts:?}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Sends the requests that would return the lowest layer of a file without the layers above it, or a fragment.
async fn lowest_layer_is_closed(net: &Net, trusted: &Client, path: &str) -> Result<()> {
    let (attr, map) = (trusted.resolve(path.as_bytes(), true).await?, trusted.map());
    let program = Program::start(net, NAMESPACE).await?;
    let grant = [program.grant(attr.ino, false).await??];
    let (lowest, upper) = grant[0].claims.scope.layers.split_last().context("no layer")?;
    let chunk = |id: ChainId, index| Chunk {
        chain: ChainRef { id, epoch: map.chains[&id].epoch },
        key: ChunkKey { ino: lowest.data, index },
    };
    let chains = lowest.placement.chains(&map, 0..1);
    let served = (0..).zip(chains).filter(|(_, id)| map.is_served(*id));
    let stored: Vec<_> = served.map(|(index, id)| chunk(id, index)).collect();
    for &stored in &stored {
        let read = BrickRequest::Read { chain: stored.chain, key: stored.key, offset: HEADER_BYTES, len: 1 };
        assert_eq!(program.send(stored, read, &grant).await?, NEEDS_GRANT, "{path}: {stored:?}");
    }
    if let Some(GrantedLayer { placement: Placement::Replicated(layout), .. }) = upper.first() {
        let in_chunk = |layer: &GrantedLayer| ChunkLayer { data: layer.data, visible_bytes: 4096 };
        let remote =
            Remote { chunk_bytes: layout.chunk_bytes, layers: vec![(in_chunk(lowest), lowest.placement)] };
        let (top, other) = (program.chunk(attr.ino, *layout)?, *stored.first().context("no served chain")?);
        for (to, layers, expected) in
            [(top, upper, SERVED), (top, &[][..], NEEDS_GRANT), (other, upper, NEEDS_GRANT)]
        {
            let (layers, query) =
                (layers.iter().map(in_chunk).collect(), LayerQuery::Bytes(Extent { offset: 0, len: 4096 }));
            let read = LayerRead { index: 0, layers, remote: remote.clone(), query };
            let read = BrickRequest::ReadLayers(Added((to.chain, read)));
            assert_eq!(program.send(to, read.clone(), &grant).await?, expected, "{path}: {read:?}");
        }
    }
    program.finish().await
}

async fn use_converted_files(redundancy: Redundancy) -> Result<()> {
    let (site, server, mut bricks) = Site::with_bricks(3, RETIRED_LAYER_LIFETIME).await?;
    let trusted = site.client().await?;
    let volume = make_volume(&trusted).await?;
    let mut copies = FILES.map(|_| Vec::new());
    for ((path, mode), copy) in FILES.into_iter().zip(&mut copies) {
        *copy = create(&trusted, path, mode).await?;
        write(&trusted, path, copy, 1, SIZE - 1).await?;
        let changes = AttrChanges { mode: Some(mode), uid: Some(0), gid: Some(0), ..AttrChanges::default() };
        trusted.setattr(trusted.resolve(path.as_bytes(), true).await?.ino, changes).await?;
    }
    convert(&site, volume, redundancy).await?;
    let [unchanged, mut truncated, mut overwritten, mut log] = copies;
    let net = site.workstation(volume)?;
    let client = Client::connect(ClientConfig::new(NodeId([4; 16]), vec![NAMESPACE]), net.clone()).await?;

    for (name, offset, size) in [("healthy", 5, 1_200_001), ("degraded", 900_000, 500_001)] {
        if name == "degraded" {
            // This brick has the first piece of a file, or the first copy.
            let ino = trusted.resolve(b"/v/truncated", true).await?.ino;
            let program = Program::start(&net, NAMESPACE).await?;
            let lowest = *program.grant(ino, false).await??.claims.scope.layers.last().context("no layer")?;
            program.finish().await?;
            let map = trusted.map();
            let down = map.chains[&lowest.placement.chains(&map, 0..1)[0]].head().context("no head")?;
            bricks.remove(down.0 as usize).stop().await?;
            let until = Instant::now() + LIMIT;
            while trusted.map().bricks[&down].alive {
                ensure!(Instant::now() < until, "the brick still counts as alive");
                sleep(Duration::from_millis(50)).await;
            }
        }
        let ino = trusted.resolve(b"/v/truncated", true).await?.ino;
        trusted.setattr(ino, AttrChanges { size: Some(size as u64), ..AttrChanges::default() }).await?;
        truncated.truncate(size);
        expect(&client, "/v/truncated", &truncated).await?;
        write(&client, "/v/truncated", &mut truncated, size + 100_000, 10).await?;
        for at in [offset, offset + 20_000] {
            write(&client, "/v/overwritten", &mut overwritten, at, 9000).await?;
            write(&client, "/v/log", &mut log, at, 9000).await?;
        }
        for (path, copy) in
            [("/v/unchanged", &unchanged), ("/v/truncated", &truncated), ("/v/overwritten", &overwritten)]
        {
            expect(&client, path, copy).await.context(name)?;
            expect(&trusted, path, copy).await.context(name)?;
            // A replicated layer that is the file's only one hides nothing.
            if redundancy.code().is_some() || path != "/v/unchanged" {
                lowest_layer_is_closed(&net, &trusted, path).await.context(name)?;
            }
        }
        expect(&trusted, "/v/log", &log).await.context(name)?;
        ensure!(
            client.open_path(b"/v/log", OpenOptions::read_only()).await.is_err(),
            "the client may read the log"
        );
    }
    snapshot(&trusted, volume, "s").await?;
    expect(&client, "/v/.snapshots/s/unchanged", &unchanged).await?;
    expect(&client, "/v/.snapshots/s/truncated", &truncated).await?;
    client.shutdown().await?;
    trusted.shutdown().await?;
    for brick in bricks {
        brick.stop().await?;
    }
    server.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_client_uses_a_coded_file() -> Result<()> {
    use_converted_files(Redundancy::Coded { code: Code { data: 2, parity: 1 }, per_host: 1 }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_client_uses_a_file_in_two_replicated_pools() -> Result<()> {
    use_converted_files(Redundancy::Copies(2)).await
}
