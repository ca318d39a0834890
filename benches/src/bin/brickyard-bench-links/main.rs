//! `brickyard-bench-links [--mbit N] [--packet-kib N] [--mib N] [--rounds N] [--readers N] [--only writer|readers]`: see [`links`]. Needs root.

mod links;

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use brickyard_tests::janitor;
use brickyard_tests::netns::USUAL_PACKET_KIB;

use links::{Plan, Waits};

/// For readers on fast links. With the usual packets, iperf3 alone takes about half of two cores to fill six links of 1 Gbit/s.
const LARGE_PACKET_KIB: u32 = 256;

fn main() -> ExitCode {
    janitor::main("brickyard-bench-links", run)
}

fn run() -> Result<()> {
    let (mut mbit, mut mib, mut rounds, mut count) = (None, None, 3, 6);
    let mut packet_kib = None;
    let (mut writes, mut reads) = (true, true);
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let value = args.next().with_context(|| format!("{arg} wants a value"))?;
        match arg.as_str() {
            "--mbit" => mbit = Some(value.parse().context("--mbit")?),
            "--packet-kib" => packet_kib = Some(value.parse().context("--packet-kib")?),
            "--mib" => mib = Some(value.parse().context("--mib")?),
            "--readers" => count = value.parse().context("--readers")?,
            "--rounds" => rounds = value.parse().context("--rounds")?,
            "--only" if value == "writer" => reads = false,
            "--only" if value == "readers" => writes = false,
            _ => bail!(
                "usage: brickyard-bench-links [--mbit N] [--packet-kib N] [--mib N] [--rounds N] [--readers N] [--only writer|readers]"
            ),
        }
    }
    if writes {
        for (waits, how, usual_mib) in
            [(Waits::AtTheEnd, "at the end", 512), (Waits::EachTime, "after each MiB", 128)]
        {
            let packet_kib = packet_kib.unwrap_or(USUAL_PACKET_KIB);
            let plan = Plan { mbit: mbit.unwrap_or(1000), packet_kib, mib: mib.unwrap_or(usual_mib), rounds };
            for copies in [2, 3] {
                println!(
                    "one writer, {copies} copies, synced {how}, {plan}: {}",
                    links::one_writer(plan, copies, waits)?
                );
            }
        }
    }
    if reads {
        for mbit in mbit.map_or(vec![100, 1000], |mbit| vec![mbit]) {
            let (usual_kib, usual_mib) =
                if mbit < 1000 { (USUAL_PACKET_KIB, 128) } else { (LARGE_PACKET_KIB, 384) };
            let plan = Plan {
                mbit,
                packet_kib: packet_kib.unwrap_or(usual_kib),
                mib: mib.unwrap_or(usual_mib),
                rounds,
            };
            println!("{count} readers, six bricks, {plan}: {}", links::readers(plan, count)?);
        }
    }
    Ok(())
}
