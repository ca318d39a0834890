//! Random reads of 4 KiB by `fio`, past the kernel's cache.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::measure::output_of;

const SECONDS: u64 = 3;

/// Reads the first `mib` MiB of a file, with `depth` reads at a time. Returns the reads a second.
pub fn random_reads(path: &Path, depth: u32, mib: u64) -> Result<f64> {
    let mut fio = Command::new("fio");
    fio.args(["--name=random", "--rw=randread", "--bs=4k", "--direct=1", "--ioengine=libaio"])
        .args(["--time_based", "--randrepeat=1", "--output-format=json", "--allow_file_create=0"])
        .arg(format!("--filename={}", path.display()))
        .arg(format!("--iodepth={depth}"))
        .arg(format!("--size={mib}m"))
        .arg(format!("--runtime={SECONDS}"));
    parse(&output_of(&mut fio)?)
}

/// The reads a second in fio's report, which notes may precede.
fn parse(text: &str) -> Result<f64> {
    let start = text.find('{').with_context(|| format!("fio printed no JSON: {text:?}"))?;
    let report: Value = serde_json::from_str(&text[start..]).context("fio's report")?;
    let job = &report["jobs"][0];
    if job["error"].as_i64() != Some(0) {
        bail!("fio reports error {}", job["error"]);
    }
    job["read"]["iops"].as_f64().context("fio reports no rate")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The report is found behind notes; an error in it is one.
    #[test]
    fn reports_are_parsed() {
        let report = "note: hello\n{\"jobs\": [{\"error\": 0, \"read\": {\"iops\": 12.5}, \"write\": {\"iops\": 0.0}}]}\n";
        assert!((parse(report).unwrap() - 12.5).abs() < 1e-9);
        assert!(parse(&report.replace("\"error\": 0", "\"error\": 5")).is_err());
        assert!(parse("fio: no such file").is_err());
    }
}
