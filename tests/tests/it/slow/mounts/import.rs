//! A cold mount serves the calls of Python's `import numpy` with few round trips in turn.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use brickyard_tests::hardware::{Hardware, Impairment};
use brickyard_tests::kernel::Mapping;
use brickyard_tests::{HostCluster, Run, Shape, figure, metrics, seed};

const ROUND_TRIP: Duration = Duration::from_millis(30);
const SITE: &str = "env/lib/python/site-packages";
const LIBRARY_BYTES: usize = 8 << 20;

/// A directory of modules, with the numbers of one in NumPy 2.4.
struct Package {
    path: &'static str,
    /// Each module has a source and a stub, and a compiled file in a subdirectory.
    modules: u64,
    imported: u64,
}

/// In the order of their first import.
const PACKAGES: [Package; 8] = [
    Package { path: "hack", modules: 2, imported: 1 },
    Package { path: "numpy", modules: 13, imported: 10 },
    Package { path: "numpy/utils", modules: 4, imported: 3 },
    Package { path: "numpy/core", modules: 33, imported: 26 },
    Package { path: "numpy/lib", modules: 33, imported: 29 },
    Package { path: "numpy/matrixlib", modules: 2, imported: 2 },
    Package { path: "numpy/linalg", modules: 2, imported: 2 },
    Package { path: "numpy/typing", modules: 12, imported: 10 },
];

/// Two of five files are small enough to be inline.
fn content(module: u64) -> Vec<u8> {
    seed::bytes(module, 0, [900, 7000, 3000, 12_000, 6000][module as usize % 5])
}

fn compiled(package: &Path, module: u64) -> PathBuf {
    package.join(format!("cache/{module}.pyc"))
}

fn install(root: &Path) -> Result<()> {
    for package in &PACKAGES {
        let dir = root.join(SITE).join(package.path);
        fs::create_dir_all(dir.join("cache"))?;
        for module in 0..package.modules {
            fs::write(dir.join(format!("{module}.py")), "source")?;
            fs::write(dir.join(format!("{module}.pyi")), "stub")?;
            fs::write(compiled(&dir, module), content(module))?;
        }
    }
    fs::write(root.join("env/config"), "config")?;
    Ok(fs::write(root.join("library"), seed::bytes(1, 0, LIBRARY_BYTES))?)
}

/// The round trips for which a program has waited. A slow machine can only raise the count.
#[derive(Default)]
struct RoundTrips(u32);

impl RoundTrips {
    fn of<T>(&mut self, call: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let result = call();
        self.0 += start.elapsed().div_duration_f64(ROUND_TRIP).round() as u32;
        result
    }
}

/// Makes the calls that Python makes, and returns their round trips. It reads 83 files from 8 directories, and looks up
/// names in 13 more.
fn import(root: &Path) -> Result<u32> {
    let mut trips = RoundTrips::default();
    trips.of(|| fs::read(root.join("env/config")))?;
    trips.of(|| fs::read_dir(root.join(SITE)).map(Iterator::count))?;
    for package in &PACKAGES {
        let dir = root.join(SITE).join(package.path);
        for absent in ["0.cpython.so", "0.abi3.so", "0.so"] {
            ensure!(!trips.of(|| dir.join(absent).try_exists())?);
        }
        for nth in 0..package.imported {
            let module = nth * 7 % package.modules;
            trips.of(|| fs::metadata(dir.join(format!("{module}.py"))))?;
            ensure!(trips.of(|| fs::read(compiled(&dir, module)))? == content(module));
            if nth == 0 {
                trips.of(|| fs::read_dir(&dir).map(Iterator::count))?;
            }
        }
    }
    Ok(trips.0)
}

#[test]
fn a_cold_import_fetches_its_files_ahead() -> Result<()> {
    let hardware = Hardware { round_trip_ms: Some(0), ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(Shape { bricks: 1, replicas: 1 }, 1, hardware)?;
    cluster.start_mount_with(metrics::MOUNT_OPTION)?;
    let root = cluster.mountpoint().to_owned();
    install(&root)?;
    let remount = |cluster: &mut HostCluster| {
        cluster.mount.stop()?;
        cluster.mount.start().map(drop)
    };

    remount(&mut cluster)?;
    let script = "find env -size +1; ls -lR env; cat env/lib/python/site-packages/numpy/lib/cache/1.pyc";
    Run::sh(&format!("({script}) >/dev/null")).cwd(&root).ok()?;
    let ahead = metrics::of_mount(cluster.client(), "readahead_files")?;
    ensure!(ahead == 0, "listings and one read have fetched {ahead} other files");

    let before = cluster.mount.received_bytes()?;
    let library = Mapping::read_only(&File::open(root.join("library"))?, LIBRARY_BYTES)?;
    ensure!(library.read(LIBRARY_BYTES / 2, 8) == seed::bytes(1, LIBRARY_BYTES as u64 / 2, 8));
    drop(library);
    let received = cluster.mount.received_bytes()? - before;
    ensure!(received < 1 << 20, "one page fault has fetched {received} bytes");

    remount(&mut cluster)?;
    // This opens the connections.
    ensure!(fs::read(root.join("library"))?.len() == LIBRARY_BYTES);
    cluster.impair_links(Impairment::between_hosts(ROUND_TRIP, 0.0))?;
    figure::record("a cold import", import(&root)?.into(), "round trips")?;
    let ahead = metrics::of_mount(cluster.client(), "readahead_files")?;
    ensure!(ahead >= 40, "the import has fetched only {ahead} files ahead");
    cluster.finish()
}
