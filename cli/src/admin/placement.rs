//! `brickyard brick files` and `brickyard brick locate`: the files on given bricks, and the bricks of a given file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use health::bricks::{numbers, state_name};
use health::protection::pool_name;

use serde_json::{Value, json};
use wire::id::{BrickId, ChainId, Ino};
use wire::map::ClusterMap;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::meta::{ClusterReply, ClusterRequest, FileVersion};
use wire::version::Added;

use crate::admin::check::damage::Cause;
use crate::admin::check::{self, unreadable};
use crate::admin::classes::tree::inode;
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::show::{Table, counted, plain};
use crate::user::volume::shown;

/// Options of `brickyard brick files`.
#[derive(Debug, Clone, Args)]
pub struct FilesOptions {
    /// The bricks' numbers
    #[arg(value_name = "BRICK", required = true, value_delimiter = ',', allow_negative_numbers = true)]
    pub bricks: Vec<u32>,
    /// List only the files that cannot be read without these bricks
    #[arg(long)]
    pub unreadable: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick locate`.
#[derive(Debug, Clone, Args)]
pub struct LocateOptions {
    /// A file on a mount of the cluster
    pub file: PathBuf,
    #[command(flatten)]
    cluster: ClusterOptions,
}

pub(super) async fn files(options: &FilesOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let map = admin.map().await?;
    let bricks: BTreeSet<BrickId> = options.bricks.iter().copied().map(BrickId).collect();
    if let Some(unknown) = bricks.iter().find(|brick| !map.bricks.contains_key(brick)) {
        bail!("there is no brick {unknown}: see `brickyard brick list`");
    }
    let mut files = check::without_bricks(&admin, &bricks).await?;
    let all = files.len();
    let unreadable = files.values().filter(|file| file.cause.is_some()).count();
    files.retain(|_, file| file.cause.is_some() || !options.unreadable);
    if options.cluster.json {
        println!("{:#}", json!({ "files": check::as_json(&files), "unreadable": unreadable }));
        return Ok(ExitCode::SUCCESS);
    }
    for (key, file) in &files {
        let state = match file.cause {
            None => "readable",
            Some(Cause::Unavailable) => "unreadable",
            Some(_) => "damaged",
        };
        let path = file.path.as_deref().map_or_else(|| format!("inode {}", key.ino), plain);
        println!("{state:<10}  {path}");
    }
    let noun = if bricks.len() == 1 { "brick" } else { "bricks" };
    println!(
        "{}, of which {unreadable} cannot be read without {noun} {}",
        counted(all, "file", "files"),
        numbers(&bricks)
    );
    Ok(ExitCode::SUCCESS)
}

/// The stored state of a live file, unless the bricks have none of its bytes.
async fn stored(admin: &Admin, ino: Ino) -> Result<Option<FileVersion>> {
    let layered = match admin.cluster(ClusterRequest::LayeredFiles(Added(vec![ino]))).await? {
        ClusterReply::LayeredFiles(Added(files)) => files.into_iter().flatten().next(),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    };
    let data =
        layered.filter(|file| file.ino == ino).and_then(|file| file.layers.first().map(|top| top.data));
    let readers = unreadable::readers(admin, &[data.unwrap_or(ino)]).await?;
    Ok(readers.into_iter().find(|file| file.ino == ino && file.snapshot.0 == 0))
}

pub(super) async fn locate(options: &LocateOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let path = &options.file;
    let map = admin.map().await?;
    let in_snapshot = || format!("{} is in a snapshot; give a live file", shown(path));
    let is_below_snapshots = path.iter().any(|name| name.as_encoded_bytes() == SNAPSHOTS_NAME);
    let ino = inode(&admin, path).await;
    let ino = if is_below_snapshots && path.exists() { ino.with_context(in_snapshot)? } else { ino? };
    ensure!(path.is_file(), "{} is a directory; give a regular file", shown(path));
    // The namespace has the size of a file only after its writes.
    std::fs::File::open(path).and_then(|file| file.sync_all()).with_context(|| shown(path))?;
    ensure!(admin.paths(&[ino]).await?.contains_key(&ino), in_snapshot());
    let mut chains = BTreeSet::new();
    if let Some(file) = stored(&admin, ino).await? {
        chains.extend(unreadable::shown(&file).flat_map(|(layer, end)| layer.placement.chains(&map, 0..end)));
    }
    let mut bricks = BTreeMap::<BrickId, Vec<Place>>::new();
    for chain in chains.iter().filter_map(|id| map.chains.get(id)) {
        for replica in &chain.members {
            bricks
                .entry(replica.brick)
                .or_default()
                .push(Place { chain: chain.id, state: state_name(replica.state) });
        }
    }
    let lost: Vec<ChainId> = chains.into_iter().filter(|chain| map.is_lost(*chain)).collect();
    if options.cluster.json {
        let lost_chains = Vec::from_iter(lost.iter().map(|chain| chain.0));
        println!(
            "{:#}",
            json!({ "inode": ino.0, "bricks": as_json(&map, &bricks), "lost_chains": lost_chains })
        );
    } else if bricks.is_empty() && lost.is_empty() {
        println!("no brick has data of this file: it is empty, or the namespace stores it");
    } else {
        print!("{}", as_text(&map, &bricks));
        if !lost.is_empty() {
            println!("lost: {}", health::bricks::named(&lost));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A replica that can have chunks of a file.
struct Place {
    chain: ChainId,
    state: &'static str,
}

fn host_of(map: &ClusterMap, brick: BrickId) -> String {
    map.bricks.get(&brick).map(|info| info.host.clone()).unwrap_or_default()
}

fn as_json(map: &ClusterMap, bricks: &BTreeMap<BrickId, Vec<Place>>) -> Value {
    let place = |place: &Place| json!({ "chain": place.chain.0, "pool": pool_name(map, place.chain.pool()), "state": place.state });
    let brick = |(id, places): (&BrickId, &Vec<Place>)| json!({ "id": id.0, "host": host_of(map, *id), "replicas": Vec::from_iter(places.iter().map(place)) });
    bricks.iter().map(brick).collect()
}

fn as_text(map: &ClusterMap, bricks: &BTreeMap<BrickId, Vec<Place>>) -> String {
    let mut table = Table::new(&["brick", "host", "pool", "chain", "state"]);
    for (brick, places) in bricks {
        for Place { chain, state } in places {
            let pool = pool_name(map, chain.pool());
            table.row([
                brick.to_string(),
                host_of(map, *brick),
                pool,
                chain.to_string(),
                (*state).to_owned(),
            ]);
        }
    }
    table.to_string()
}
