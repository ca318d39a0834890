//! Directories with data that is not this cluster's.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::{Workshop, binary, mounts_below};
use brickyard_tests::{Cluster, Options, Run, tree};

use crate::quick::cluster::bad_input::{refused, up};

/// Data directories that are not this cluster's: something else, a newer format, bricks of another
/// cluster, read-only. Each is refused and left exactly as it was.
#[test]
fn foreign_data_is_refused_and_left_alone() -> Result<()> {
    let mut first = Cluster::start(Options::default())?;
    let mut second = Cluster::start(Options::default())?;
    for cluster in [&mut first, &mut second] {
        std::fs::write(cluster.mount().join("file"), vec![1; 5_000_000])?;
        cluster.stop()?;
    }
    let workshop = Workshop::new()?;
    let mount = workshop.dir("mnt")?;
    let somebody = workshop.dir("somebody")?;
    std::fs::write(somebody.join("thesis.tex"), "years of work")?;
    untouched("a directory with other files", &somebody, &mount, &["empty"])?;
    let file = workshop.path().join("file");
    std::fs::write(&file, "a file")?;
    refused(
        "a file as data directory",
        &up(&file, &mount)?.run()?,
        &["--data", "not a directory", "give a directory"],
    )?;
    let status = Run::new(binary()?).args(["status", "--data"]).arg(&file).run()?;
    refused(
        "a file as data directory of status",
        &status,
        &["--data", "not a directory", "give a directory"],
    )?;

    // A brick of the second cluster in the place of one of the first's.
    let (ours, theirs) = (first.data().join("bricks/3"), second.data().join("bricks/3"));
    let aside = workshop.path().join("aside");
    std::fs::rename(&ours, &aside)?;
    Run::new("cp").arg("-a").arg(&theirs).arg(&ours).ok()?;
    // A start would recreate this brick.
    let (absent, kept) = (first.data().join("bricks/0"), workshop.path().join("kept"));
    std::fs::rename(&absent, &kept)?;
    untouched(
        "a brick of another cluster",
        first.data(),
        &mount,
        &["belongs to cluster", "an empty directory"],
    )?;
    std::fs::remove_dir_all(&ours)?;
    std::fs::rename(&aside, &ours)?;
    std::fs::rename(&kept, &absent)?;

    // A format from the future, in the cluster's identity and in a brick's.
    for name in ["cluster.json", "bricks/2/brick.json"] {
        let path = first.data().join(name);
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut identity: serde_json::Value = serde_json::from_str(&text)?;
        let format = identity.get_mut("format").with_context(|| format!("no format in {name}: {text}"))?;
        *format = 4711.into();
        std::fs::write(&path, identity.to_string())?;
        untouched("a newer format", first.data(), &mount, &["4711"])?;
        std::fs::write(&path, text)?;
    }
    // And one that was cut short.
    let identity = first.data().join("cluster.json");
    let text = std::fs::read_to_string(&identity)?;
    std::fs::write(&identity, &text[..text.len() / 2])?;
    untouched(
        "a damaged identity",
        first.data(),
        &mount,
        &["cluster.json is damaged", "restore it from a backup"],
    )?;
    std::fs::write(&identity, text)?;

    // And all of this has harmed nobody.
    for mut cluster in [first, second] {
        cluster.up()?;
        ensure!(std::fs::read(cluster.mount().join("file"))? == vec![1; 5_000_000]);
        cluster.check()?;
        cluster.finish()?;
    }
    Ok(())
}

/// `up` refuses this directory with these words and changes nothing below it.
fn untouched(what: &str, data: &Path, mount: &Path, words: &[&str]) -> Result<()> {
    let before = without_times(data)?;
    refused(what, &up(data, mount)?.run()?, words)?;
    ensure!(mounts_below(mount).is_empty(), "{what}: something is mounted");
    tree::ensure_same(&before, &without_times(data)?)
        .with_context(|| format!("{what}: the directory was changed"))
}

/// What must not change by a refusal: everything but the lock, the notes of who runs and ran, and the logs of
/// databases that were opened and closed again.
fn without_times(data: &Path) -> Result<std::collections::BTreeMap<std::path::PathBuf, tree::Entry>> {
    let mut list = tree::list(data)?;
    list.retain(|path, entry| {
        entry.mtime_ns = 0;
        let volatile = ["lock", "run", "index", "namespace", "lives"];
        !path.components().any(|part| volatile.iter().any(|name| part.as_os_str() == *name))
    });
    Ok(list)
}
