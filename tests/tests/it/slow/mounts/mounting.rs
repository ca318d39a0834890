//! The mount under `mount(8)` and `umount(8)`.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, LIMIT, Node};
use brickyard_tests::{HostCluster, Shape, wait};
use rustix::process::Signal;

/// Prints the process ID of the newest mount.
const NEWEST: &str = "pgrep --ns $$ --nslist uts --newest -x mount.brickyard";

/// One machine that has a credential, and the directory `/mnt/m`. Also returns the filesystem's source.
fn start() -> Result<(Fleet, String)> {
    let fleet =
        Fleet::on(HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?, &["standard"])?;
    fleet.nodes[0].sh("mkdir /mnt/m")?;
    let source = format!("{}:/work", fleet.storage.namespaces());
    Ok((fleet, source))
}

fn is_mounted(node: &Node) -> Result<bool> {
    Ok(node.script("grep -a ' /mnt/m ' /proc/self/mounts").run()?.exited_with(&[0, 1])?.status.success())
}

#[test]
fn mount_takes_what_other_filesystems_take() -> Result<()> {
    let (fleet, source) = start()?;
    let node = &fleet.nodes[0];
    node.sh(r"mkdir $'/mnt/\xff'; mount -t tmpfs none $'/mnt/\xff'; touch /mnt/m/covered shared")?;
    node.sh(&format!("mount -f -t brickyard {source} /mnt/m"))?;
    ensure!(!is_mounted(node)?, "a dry run has mounted");

    // The empty label makes the name fail without a query.
    let mount = format!("ulimit -Sn 256; mount -t fuse.brickyard retired..invalid,{source} /mnt/m");
    let said = node
        .script(&format!("{mount} -o acl,user_xattr,default_permissions,context=u:r:t:s0"))
        .ok()?
        .error_text();
    ensure!(said.contains("skipping a server: cannot resolve the address \"retired..invalid\""), "{said}");
    ensure!(node.sh("ls /mnt/m")? == "shared");
    let limits = node.sh(&format!("prlimit -p $({NEWEST}) --nofile --noheadings -o SOFT,HARD"))?;
    ensure!(
        matches!(limits.split_whitespace().collect::<Vec<_>>()[..], [soft, hard] if soft == hard),
        "{limits}"
    );
    node.sh("mount -o remount,ro /mnt/m")?;
    ensure!(node.refusal("touch /mnt/m/new")?.contains("Read-only"));
    let busy = node.script("cd /mnt/m; umount /mnt/m").run()?.exited_with(&[32])?.error_text();
    ensure!(busy.contains("busy") && is_mounted(node)?, "{busy}");
    node.sh("umount /mnt/m")?;
    ensure!(node.sh("ls /mnt/m")? == "covered");

    let elsewhere = node.sh(&format!(
        "unshare --mount sleep 600 >/dev/null 2>&1 & other=$!
         until [ $(cat /proc/$other/comm) = sleep ]; do sleep 0.1; done
         mount -N $other -t brickyard {source} /mnt/m
         ls /mnt/m; ls /proc/$other/root/mnt/m
         umount -N $other /mnt/m; kill $other"
    ))?;
    ensure!(elsewhere == "covered\nshared", "{elsewhere}");
    node.until(NEWEST, &node.mount.pid()?.to_string())?;
    fleet.finish()
}

/// The kernel checks a call against its own permissions if it ignores the reply, as it does after a handover.
#[test]
fn the_kernel_has_the_permissions_of_a_new_root() -> Result<()> {
    let (fleet, source) = start()?;
    let node = &fleet.nodes[0];
    for option in ["nobindroot", "bindroot"] {
        node.sh(&format!("mount -t brickyard {source} /mnt/m -o {option}"))?;
        let cached = node.sh("stat --cached=always -c %a /mnt/m")?;
        ensure!(cached == node.sh("stat -c %a /mnt/m; umount /mnt/m")?, "{option}: {cached}");
    }
    fleet.finish()
}

