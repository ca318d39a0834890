//! Converted files outlive their old chunks: in salvage, after a drain, and in a namespace from before the conversion.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::cluster::binary;
use brickyard_tests::{Cluster, Options, Run, seed, uncached, wait};

const LIMIT: Duration = Duration::from_secs(120);
/// The grace of the old chunks is 2 minutes.
pub const FREEING_LIMIT: Duration = Duration::from_secs(600);
pub const MIB: usize = 1 << 20;

/// A cluster with a 2+2 pool, and the bytes that its files must have.
pub struct Site {
    pub cluster: Cluster,
    pub files: BTreeMap<&'static str, Vec<u8>>,
}

impl Site {
    pub fn start(bricks: u32) -> Result<Site> {
        let cluster = Cluster::start(Options { bricks: Some(bricks), ..Options::default() })?;
        Ok(Site { cluster, files: BTreeMap::new() })
    }

    pub fn write(&mut self, name: &'static str, offset: usize, len: usize) -> Result<()> {
        let bytes = seed::bytes((offset + len) as u64, 0, len);
        let file =
            File::options().write(true).create(true).truncate(false).open(self.cluster.mount().join(name))?;
        file.write_all_at(&bytes, offset as u64)?;
        let model = self.files.entry(name).or_default();
        model.resize(model.len().max(offset + len), 0);
        model[offset..offset + len].copy_from_slice(&bytes);
        Ok(file.sync_all()?)
    }

    pub fn convert(&self, dir: &str, class: &str, pool: &str) -> Result<()> {
        let dir = self.cluster.mount().join(dir);
        self.cluster.json(&format!("class set {class}"), Some(&dir))?;
        self.cluster.json("class apply --cold", Some(&dir))?;
        let pools = self.cluster.files_by_pool(&dir)?;
        ensure!(pools.keys().eq([pool]), "{} is in {pools:?}", dir.display());
        Ok(())
    }

    pub fn code(&self, dir: &str) -> Result<()> {
        self.cluster.each(&[
            "pool create archive --code 2+2",
            "class create cold --pool default --cold archive --after 30d",
        ])?;
        self.convert(dir, "cold", "archive")
    }

    pub fn verify(&self, root: &Path, read: fn(PathBuf) -> std::io::Result<Vec<u8>>) -> Result<()> {
        for (name, bytes) in &self.files {
            ensure!(
                read(root.join(name)).context(*name)? == *bytes,
                "{name} in {} has other bytes",
                root.display()
            );
        }
        Ok(())
    }

    fn brick(&self, number: u32) -> PathBuf {
        self.cluster.data().join(format!("bricks/{number}"))
    }

    /// Returns the new output.
    pub fn salvage(&self, bricks: &[u32]) -> Result<PathBuf> {
        let out = self.cluster.workshop().dir(&format!("salvaged-{bricks:?}"))?;
        for brick in bricks {
            let run = Run::new(binary()?).arg("salvage").arg(self.brick(*brick)).arg("--out").arg(&out);
            let done = run.run()?.exited_with(&[0, 1])?;
            ensure!(!(done.text() + &done.error_text()).contains("conversion log"), "{done:?}");
        }
        Ok(out)
    }
}

/// After the drain, each group is on all four other bricks.
#[test]
fn coded_files_are_drained_and_salvaged_from_any_two_disks() -> Result<()> {
    let mut site = Site::start(5)?;
    site.cluster.dir("dir")?;
    site.write("dir/one stripe", 0, MIB + 1)?;
    site.write("dir/two stripes", 0, 8 * MIB + 4097)?;
    site.code("dir")?;
    site.cluster.run("brick drain 4 --wait")?.limit(LIMIT).ok()?;
    ensure!(site.cluster.pool("archive")?["survives_bricks"] == 2);
    site.verify(site.cluster.mount(), uncached::read)?;
    site.cluster.each(&["check --data-too"])?;
    // Only the hint of a file with layers has a NUL after its path.
    wait::until_true("the bricks know the names of the coded layers", LIMIT, || {
        let hints: Vec<_> = (0..4)
            .map(|brick| fs::read_to_string(site.brick(brick).join("hints")))
            .collect::<Result<_, _>>()?;
        Ok(site.files.keys().all(|name| hints.iter().all(|hints| hints.contains(&format!(" /{name}\0")))))
    })?;
    site.cluster.stop()?;
    for bricks in [[0, 1], [3, 2]] {
        site.verify(&site.salvage(&bricks)?, fs::read)?;
    }
    site.cluster.finish()
}
