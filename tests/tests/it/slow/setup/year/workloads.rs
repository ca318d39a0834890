//! Events of the things that a site adds to its cluster: a prolog, a service, VMs, GPUs, a backup and a second mount.

use anyhow::{Result, ensure};

use super::site::Site;
use super::trouble::{Step, Trouble};

/// A site's scripts fail on a host that has this file.
const BROKEN: &str = "/var/tmp/broken";
const REMOVE_VM: &str = "brickyard vm stop --force db; brickyard vm delete db; brickyard image delete empty";
const HOSTS_FILE: &str = "/mnt/brickyard/.cluster/config/hosts.toml";
/// `card N` shows the agent a GPU. Its device opens like `/dev/full`.
const CARD: &str = r#"card() {
  mknod -m 666 /dev/nvidia$1 c 1 7; dir=/proc/driver/nvidia/gpus/0000:1$1:00.0; mkdir -p $dir
  printf 'Model: \t\t NVIDIA A100-PCIE-40GB\nDevice Minor: \t %s\nGPU Excluded:\t No\n' $1 >$dir/information
}"#;

fn mend_script(site: &mut Site, machine: &'static str) -> Result<()> {
    site.hosts.sh(machine, &format!("rm {BROKEN}")).map(drop)
}

pub fn prolog_fails(site: &mut Site, machine: &str, desk: &str) -> Result<Trouble> {
    let host = site.name_of(machine).to_owned();
    site.hosts.sh(machine, &format!("touch {BROKEN}"))?;
    site.hosts.sh(desk, &format!("brickyard qconf -mattr queue prolog 'test ! -e {BROKEN}' all.q"))?;
    site.hosts.sh_as(desk, "ann", &format!("brickyard qsub -q all.q@{host} -j y -o /dev/null -b y true"))?;
    Ok(Trouble {
        removal: "brickyard qconf -mattr queue prolog NONE all.q",
        ..Trouble::new(&["queue_error"], [Step::with("Clear the error", mend_script)])
    })
}

pub fn service_fails(site: &mut Site, machine: &str) -> Result<Trouble> {
    let file = format!(
        "command = 'until [ -e {BROKEN} ]; do sleep 1; done; false'\nhosts = ['{}']\nrestart.retry = '1h'",
        site.name_of(machine)
    );
    site.hosts
        .sh(machine, &format!("echo \"{file}\" >app.toml; brickyard service add app.toml; touch {BROKEN}"))?;
    Ok(Trouble {
        removal: "brickyard service remove app",
        ..Trouble::new(&["service_down"], [Step::with("Try again on the hosts", mend_script)])
    })
}

/// The script that starts the VM `db`, whose disk is empty.
fn run_vm(host: &str) -> String {
    format!(
        "truncate -s 1M empty; brickyard image import empty --raw --name empty
         brickyard vm run empty --name db --memory 64M --network none --host {host}"
    )
}

pub fn vm_crashes(site: &mut Site, machine: &str) -> Result<Trouble> {
    let run = run_vm(site.name_of(machine));
    site.hosts.sh(machine, &format!("{run}; kill -KILL $(pgrep --ns $$ --nslist uts '^qemu-system')"))?;
    Ok(Trouble { removal: REMOVE_VM, ..Trouble::new(&["vm_failed"], [Step::new("Start the VM again")]) })
}

/// The VM's only host is out of service.
pub fn vm_waits(site: &mut Site, machine: &str) -> Result<Trouble> {
    let host = site.name_of(machine);
    let script = format!("brickyard qmod -d '*@{host}'; {{ {} --wait; }} >/dev/null 2>&1 &", run_vm(host));
    site.hosts.sh(machine, &script)?;
    let enable = |site: &mut Site, machine, shown: &str| {
        ensure!(shown.contains("disabled"), "the cause is not named:\n{shown}");
        site.hosts.sh(machine, &format!("brickyard qmod -e '*@{}'", site.name_of(machine))).map(drop)
    };
    let show = Step { after: enable, ..Step::of("vm_waits", "Show the cause") };
    Ok(Trouble { removal: REMOVE_VM, ..Trouble::new(&["vm_waits"], [show]) })
}

/// The host has two cards in its settings, and one after a restart of its agent.
pub fn gpu_is_lost(site: &mut Site, machine: &str) -> Result<Trouble> {
    let lose = format!(
        "{CARD}; mount -t tmpfs none /proc/driver; card 0; systemctl restart brickyard-agent
         cp {HOSTS_FILE} hosts.toml; printf '[[host]]\\nname = \"{}\"\\nresources = {{ gpu = 2 }}\\n' >>{HOSTS_FILE}",
        site.name_of(machine)
    );
    site.hosts.sh(machine, &lose)?;
    let repair = |site: &mut Site, machine| site.hosts.sh(machine, &format!("{CARD}; card 1")).map(drop);
    Ok(Trouble {
        removal: "cp hosts.toml /mnt/brickyard/.cluster/config; umount /proc/driver; rm /dev/nvidia?
                  systemctl restart brickyard-agent",
        ..Trouble::new(&["gpus_missing"], [Step::with("Repair the card", repair)])
    })
}

pub fn backup_is_late(site: &mut Site, machine: &str) -> Result<Trouble> {
    site.hosts.sh(machine, "brickyard backup /mnt/brickyard/shared /var/tmp/backup --alert-after 2s")?;
    Ok(Trouble::new(&["backup_late"], [Step::new("Run it again"), Step::new("no longer in use")]))
}

/// A second mount has the wrong clock, because all hosts share the kernel's. A stand-in for `timedatectl` corrects it.
pub fn clock_is_wrong(site: &mut Site, machine: &str) -> Result<Trouble> {
    let script = r#"echo +120 >/srv/clock; mkdir /mnt/second
        printf '#!/bin/sh\n[ "$*" = "set-ntp true" ] && echo +0 >/srv/right && mv /srv/right /srv/clock\n' |
          install /dev/stdin /usr/local/bin/timedatectl
        LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME_TIMESTAMP_FILE=/srv/clock FAKETIME_NO_CACHE=1 \
          FAKETIME_DONT_FAKE_MONOTONIC=1 mount.brickyard $(findmnt -sno SOURCE /mnt/brickyard) /mnt/second \
          -o cred=/etc/brickyard/client.cred"#;
    site.hosts.sh(machine, script)?;
    Ok(Trouble {
        removal: "umount /mnt/second; rmdir /mnt/second",
        ..Trouble::new(&["clock_skew"], [Step::new("Synchronize the clock")])
    })
}
