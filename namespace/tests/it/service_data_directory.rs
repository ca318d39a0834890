//! The directory of a service: which ones are refused, and in what words.

use std::path::{Path, PathBuf};

use namespace::config::MemberConfig;
use namespace::{Config, Error, start};
use wire::id::ClusterId;
use wire::net::{Authority, Endpoint, MemoryHub, Role};

use crate::cluster::{Cluster, copy_dir, net};
use crate::service_helpers::mkdir;

/// Whatever of a member's directory is gone, empty, garbage or something else: it starts, or says in one line what to do, and not only what
/// the system or the database says.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_refusal_of_a_directory_says_what_to_do() {
    const STEPS: [&str; 6] =
        ["put its backup back", "join anew", "joins in its place", "use a newer", "stop that one", "remove "];
    let member = |config: &mut Config| {
        config.member = Some(MemberConfig::new(7, config.listen, true));
    };
    let alone = |_: &mut Config| {};
    let tunes: [&dyn Fn(&mut Config); 2] = [&alone, &member];
    let mut refused = 0;
    for tune in tunes {
        let mut cluster = Cluster::new(1, tune).await;
        cluster.client(1).await.fs(mkdir("d")).await.unwrap();
        cluster.stop().await;
        let whole = cluster.config.dir.clone();
        let mut files = Vec::new();
        list(&whole, Path::new(""), &mut files);
        for file in files {
            for damage in ["gone", "empty", "garbage", "a directory"] {
                let image = cluster.dir.path().join("image");
                copy_dir(&whole, &image);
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
                        refused += 1;
                        let said =
                            error.advice().map_or(error.to_string(), |advice| format!("{error}; {advice}"));
                        let what = format!("{} {damage}: {said}", file.display());
                        assert!(STEPS.iter().any(|step| said.contains(step)), "{what}");
                        assert_eq!(said.lines().count(), 1, "{what}");
                    }
                }
                std::fs::remove_dir_all(&image).unwrap();
            }
        }
    }
    assert!(refused > 10, "{refused} refusals");
}

/// The files in a directory and below.
fn list(root: &Path, below: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(root.join(below)).unwrap() {
        let entry = entry.unwrap();
        let name = below.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => list(root, &name, files),
            // What the database says of itself for people, and who has it.
            false if name.to_string_lossy().contains("LOG") || name.ends_with("LOCK") => {}
            false => files.push(name),
        }
    }
}

/// A directory of another cluster, or one in use, is refused by name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_peoples_directories_are_refused() {
    let cluster = Cluster::new(0, |_| {}).await;
    let hub = MemoryHub::new();
    let config = Config::new(&cluster.config.dir, Endpoint::Memory(1));
    let stranger = Authority::create(ClusterId([3; 16])).unwrap();
    let refused = start(config.clone(), net(&stranger, &hub, Role::Namespace, 1)).await;
    assert!(matches!(refused.err(), Some(Error::OtherCluster { .. })));
    let refused = start(config, net(&cluster.authority, &hub, Role::Namespace, 1)).await;
    assert!(matches!(refused.err(), Some(Error::InUse { .. })));
}
