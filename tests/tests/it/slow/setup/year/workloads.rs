//! Events of the things that a site adds to its cluster: a prolog, a service, VMs, GPUs, a backup and a mirror.

use anyhow::Result;

use super::site::Site;
use super::trouble::{Step, Trouble};

/// A site's scripts fail on a host that has this file.
const BROKEN: &str = "/var/tmp/broken";
const MIRROR: &str = "brickyard mirror /mnt/brickyard/project /mnt/brickyard/mirror --alert-after";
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

/// Starts the VM `db`, whose disk is empty.
fn run_vm(site: &mut Site, machine: &str) -> Result<()> {
    let run = format!(
        "truncate -s 1M empty; brickyard image import empty --raw --name empty
         brickyard vm run empty --name db --memory 64M --network none --host {}",
        site.name_of(machine)
    );
    site.hosts.sh(machine, &run).map(drop)
}

pub fn vm_crashes(site: &mut Site, machine: &str) -> Result<Trouble> {
    run_vm(site, machine)?;
    site.hosts.sh(machine, "kill -KILL $(pgrep --ns $$ --nslist uts '^qemu-system')")?;
    Ok(Trouble {
        removal: "brickyard vm stop --force db; brickyard vm delete db; brickyard image delete empty",
        ..Trouble::new(&["vm_failed"], [Step::new("Start the VM again")])
    })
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

pub fn mirror_lags(site: &mut Site, machine: &str) -> Result<Trouble> {
    let start = format!(
        "cd /mnt/brickyard
         for dir in project mirror; do [ -e $dir ] || {{ mkdir $dir; brickyard volume create $dir; }}; done
         seq 20000 >project/data; {MIRROR} 2s"
    );
    site.hosts.sh(machine, &start)?;
    let run = |site: &mut Site, machine, _: &str| site.hosts.sh(machine, &format!("{MIRROR} 1d")).map(drop);
    Ok(Trouble::new(&["mirror_lag"], [Step { after: run, ..Step::new("Run the mirror again") }]))
}
