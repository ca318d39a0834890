//! The guest's mount beside one on this machine's kernel.

use anyhow::{Result, ensure};
use brickyard_tests::Run;
use brickyard_tests::fleet::WORK;

use super::site::{Site, script_path};
use super::stock::LIMIT;

/// `tests/stock/calls.py` has the comparisons.
pub fn the_mount_agrees_with_one_on_another_kernel(site: &Site) -> Result<()> {
    let dir = format!("{WORK}/calls-{}", site.linux);
    site.admin().sh(&format!("mkdir {dir}"))?;
    let compare = Run::new("/usr/bin/python3").arg(script_path("calls.py")).arg("compare");
    let compare = compare.arg(site.admin().machine.path(&dir)).arg(&dir);
    let report = compare.args(site.stock.enter()).arg("python3 -S calls.py").limit(2 * LIMIT).ok()?.text();
    let (passed, failed): (Vec<&str>, Vec<&str>) = report.lines().partition(|line| line.starts_with("ok "));
    ensure!(failed.is_empty() && !passed.is_empty(), "{} pass, but:\n{}", passed.len(), failed.join("\n"));
    Ok(())
}
