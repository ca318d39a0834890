//! VMs over the life of their hosts and owners. Their disks are empty, and they boot nothing.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

const IMAGE: &str = r#"sed -i '1i stop_timeout = "1s"' /mnt/brickyard/.cluster/config/machines.toml
    truncate -s 1M empty; brickyard image import empty --raw --name empty"#;
/// A QEMU on a KVM that runs the probe's instructions, but lacks features of an ordinary processor.
const POOR_KVM: &str = r#"mknod -m 666 /dev/kvm c 1 3; cat >/usr/local/bin/qemu-system-x86_64 <<'END'
#!/bin/bash
case "$*" in
  *"-accel kvm"*enforce*) echo "qemu: Host doesn't support requested features" >&2; exit 1;;
  *"-accel kvm"*) exit 43;;
esac
exec /usr/bin/qemu-system-x86_64 "$@"
END
chmod +x /usr/local/bin/qemu-system-x86_64"#;

fn place(name: &str) -> String {
    format!("brickyard vm list | awk '$1 == \"{name}\"' | grep -w running")
}

#[test]
fn vms_outlast_maintenance_a_restart_and_a_crash_of_their_host() -> Result<()> {
    let mut hosts = Fresh::bare(1, 1)?;
    hosts.renumber("server1", "fd00:77::1/64")?;
    hosts.renumber("node1", "fd00:77::2/64")?;
    ["server1", "node1"].iter().try_for_each(|name| hosts.sh(name, POOR_KVM).map(drop))?;
    hosts.install()?;
    hosts.sh("server1", IMAGE)?;
    let run = "brickyard vm run empty --memory 64M --network none --host node1";
    hosts.sh("server1", &format!("{run} --name moved; brickyard host maintenance node1"))?;
    let listed = hosts.sh(
        "server1",
        &format!("brickyard vm restart moved >&2; {}; brickyard vm show moved", place("moved")),
    )?;
    ensure!(listed.contains("server1") && listed.contains("tcg"), "{listed}");

    hosts.sh("server1", &format!("brickyard host maintenance node1 --end; {run} --name back --autostart"))?;
    hosts.sh("server1", "brickyard vm clone back twin; cd /mnt/brickyard/.cluster/vms; grep twin twin/vm.toml; brickyard vm start twin")?;
    hosts.crash("node1")?;
    hosts.boot("node1")?;
    hosts.until("node1", "grep -las qemu-system /proc/[0-9]*/cmdline | while read -r file; do [ ${file%/*}/ns/uts -ef /proc/self/ns/uts ] && tr -d '\\0' <$file; done", "back")?;
    hosts.until("server1", &place("back"), "node1")
}

#[test]
fn a_user_has_further_groups_is_locked_and_leaves_no_work() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    hosts.sh("server1", &format!("{IMAGE}; brickyard user add ann --groups lab,gpu"))?;
    hosts.until("node1", "id -Gn ann | tr ' ' '\\n' | sort | xargs", "gpu lab")?;
    hosts.sh("server1", "brickyard user add ann --groups lab")?;
    hosts.until("node1", "id -Gn ann | grep -c gpu", "0")?;
    let expiry = "echo expires $(getent shadow ann | cut -d: -f8).";
    hosts.sh("server1", "brickyard user lock ann")?;
    hosts.until("node1", expiry, "expires 2.")?;
    hosts.sh("server1", "brickyard user unlock ann")?;
    hosts.until("node1", expiry, "expires .")?;

    hosts.until("server1", "id -un ann", "ann")?;
    hosts.sh_as("server1", "ann", "qsub -b y sleep 1000; qsub -h -b y true; brickyard vm run empty --name db --memory 64M --network none")?;
    let refusal = hosts.refusal("server1", "brickyard user remove ann")?;
    ensure!(refusal.contains("2 jobs (1, 2) and 1 running VM (db)"), "{refusal}");
    hosts.sh("server1", "brickyard user remove ann --end-work")?;
    hosts.until("server1", "echo left: $(qstat -u '*') $(brickyard vm list | grep -w running).", "left: .")
}
