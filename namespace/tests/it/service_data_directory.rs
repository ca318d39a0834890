//! The data directories on which a server refuses to start, and its error messages.

use std::path::{Path, PathBuf};

use namespace::config::ServerConfig;
use namespace::{Config, Error, start};
use wire::id::ClusterId;
use wire::net::{Authority, Endpoint, MemoryHub, Role};

use crate::cluster::{Cluster, copy_dir, net};
use crate::service_helpers::mkdir;

/// Each file of a data directory is in turn deleted, emptied, filled with garbage and replaced by a directory. The
/// server must start, or give one line with advice, and not only the error of the OS or the database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_data_directory_error_gives_advice() {
    const ADVICE: [&str; 5] =
        ["restore its backup", "add a new one", "use a newer", "stop that one", "remove "];
    let raft = |config: &mut Config| {
        config.server = Some(ServerConfig::new(7, config.listen, true));
    };
    let standalone = |_: &mut Config| {};
    let tunes: [&dyn Fn(&mut Config); 2] = [&standalone, &raft];
    let mut failures = 0;
    for tune in tunes {
        let mut cluster = Cluster::new(1, tune).await;
        cluster.client(1).await.fs(mkdir("d")).await.unwrap();
        cluster.stop().await;
        let intact = cluster.config.dir.clone();
        let mut files = Vec::new();
        list(&intact, Path::new(""), &mut files);
        for file in files {
            for damage in ["gone", "empty", "garbage", "a directory"] {
                let image = cluster.dir.path().join("image");
                copy_dir(&intact, &image);
                let path = image.join(&file);
                std::fs::remove_file(&path).unwrap();
                match damage {
                    "gone" => {}
                    "empty" => std::fs::write(&path, "").unwrap(),
                    "garbage" => std::fs::write(&path, vec![0xfe; 5000]).unwrap(),
                    _ => std::fs::create_dir(&path).unwrap(),
                }
                let config = Config { dir: image.clone(), ..cluster.config.clone() };
                match start(config, cluster.net(Role::Namespace, 251)).await {
                    Ok(running) => running.stop().await,
                    Err(error) => {
                        failures += 1;
                        let message =
                            error.advice().map_or(error.to_string(), |advice| format!("{error}; {advice}"));
                        let what = format!("{} {damage}: {message}", file.display());
                        assert!(ADVICE.iter().any(|step| message.contains(step)), "{what}");
                        assert_eq!(message.lines().count(), 1, "{what}");
                    }
                }
                std::fs::remove_dir_all(&image).unwrap();
            }
        }
    }
    assert!(failures > 10, "only {failures} starts failed");
}

/// Lists the files in a directory, recursively.
fn list(root: &Path, below: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(root.join(below)).unwrap() {
        let entry = entry.unwrap();
        let name = below.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => list(root, &name, files),
            // Skip the database's info log and its lock file.
            false if name.to_string_lossy().contains("LOG") || name.ends_with("LOCK") => {}
            false => files.push(name),
        }
    }
}

/// Each of the two cases has its own error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_or_busy_data_directory_is_rejected() {
    let cluster = Cluster::new(0, |_| {}).await;
    let hub = MemoryHub::new();
    let config = Config::new(&cluster.config.dir, Endpoint::Memory(1));
    let foreign = Authority::create(ClusterId([3; 16])).unwrap();
    let started = start(config.clone(), net(&foreign, &hub, Role::Namespace, 1)).await;
    assert!(matches!(started.err(), Some(Error::OtherCluster { .. })));
    let started = start(config, net(&cluster.authority, &hub, Role::Namespace, 1)).await;
    assert!(matches!(started.err(), Some(Error::InUse { .. })));
}
