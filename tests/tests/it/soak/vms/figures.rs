//! The figures of `./dev bench vms`. They are measured with the default timeouts.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::figure;
use brickyard_tests::fleet::{Fleet, Node};
use brickyard_tests::guests::{BLANK, SMALL};
use brickyard_tests::test_dir::setting;

const ROUNDS: usize = 3;

fn timed(node: &Node, what: &str, script: &str) -> Result<()> {
    let begun = Instant::now();
    node.patiently(script)?;
    figure::record(what, begun.elapsed().as_secs_f64(), "s")
}

fn used_mib(node: &Node) -> Result<f64> {
    Ok(node.sh("sync; df --output=used -BM /srv/brickyard | tr -dc 0-9")?.parse()?)
}

#[test]
#[ignore = "a benchmark"]
fn starts() -> Result<()> {
    let fleet = Fleet::for_vms(1, "", SMALL)?;
    let node = &fleet.nodes[0];
    for data_mib in [1024, setting("BRICKYARD_IMAGE_MIB", 10_240)?] {
        let bytes = format!("yes | head -c {data_mib}M; head -c {}M /dev/zero", 10_240 - data_mib);
        node.patiently(&format!("({bytes}) | brickyard image import /dev/stdin --name large"))?;
        for _ in 0..ROUNDS {
            timed(
                node,
                &format!("vm run, 10 GiB image with {data_mib} MiB of data"),
                "brickyard vm run large --name x",
            )?;
            node.patiently("brickyard vm delete x")?;
            node.until_nothing_is_left()?;
        }
        node.patiently("brickyard image delete large")?;
    }
    fleet.finish()
}

/// The host has too few slots for the lab, so `--wait` leaves the time to the disks.
#[test]
#[ignore = "a benchmark"]
fn disks_of_a_lab() -> Result<()> {
    let fleet = Fleet::for_vms(1, "", SMALL)?;
    let node = &fleet.nodes[0];
    node.patiently(
        "(yes | head -c 1G; head -c 9G /dev/zero) | brickyard image import /dev/stdin --name large",
    )?;
    for (image, about) in [(SMALL, "the small guest"), ("large", "10 GiB with 1 GiB of data")] {
        let before = used_mib(node)?;
        let create = format!(
            "brickyard lab create --image {image} --count 30 --cpus 5 --wait &
             until [ $(brickyard vm list | grep -c ' waiting ') = 30 ]; do sleep 0.1; done; kill $!"
        );
        timed(node, &format!("30 disks of {about}"), &create)?;
        figure::record(&format!("their space on both replicas, {about}"), used_mib(node)? - before, "MiB")?;
        node.patiently("brickyard lab delete")?;
        node.until_nothing_is_left()?;
    }
    fleet.finish()
}

#[test]
#[ignore = "a benchmark"]
fn failover() -> Result<()> {
    let mut fleet = Fleet::for_vms(1 + ROUNDS, "", BLANK)?;
    for victim in 1..=ROUNDS {
        fleet.nodes[0].sh(&format!("brickyard vm run blank --name x --ha --host node{victim}"))?;
        let begun = Instant::now();
        fleet.nodes[victim].crash()?;
        fleet.nodes[0].until(&format!("brickyard vm list | grep -v node{victim}"), "running")?;
        figure::record("a host dies until its VM runs elsewhere", begun.elapsed().as_secs_f64(), "s")?;
        fleet.nodes[0].sh("brickyard vm delete x")?;
        fleet.nodes[victim].remount()?;
    }
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

/// The pause is the longest gap between the answers to a third host's pings, which are 5 ms apart.
#[test]
#[ignore = "a benchmark"]
fn migration() -> Result<()> {
    let fleet = Fleet::for_vms(3, "", SMALL)?;
    let node = &fleet.nodes[0];
    node.patiently(&format!(
        "brickyard vm run {SMALL} --name x --memory 128M --host node1; brickyard vm exec x true"
    ))?;
    for round in 0..2 * ROUNDS {
        let answers = node.patiently(&format!(
            "ping -c 1 10.200.0.2 >&2; stdbuf -oL ping -D -i 0.005 10.200.0.2 & sleep 0.5; brickyard vm migrate x node{} >&2; sleep 1; kill $!",
            2 - round % 2
        ))?;
        let times =
            answers.lines().filter_map(|line| line.strip_prefix('[')?.split_once(']')?.0.parse().ok());
        let times: Vec<f64> = times.collect();
        ensure!(times.len() > 50, "too few answers: {answers}");
        let longest =
            times.windows(2).map(|pair| pair[1] - pair[0]).reduce(f64::max).context("no answers")?;
        figure::record("pause in a live migration", longest * 1e3, "ms")?;
    }
    node.sh("brickyard vm delete x")?;
    fleet.finish()
}
