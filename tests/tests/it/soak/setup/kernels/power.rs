//! Power failures under writers that sync. `tests/stock/writer.py` writes and verifies the data.

use std::sync::mpsc::Receiver;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::WORK;
use brickyard_tests::hosts::Process;

use super::site::{Site, script_path};
use super::stock::LIMIT;

/// The number of records that a writer syncs before the power may fail.
const RECORDS: u32 = 20;
/// Starts a cluster on the guest's own disk.
const UP: &str = "mkdir -p /mnt/own
    systemd-run --unit own brickyard up --data /srv/own --mount /mnt/own --bricks 1 --replicas 1 --no-scheduler --no-dashboard
    until mountpoint --quiet /mnt/own; do systemctl is-active own; sleep 2; done";

/// A writer in the guest.
pub struct Writer {
    dir: String,
    process: Process,
    counts: Receiver<String>,
}

impl Writer {
    fn start(site: &Site, dir: String) -> Result<Writer> {
        let mut process = site.stock.process(&format!("python3 -S writer.py write {dir}"));
        let counts = process.spawn()?;
        for _ in 0..RECORDS {
            counts.recv_timeout(LIMIT).with_context(|| process.log().tail(20))?;
        }
        Ok(Writer { dir, process, counts })
    }

    /// The arguments that verify every record that it had reported when the power failed.
    fn verification(mut self) -> Result<String> {
        // 255: ssh has lost its connection. A writer that has failed by itself exits with 1.
        let code = self.process.ended_with()?;
        ensure!(code == 255, "the writer has ended with {code}:\n{}", self.process.log().tail(20));
        let count = self.counts.iter().last().unwrap_or_else(|| RECORDS.to_string());
        Ok(format!("verify {} {count}", self.dir))
    }
}

pub fn write_to_the_cluster(site: &Site) -> Result<Writer> {
    Writer::start(site, format!("{WORK}/power-{}", site.linux))
}

pub fn write_to_servers_in_the_guest(site: &Site) -> Result<Writer> {
    site.stock.sh(UP)?;
    Writer::start(site, "/mnt/own/power".to_owned())
}

pub fn the_cluster_has_all_synced_data(site: &Site, writer: Writer) -> Result<()> {
    let script = std::fs::read(script_path("writer.py"))?;
    let verify = site.admin().script(&format!("/usr/bin/python3 - {}", writer.verification()?));
    verify.stdin(script).limit(LIMIT).ok().map(drop)
}

/// The namespace server and the brick have lost their page cache too.
pub fn the_guests_servers_have_all_synced_data(site: &Site, writer: Writer) -> Result<()> {
    site.stock
        .sh(&format!("{UP}\npython3 -S writer.py {}\nsystemctl stop own", writer.verification()?))
        .map(drop)
}
