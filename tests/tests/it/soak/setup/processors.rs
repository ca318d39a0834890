//! The program on old processors, which QEMU emulates.
#![cfg(target_arch = "x86_64")]

use anyhow::{Context, Result};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;

/// QEMU's default model has no SSSE3, SSE4, POPCNT, AES, PCLMULQDQ or AVX.
const OLDEST: &str = "qemu64";

fn emulator() -> Result<String> {
    let tools =
        std::env::var("BRICKYARD_TOOLS").context("BRICKYARD_TOOLS is not set: run `./dev test --soak`")?;
    Ok(format!("{tools}/qemu-x86_64-static"))
}

#[test]
fn a_cluster_stores_files_on_the_oldest_processor() -> Result<()> {
    let (workshop, mut world) = (Workshop::new()?, World::new()?);
    let mut machine = Machine::new("old", &world.host()?, workshop.path())?;
    // With --shared, the mount reaches the servers over TLS. The emulator has no io_uring.
    let command = format!(
        "BRICKYARD_DISK_IO=threads {} -cpu {OLDEST} /usr/local/bin/brickyard up --data /srv/brickyard/data \
         --mount /mnt/brickyard --no-scheduler --shared --listen 127.0.0.1:7000",
        emulator()?
    );
    machine.shell(
        "mkdir /srv/files; for size in 3K 2M; do head -c $size /dev/urandom >/srv/files/$size; done",
    )?;
    for script in [
        "cp -r /srv/files /mnt/brickyard; sync /mnt/brickyard/files/*",
        "diff -r /srv/files /mnt/brickyard/files",
    ] {
        let mut up = machine.program("env", &command);
        up.start()?;
        machine.shell(script)?;
        up.stop()?;
    }
    Ok(())
}