/// autofs lets only the process group of its daemon reach a mount point that is being mounted.
#[test]
fn a_mount_leaves_its_callers_session_once_it_is_mounted() -> Result<()> {
    let (mut fleet, source) = start()?;
    fleet.storage.bricks[0].stop()?;
    let node = &fleet.nodes[0];
    let caller = node.script(&format!("mount -t brickyard {source} /mnt/m -o log=/srv/log")).start()?;
    node.until("cat /srv/log", "no file can be read or written")?;
    let groups = node.sh(&format!("pid=$({NEWEST}); ps -o pgid= $pid $(ps -o ppid= $pid)"))?;
    ensure!(
        matches!(groups.split_whitespace().collect::<Vec<_>>()[..], [one, other] if one == other),
        "{groups}"
    );
    fleet.storage.bricks[0].start()?;
    node.until(&format!("pid=$({NEWEST}); [ $pid = $(ps -o sid= -p $pid) ] && echo leader"), "leader")?;
    drop(caller);
    node.sh("umount /mnt/m")?;
    fleet.finish()
}

#[test]
fn umount_waits_for_the_last_flush() -> Result<()> {
    let (fleet, source) = start()?;
    let node = &fleet.nodes[0];
    node.sh("head -c 300000 /dev/urandom >/srv/data")?;
    for option in ["defaults", "_netdev"] {
        // Files in a delegated directory are closed before they are stored.
        node.sh(&format!(
            "mount -t brickyard {source} /mnt/m -o {option}; pid=$({NEWEST}); dir=/mnt/m/{option}
             mkdir $dir; for n in $(seq 50); do cp /srv/data $dir/$n; done
             tee $dir/{{51..100}} </srv/data >/dev/null
             umount /mnt/m; kill -KILL $pid || true
             for n in $(seq 100); do cmp /srv/data {option}/$n; done"
        ))?;
    }
    fleet.finish()
}

#[test]
fn mount_all_replaces_a_dead_mount() -> Result<()> {
    let (fleet, source) = start()?;
    let node = &fleet.nodes[0];
    let mount_all = "mount -a --fstab /srv/fstab";
    node.sh(&format!(
        "echo '{source} /mnt/m brickyard _netdev 0 0' >/srv/fstab; {mount_all}; {mount_all}; touch shared"
    ))?;
    node.sh(&format!("kill -KILL $({NEWEST})"))?;
    node.until("findmnt -n -o SOURCE /mnt/m", "dead")?;
    ensure!(node.refusal("touch /mnt/m/local")?.contains("not connected"));
    ensure!(node.sh(&format!("{mount_all}; ls /mnt/m; umount /mnt/m"))? == "shared");
    ensure!(!is_mounted(node)?, "the dead mount is still there");
    fleet.finish()
}

