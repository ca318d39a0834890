//! The modes of our directories and logs, and the options of the mount.

use anyhow::Result;
use brickyard_tests::fresh::Fresh;

use super::same;

const STOP: &str = "systemctl stop brickyard-{agent,node,dashboard,master} /mnt/brickyard";

#[test]
fn directories_and_logs_that_were_open_are_closed() -> Result<()> {
    let mut hosts = Fresh::installed(1, 0)?;
    let dirs = "/srv/brickyard/{namespace,disk1} /var/lib/brickyard/agent{,/runs} /var/log/brickyard";
    let log = "/var/log/brickyard/mnt-brickyard.log";
    let open = format!("chmod 755 {dirs}; chmod 644 {log}");
    let modes = format!("stat -c %a {dirs} {log} | xargs");
    let closed = "700 700 711 711 700 600";
    same(&hosts.sh("server1", &modes)?, closed)?;

    hosts.sh("server1", &format!("{STOP} brickyard-{{brick@disk1,namespace}}; {open}"))?;
    hosts
        .sh("server1", "systemctl start brickyard-{namespace,brick@disk1} /mnt/brickyard brickyard-agent")?;
    hosts.until("server1", &modes, closed)?;

    hosts.sh("server1", &format!("{open}; brickyard upgrade mount /mnt/brickyard"))?;
    same(&hosts.sh("server1", &modes)?, "755 755 755 755 700 600")
}

#[test]
fn set_id_programs_and_devices_work_only_on_request() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    hosts.add_user("ann")?;
    hosts.sh("server1", "cd /mnt/brickyard; install -m 4755 /usr/bin/id id; mknod -m 666 null c 1 3")?;
    let effects = "cd /mnt/brickyard; echo $(./id -un) $(cat null 2>/dev/null && echo open || echo closed)";
    for name in ["server1", "node1"] {
        hosts.sh(name, "grep ' brickyard .*,nosuid,nodev,' /etc/fstab")?;
        same(&hosts.sh_as(name, "ann", effects)?, "ann closed")?;
    }
    hosts.sh("node1", STOP)?;
    for (mount, expected) in [
        // The line of an earlier release.
        ("sed -i s/,nosuid,nodev// /etc/fstab; mount /mnt/brickyard", "ann closed"),
        ("mount /mnt/brickyard; mount -o remount,ro /mnt/brickyard", "ann closed"),
        ("mount -o dev /mnt/brickyard", "ann open"),
        ("mount /mnt/brickyard; mount -o remount,suid,dev /mnt/brickyard", "root open"),
        ("sed -i s/x-brickyard/x-brickyard,suid/ /etc/fstab; mount -a", "root closed"),
        ("mount -o nosuid /mnt/brickyard", "ann closed"),
        ("brickyard join; grep ,suid,nodev, /etc/fstab", "root closed"),
    ] {
        hosts.sh("node1", mount)?;
        let found = hosts.sh_as("node1", "ann", effects)?;
        same(&format!("{mount}: {found}"), &format!("{mount}: {expected}"))?;
        hosts.sh("node1", STOP)?;
    }
    Ok(())
}
