//! VMs in a cluster that is half upgraded.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::fleet::ROOT;
use brickyard_tests::guests::hardware_of;
use brickyard_tests::managed::{AGENT, MASTER, Managed};

/// A master refuses until it has a heartbeat of the target, also after a restart of the target's agent.
fn migrate(to: &str) -> String {
    format!(
        "until said=$(brickyard vm migrate a {to} 2>&1); do
             echo \"$said\" >&2
             [[ $said = *'the master is new'* || $said = *'agent does not answer'* ]] || exit 1
             sleep 1
         done"
    )
}

#[test]
#[ignore = "needs the last release: ./dev test --upgrade"]
fn a_vm_keeps_its_hardware_between_hosts_of_both_releases() -> Result<()> {
    let old = std::env::var_os("BRICKYARD_RELEASED_BIN").context("run `./dev test --upgrade`")?;
    let mut cluster = Managed::start(Path::new(&old), 1, 2)?;
    cluster.sh("server1", &format!("echo \"accelerator = 'tcg'\" >{ROOT}/config/machines.toml"))?;
    cluster.until("server1", &format!("cat {ROOT}/master/settings.accepted"), "tcg")?;
    cluster.sh("node1", "truncate -s 1M /srv/blank; brickyard image import /srv/blank --name blank")?;
    cluster.sh("node1", "brickyard vm run blank --name a --memory 64M --host node1 --wait")?;
    let hardware = cluster.sh("node1", &hardware_of("a"))?;
    ensure!(hardware.contains("virtio-net-pci"), "{hardware}");

    for (machine, unit) in [("server1", MASTER), ("node2", AGENT)] {
        cluster.install(machine, &binary()?)?;
        cluster.systemctl(machine, "restart", unit)?;
    }
    cluster.until("server1", "brickyard qhost -F vm_accelerator", "vm_accelerator=tcg")?;
    cluster.sh("server1", &migrate("node2"))?;
    ensure!(cluster.sh("node2", &hardware_of("a"))? == hardware);
    cluster.until("server1", "brickyard vm show a --json", "\"accelerator\":\"tcg\"")?;

    // The old program on node1 reads all that the new one writes.
    cluster.sh("node1", &migrate("node1"))?;
    ensure!(cluster.sh("node1", &hardware_of("a"))? == hardware);
    cluster.sh("server1", "brickyard vm run blank --name b --memory 64M --host node1")?;
    cluster.sh("node1", "brickyard vm delete a b")?;
    cluster.finish()
}
