//! Compares `brickyard snapshot space` with the model, and with the space that the bricks free.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::space::Space;
use brickyard_tests::{HostCluster, Run, status, wait};
use serde_json::Value;

use super::tree::Tree;
use super::volume::ModeledVolume;
use super::{GRACES, REPLICAS};

const BLOCK_BYTES: usize = 4096;
/// The model knows the blocks of files that are written in this unit. They have only whole blocks, and no inline data.
pub const EXACT_UNIT: usize = 2 * BLOCK_BYTES;
/// The status stops counting space when the bricks begin to free it. They finish and report that within this time.
const STABLE_FOR: Duration = Duration::from_secs(15);

/// Bytes in one copy, by the name of a snapshot.
type Figures = BTreeMap<String, u64>;

/// Each write has its own pattern, so the content identifies a block. Zeros are a hole.
fn blocks(tree: &Tree) -> impl Iterator<Item = &[u8]> {
    let files = tree.entries.values().filter(|entry| entry.is_file());
    files.flat_map(|file| file.data.chunks(BLOCK_BYTES)).filter(|block| block.iter().any(|byte| *byte != 0))
}

/// The blocks of each snapshot that no other snapshot and no live file has.
fn modeled(volume: &ModeledVolume) -> Figures {
    let mut figures = Figures::new();
    for snapshot in &volume.snapshots {
        let others = volume.snapshots.iter().filter(|other| other.name != snapshot.name);
        let kept: BTreeSet<&[u8]> =
            others.flat_map(|other| blocks(&other.tree)).chain(blocks(&volume.live)).collect();
        let own: BTreeSet<&[u8]> = blocks(&snapshot.tree).collect();
        figures.insert(snapshot.name.clone(), (own.difference(&kept).count() * BLOCK_BYTES) as u64);
    }
    figures
}

fn predicted(volume: &mut ModeledVolume) -> Result<Figures> {
    volume.step("predict the space", |volume, root| {
        let done = Run::new(binary()?).args(["snapshot", "space", "--json"]).arg(root).ok()?;
        let report: Value = serde_json::from_slice(&done.stdout)?;
        let mut figures = Figures::new();
        for snapshot in report["snapshots"].as_array().with_context(|| format!("no snapshots in {report}"))? {
            let name = snapshot["name"].as_str().with_context(|| format!("no name in {snapshot}"))?;
            figures.insert(name.to_owned(), status::number(snapshot, "frees_bytes")?);
        }
        let names: BTreeSet<&String> = volume.snapshots.iter().map(|snapshot| &snapshot.name).collect();
        ensure!(figures.keys().eq(names.iter().copied()), "{figures:?} for the snapshots {names:?}");
        Ok(figures)
    })
}

/// The volume must be written in [`EXACT_UNIT`], and have no clones.
pub fn verify_prediction(volume: &mut ModeledVolume) -> Result<()> {
    let found = predicted(volume)?;
    volume.step("compare the prediction with the model", |volume, _| {
        let expected = modeled(volume);
        ensure!(found == expected, "{found:?} instead of {expected:?}");
        Ok(())
    })
}

/// Whether the model has a snapshot whose deletion frees data.
pub fn has_data_to_free(volume: &ModeledVolume) -> bool {
    modeled(volume).values().any(|bytes| *bytes > 0)
}

/// Waits until the status shows no space that is still to return, and returns the used bytes of all bricks.
fn settle(cluster: &HostCluster) -> Result<u64> {
    let mut last = Space::of(cluster)?;
    let mut since = Instant::now();
    wait::until("the deleted snapshots are pruned, merged and freed", GRACES, || {
        std::thread::sleep(Duration::from_secs(2));
        let now = Space::of(cluster)?;
        if now != last || status::is_freeing_snapshots(&cluster.status()?)? {
            last = now;
            since = Instant::now();
        }
        Ok((since.elapsed() >= STABLE_FOR).then_some(now.bytes))
    })
}

/// The bytes of a deleted snapshot.
struct Deletion {
    /// In one copy.
    predicted: u64,
    /// The sizes of its files in whole blocks.
    size: u64,
    /// On all bricks.
    freed: u64,
}

/// Deletes the snapshot with the largest prediction. Nothing else may change in the cluster.
fn delete_largest(cluster: &HostCluster, volume: &mut ModeledVolume) -> Result<Deletion> {
    let before = settle(cluster)?;
    let largest = predicted(volume)?.into_iter().max_by_key(|(_, bytes)| *bytes);
    let (name, predicted) = largest.context("the volume has no snapshot")?;
    let snapshots = volume.snapshots.iter().filter(|snapshot| snapshot.name == name);
    let files = snapshots.flat_map(|snapshot| snapshot.tree.entries.values()).filter(|entry| entry.is_file());
    let size: usize = files.map(|file| file.data.len().next_multiple_of(BLOCK_BYTES)).sum();
    volume.delete_snapshot(&name)?;
    volume.step("wait for the space", |_, _| {
        let after = settle(cluster)?;
        let freed =
            before.checked_sub(after).with_context(|| format!("{before} used bytes became {after}"))?;
        Ok(Deletion { predicted, size: size as u64, freed })
    })
}

/// Without clones, every replica frees exactly the predicted bytes.
pub fn verify_deletion(cluster: &HostCluster, volume: &mut ModeledVolume) -> Result<()> {
    let Deletion { predicted, freed, .. } = delete_largest(cluster, volume)?;
    volume.step("compare the freed space with the prediction", |_, _| {
        ensure!(predicted > 0, "no snapshot frees data");
        ensure!(
            freed == u64::from(REPLICAS) * predicted,
            "{freed} bytes for {REPLICAS} copies of {predicted}"
        );
        Ok(())
    })
}

/// A rollback makes clones, and the prediction leaves out the blocks that clones share. A resync copies such blocks apart,
/// so only the replica that was asked must free the predicted bytes.
pub fn verify_deletion_with_clones(cluster: &HostCluster, volume: &mut ModeledVolume) -> Result<()> {
    let Deletion { predicted, size, freed } = delete_largest(cluster, volume)?;
    volume.step("compare the freed space with the prediction", |_, _| {
        let expected = predicted..=u64::from(REPLICAS) * size;
        ensure!(expected.contains(&freed), "{freed} bytes instead of {expected:?}");
        Ok(())
    })
}
