//! Debian with the program installed, for hosts that run a real systemd.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};

use super::{Device, Hardware, LIMIT, SMALL_SYSTEM_MIB};
use crate::cluster::binary;
use crate::machine::Machine;
use crate::run::Run;
use crate::wait;

/// Makes a system disk in the working directory. The stand-in for `systemctl` is never called, so its directory stays empty.
const FORMAT: &str = r#"
mkdir -p srv/systemctl files/upper/etc; echo $NAME >files/upper/etc/hostname
tr -d - </proc/sys/kernel/random/uuid >files/upper/etc/machine-id
mkfs.ext4 -q -m 0 -d files sda ${MIB}M
"#;

/// The read-only directories of the hosts' roots.
#[derive(Debug)]
pub struct Debian(String);

fn copy_devices(disks: &BTreeMap<String, Device>, dir: &Path) -> Result<()> {
    Run::sh("rm -rf dev; mkdir dev; cp -a /dev/fuse dev").cwd(dir).ok()?;
    let copy = |(link, disk): (&String, &Device)| {
        Run::sh(&format!("cp -a {0} dev; ln -s {0} dev/{link}", disk.0)).cwd(dir).ok().map(drop)
    };
    disks.iter().try_for_each(copy)
}

impl Debian {
    /// Installs the program in `dir`.
    pub fn new(dir: &Path) -> Result<Debian> {
        let tools = std::env::var("BRICKYARD_TOOLS")
            .context("BRICKYARD_TOOLS is not set: run `./dev test --soak`")?;
        Run::new(binary()?).args(["install", "--destdir"]).arg(dir).limit(LIMIT).ok()?;
        Ok(Debian(format!("{}:{tools}/../debian-root", dir.display())))
    }

    /// Boots a host whose system disk is in `dir`, or is made there.
    pub fn boot(&self, name: &str, hardware: &Hardware, dir: &Path) -> Result<Machine> {
        if !dir.join("sda").exists() {
            Run::sh(FORMAT).env("NAME", name).env("MIB", SMALL_SYSTEM_MIB.to_string()).cwd(dir).ok()?;
        }
        copy_devices(&hardware.disks, dir)?;
        let machine = Machine::boot(name, &hardware.card, &self.0, dir)?;
        let has_begun =
            || Ok(machine.run("systemctl").args(["is-active", "sysinit.target"]).run()?.status.success());
        wait::until_true(&format!("{name} boots"), LIMIT, has_begun)?;
        Ok(machine)
    }
}
