//! The program on old processors, which QEMU emulates.
#![cfg(target_arch = "x86_64")]

use anyhow::{Context, Result, ensure};
use brickyard_tests::Run;
use brickyard_tests::cluster::{Workshop, binary};
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;

/// x86-64-v2 and nothing more: no AES, PCLMULQDQ or AVX.
const OLDEST: &str = "Nehalem";

fn emulator() -> Result<String> {
    let tools =
        std::env::var("BRICKYARD_TOOLS").context("BRICKYARD_TOOLS is not set: run `./dev test --soak`")?;
    Ok(format!("{tools}/qemu-x86_64-static"))
}

#[test]
fn a_processor_below_x86_64_v2_gets_a_message() -> Result<()> {
    for (model, missing) in [("qemu64", "ssse3 sse4_1 sse4_2 popcnt"), ("Nehalem,-popcnt", "popcnt")] {
        let done = Run::new(emulator()?).args(["-cpu", model]).arg(binary()?).arg("--version").run()?;
        let said = done.exited_with(&[1])?.error_text();
        ensure!(said.contains(&format!("x86-64-v2 processor, and this one lacks: {missing}\n")), "{said}");
    }
    Ok(())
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