/// The mount point is shared with another mount namespace, as under systemd.
#[test]
fn a_crash_never_shows_the_directory_below_the_mount() -> Result<()> {
    let (fleet, source) = start()?;
    let node = &fleet.nodes[0];
    for root in ["bindroot", "nobindroot"] {
        let sources = node.sh(&format!(
            "mount --make-shared /mnt; unshare --mount --propagation slave sleep 600 >/dev/null 2>&1 & other=$!
             for round in $(seq 10); do
               mount -t brickyard {source} /mnt/m -o {root}
               rm -f /srv/stop; until [ -e /srv/stop ]; do true >/mnt/m/local || true; done 2>/dev/null & writer=$!
               kill -KILL $({NEWEST})
               until [ \"$(findmnt -no SOURCE /mnt/m)\" = dead ]; do sleep 0.05; done
               touch /srv/stop; wait $writer
             done
             findmnt --task $other -no SOURCE /mnt/m; kill $other; umount /mnt/m; ls /mnt/m"
        ))?;
        ensure!(sources == "dead", "{root}: {sources}");
    }
    fleet.finish()
}

#[test]
fn a_bound_root_is_mounted_upgraded_and_unmounted_like_any_other() -> Result<()> {
    let (fleet, source) = start()?;
    let node = &fleet.nodes[0];
    let mount_all = "mount -a --fstab /srv/fstab";
    node.sh(&format!(
        "echo '{source} /mnt/m brickyard _netdev,nosuid,bindroot 0 0' >/srv/fstab; echo old >shared
         {mount_all}; {mount_all}; mount -o remount,ro /mnt/m"
    ))?;
    let listed = node.sh("findmnt -rn -o FSROOT,FSTYPE,VFS-OPTIONS /mnt/m")?;
    ensure!(
        listed.starts_with("/bindroot fuse.brickyard ro,nosuid") && listed.lines().count() == 1,
        "{listed}"
    );
    // systemd unmounts a filesystem with this option before it stops the network.
    ensure!(node.sh("findmnt --mtab -n -o OPTIONS /mnt/m")?.contains("_netdev"));
    let other = node.script(&format!("mount -t brickyard {source}/other /mnt/m -o bindroot")).run()?;
    ensure!(other.exited_with(&[32])?.error_text().contains("already"));

    // The mount lowers the kernel's size through its private directory.
    let read = node.sh(
        "mount -o remount,rw /mnt/m; exec 3</mnt/m/shared; cat /mnt/m/shared; brickyard upgrade mount /mnt/m >&2
         printf n >shared; cat <&3",
    )?;
    ensure!(read == "old\nn", "{read}");

    node.sh(&format!("kill -KILL $({NEWEST})"))?;
    node.until("findmnt -n -o SOURCE /mnt/m", "dead")?;
    node.sh(&format!(
        "{mount_all}; pid=$({NEWEST}); head -c 300000 /dev/urandom >/srv/data
         mkdir /mnt/m/dir; tee /mnt/m/dir/{{1..20}} </srv/data >/dev/null
         umount /mnt/m; kill -KILL $pid || true
         for n in $(seq 20); do cmp /srv/data dir/$n; done"
    ))?;
    ensure!(!is_mounted(node)?, "a mount is left");
    fleet.finish()
}

/// Containers lack `CAP_DAC_READ_SEARCH`. The kernel grants `F_SETLEASE` to the owner that it has cached.
#[test]
fn a_mount_in_a_container_refreshes_its_open_files() -> Result<()> {
    let (fleet, source) = start()?;
    fleet.nodes[0].sh(&format!(
        "setpriv --bounding-set -dac_read_search mount -t brickyard {source} /mnt/m
         touch shared; chown 7 shared; exec 3</mnt/m/shared; chown 8 shared
         timeout 40 sh -c 'until [ $(stat --cached=always -L -c %u /proc/self/fd/3) = 8 ]; do sleep 0.05; done'
         exec 3<&-; umount -l /mnt/m"
    ))?;
    fleet.finish()
}

#[test]
fn a_mount_follows_the_name_of_its_server() -> Result<()> {
    let (mut fleet, _) = start()?;
    let (node, storage) = (&fleet.nodes[0], &mut fleet.storage);
    let old = storage.namespace.host().address();
    node.sh(&format!("echo '{old} server' >/srv/hosts; mount --bind /srv/hosts /etc/hosts; mount -t brickyard server:/work /mnt/m"))?;
    // The mount misses the whole change of the servers.
    let pid = node.sh(NEWEST)?;
    node.sh(&format!("kill -STOP {pid}"))?;
    storage.add_member(1)?;
    let new = storage.members[0].host().address();
    for order in
        [["namespace", "lead", &format!("{new}:7000")], ["namespace", "remove", &format!("{old}:7000")]]
    {
        wait::until_true(order[1], LIMIT, || Ok(storage.admin(&order)?.run()?.status.success()))?;
    }
    storage.namespace.signal(Signal::KILL)?;
    // The machine's first mount knows only the old address, and may have missed the change too. These scripts avoid it.
    let bash = |script: &str| node.machine.run("bash").args(["-ec", script]).limit(LIMIT);
    bash(&format!("echo '{new} server' >/srv/hosts; kill -CONT {pid}")).ok()?;
    wait::until_true("the mount reaches the new server", LIMIT, || {
        Ok(bash("mkdir -p /mnt/m/new && ls /mnt/m").run()?.text().contains("new"))
    })
}
