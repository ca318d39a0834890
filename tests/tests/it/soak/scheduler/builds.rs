//! A real build as a batch job.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::run::NOBODY;
use brickyard_tests::{Run, sources};

use crate::quick::scheduler::jobs::Lab;

/// A job compiles the LZ4 library, C sources in a tree on the mount, with gcc, and its tests pass.
#[test]
fn a_job_builds_a_c_library_on_the_mount() -> Result<()> {
    let lab = Lab::start(2)?;
    Run::new("cp").arg("-r").arg(sources::lz4()?).arg(lab.work.join("lz4")).ok()?;
    Run::new("chown").args(["-R", "65534:65534"]).arg(lab.work.join("lz4")).ok()?;
    let script = "#$ -N build -cwd -j y -o build.log\nset -e\nmake -j2 -C lz4 lib lz4 CFLAGS=-O1\n\
                  make -C lz4/tests fuzzer CFLAGS=-O1\ncd lz4/tests\n./fuzzer -i100 -s3\n";
    std::fs::write(lab.work.join("build.sh"), script)?;
    let done = lab.q("qsub").args(["-sync", "y", "build.sh"]).limit(Duration::from_secs(300)).run()?;
    let log = lab.read("build.log").unwrap_or_default();
    ensure!(done.status.success(), "{}: {}\n{log}", done.status, done.error_text());
    ensure!(lab.work.join("lz4/lib/liblz4.a").is_file(), "no library: {log}");
    ensure!(std::fs::metadata(lab.work.join("lz4/lib/liblz4.a"))?.uid() == NOBODY);
    lab.finish()
}
