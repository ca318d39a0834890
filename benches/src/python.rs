//! A Python environment with NumPy, which the benchmarks unpack on a mount and import from.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use brickyard_tests::Run;

/// The variable that names a virtual environment with the packages of `benches/requirements.txt`.
const VARIABLE: &str = "BRICKYARD_PYTHON";

/// Packs the environment without its installers, and returns the path of the archive in `dir`.
pub fn pack(dir: &Path) -> Result<PathBuf> {
    let environment = std::env::var_os(VARIABLE)
        .with_context(|| format!("{VARIABLE} must name a Python environment with NumPy: use ./dev bench"))?;
    let archive = dir.join("python.tar");
    let tar = Run::new("tar").arg("cf").arg(&archive).args(["--sort=name", "--owner=0", "--group=0"]);
    let tar = tar.args(["pip*", "setuptools*"].map(|name| format!("--exclude=site-packages/{name}")));
    tar.arg("-C").arg(environment).args(["pyvenv.cfg", "bin/python3", "lib"]).ok()?;
    Ok(archive)
}

/// The command that imports NumPy from an unpacked environment. [`check_import`] verifies its output.
pub fn import(environment: &Path) -> Command {
    let mut command = Command::new(environment.join("bin/python3"));
    command.args(["-I", "-B", "-c", "import numpy; print(numpy.__file__)"]);
    command
}

/// Fails unless the module came from that environment.
pub fn check_import(output: &str, environment: &Path) -> Result<()> {
    ensure!(Path::new(output).starts_with(environment), "NumPy came from {output:?}, and not from the mount");
    Ok(())
}
