//! The group `streams`: sequential writes and reads of large files, one file for each client.

use std::path::{Path, PathBuf};

use anyhow::Result;
use brickyard_tests::wait;

use super::bench::Bench;
use super::content::Stream;
use super::system::{CLIENTS, Links};
use crate::data::MIB;

/// Measures the rows of the group.
pub fn run(bench: &mut Bench) -> Result<()> {
    write_and_read(bench, "stream", 1)?;
    bench.system.set_links(Links::Unlimited)?;
    for clients in [1, CLIENTS] {
        write_and_read(bench, &format!("unlimited-{clients}"), clients)?;
    }
    bench.system.set_links(Links::Gigabit)
}

/// Measures the rows `NAME-write` and `NAME-read`. The files stay, because deleting them would load the next step.
fn write_and_read(bench: &mut Bench, name: &str, clients: usize) -> Result<()> {
    let file = |client| Ok(bench.create_dir(client, &format!("{name}-{client}"))?.join("file"));
    let files = (0..clients).map(file).collect::<Result<Vec<_>>>()?;
    measure(bench, &format!("{name}-write"), &files, Stream::write_file)?;
    bench.drop_caches()?;
    measure(bench, &format!("{name}-read"), &files, Stream::read_file)
}

fn measure(
    bench: &mut Bench,
    id: &str,
    files: &[PathBuf],
    transfer: fn(&mut Stream, &Path, u64) -> Result<()>,
) -> Result<()> {
    let mib = bench.scale.stream_mib / files.len() as u64;
    let work = (0..).zip(files).map(|(number, file)| {
        let mut stream = Stream::new(number);
        move || transfer(&mut stream, file, mib)
    });
    let work = work.collect();
    let (_, step) = bench.time(|| wait::together(work))?;
    bench.record_throughput(id, mib * MIB * files.len() as u64, step)
}
