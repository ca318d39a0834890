//! A running brick writes its journal back, so that salvage finds the data without the journal.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use store::Limits;
use store::salvage::salvage;
use wire::map::ReplicaState::Serving;

use crate::support::{CHAIN, Cluster, key, until};

/// The files below `dir`, with their content.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut out = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in std::fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                // What salvage keeps for itself.
                dirs.extend(Some(path).filter(|path| !path.ends_with(".brickyard-salvage")));
            } else {
                out.insert(path.strip_prefix(dir).unwrap().to_owned(), std::fs::read(&path).unwrap());
            }
        }
    }
    out
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_brick_writes_back_by_itself() {
    let mut cluster = Cluster::start(1).await;
    cluster.down(0).await;
    let mut config = cluster.config(0);
    config.limits = Limits::default();
    (config.commit_interval, config.write_back_interval) =
        (Duration::from_millis(20), Duration::from_millis(100));
    cluster.up_with(0, config).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving)]);
    cluster.write(key(1, 0), 0, b"a few bytes").await;
    let (dir, out) = (cluster.dir_of(0), tempfile::tempdir().unwrap());
    let has_an_owner = || std::fs::read(dir.join("owners.0")).unwrap().iter().any(|byte| *byte != 0);
    until("the block has an owner", || std::future::ready(has_an_owner())).await;
    cluster.crash(0).await;
    for name in ["journal.0", "journal.1"] {
        std::fs::remove_file(dir.join(name)).unwrap();
    }
    std::fs::remove_dir_all(dir.join("index")).unwrap();
    let before = tree(&dir);
    let mut seen = 0;
    let report = salvage(&dir, out.path(), 1 << 20, &mut |progress| seen = progress.chunks).unwrap();
    assert!(tree(&dir) == before, "the source was changed");
    assert_eq!(seen, report.done.chunks);
    assert_eq!(tree(out.path()), BTreeMap::from([("ino-1".into(), b"a few bytes".to_vec())]));
}
