//! The installation of emulated machines over the network.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::bare::{Bare, Bus, MAC};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Fleet, Node, ROOT, WORK};
use brickyard_tests::guests::built;
use brickyard_tests::hosts::Process;
use brickyard_tests::machine::Machine;
use brickyard_tests::wait;

const ADDRESS: &str = "10.77.0.240";
const BOOT_LIMIT: Duration = Duration::from_secs(900);

/// A cluster whose first machine has the master and the boot server.
fn start() -> Result<(Fleet, Process)> {
    let mut fleet = Fleet::start(&["standard"])?;
    fleet.start_masters(&[0], "")?;
    let admin = &fleet.nodes[0];
    // Without a router advertisement, iPXE waits 13 s for one.
    admin.sh("ip address add fd77::1/64 dev eth0 nodad; printf 'no-resolv\\nenable-ra\\ndhcp-range=fd77::,ra-only\\ndhcp-lease-max=50\\n' >/srv/more.conf")?;
    let args = format!(
        "boot-server --interface eth0 --root {ROOT} --dnsmasq-config /srv/more.conf {}",
        fleet.credential()
    );
    let mut server = admin.machine.process(&args);
    server.start()?;
    Ok((fleet, server))
}

fn until_listed(admin: &Node, text: &str) -> Result<()> {
    let mut last = String::new();
    let found = wait::until_true(&format!("the node shows {text:?}"), BOOT_LIMIT, || {
        std::thread::sleep(Duration::from_millis(200));
        last = admin.sh("brickyard node list --json")?;
        Ok(last.contains(text))
    });
    found.with_context(|| format!("it shows {last}"))
}

/// The output of a job on the new node.
fn job(admin: &Node, command: &str) -> Result<String> {
    until_listed(admin, r#""state":"up""#)?;
    admin.patiently(&format!("rm -f out; echo '{command}' | brickyard qsub -sync y -cwd -q batch.q -S /bin/sh -o out -j y >&2; cat out"))
}

/// Gives a disk somebody's data, and returns a command that prints the disk's checksum.
fn make_foreign(bare: &Bare, serial: &str) -> Result<String> {
    std::fs::File::options()
        .write(true)
        .open(bare.disk(serial))?
        .write_all_at(b"somebody's filesystem", 1080)?;
    Ok(format!("cksum <'{}'", bare.disk(serial).display()))
}

/// Adds the disk of a node `n2`, which the kernel names first. It differs from `OWN` only in its GUIDs and its record.
fn insert_another_nodes_disk(admin: &Node, bare: &mut Bare) -> Result<()> {
    bare.insert_disk("OTHER", Bus::Virtio, 0)?;
    let (own, other) = (bare.disk("OWN"), bare.disk("OTHER"));
    admin.sh(&format!(
        r#"own='{}' other='{}'; cp --sparse=always "$own" "$other"
           sfdisk -d "$own" | sed '/^label-id/d; s/uuid=[^,]*, //; s/.* : //' | sfdisk -q --wipe never -W never "$other"
           table() {{ sfdisk --disk-id "$1" | tr A-F a-f; }}
           dd if="$own" skip=2040 count=1 status=none | sed "s/$(table "$own")/$(table "$other")/; s/\"n1\"/\"n2\"/" |
             dd of="$other" seek=2040 conv=notrunc status=none"#,
        own.display(),
        other.display()
    ))?;
    Ok(())
}

/// Installs a node on its disk `OWN`, gives it a second image, and boots it without a boot server. `source` has the
/// options of `image build`.
fn life_of_a_node(
    fleet: &Fleet,
    server: &mut Process,
    bare: &mut Bare,
    source: &str,
    sizes: &str,
) -> Result<()> {
    let admin = &fleet.nodes[0];
    admin.write(&format!("{WORK}/post-boot"), "#!/bin/sh\necho $BRICKYARD_GROUP >/run/prepared\n")?;
    // The build uses this host's network, because the cluster's has no route to the packages.
    let build =
        format!("nsenter --net=/proc/{}/ns/net brickyard image build system {source}", std::process::id());
    admin.script(&build).limit(2 * BOOT_LIMIT).ok()?;
    admin.sh(&format!(
        "brickyard node group batch --image system {sizes} --post-boot post-boot --kernel-options 'console=ttyS0 quiet cryptomgr.notests'
         brickyard node add n1 --mac {MAC} --address {ADDRESS} --group batch"
    ))?;
    bare.insert_disk("SCSI-1", Bus::Scsi, 16)?;
    bare.insert_disk("NVME-1", Bus::Nvme, 24)?;
    let checksum = make_foreign(bare, "SCSI-1")?;
    let before = admin.sh(&checksum)?;
    bare.start(true)?;
    until_listed(admin, "(16.0 MiB, QEMU_HARDDISK, serial number SCSI-1; --disk SCSI-1) holds foreign data")?;
    until_listed(admin, "(24.0 MiB, QEMU_NVMe_Ctrl, serial number NVME-1; --disk NVME-1) is empty")?;
    admin.sh("brickyard node set n1 --disk /dev/disk/by-id/virtio-OWN")?;
    until_listed(admin, "writing system-1")?;
    bare.cut_power()?;
    bare.start(true)?;
    ensure!(
        job(admin, "hostname; cat /etc/brickyard/image; grep n1 /etc/hosts")?
            == format!("n1\nsystem-1\n{ADDRESS} n1")
    );
    let kept = admin.sh("brickyard node exec n1 'head -c 1000000 /dev/urandom >/srv/brickyard/kept; touch /etc/old; md5sum </srv/brickyard/kept'")?;

    admin.script(&build).limit(2 * BOOT_LIMIT).ok()?;
    let update = format!(
        "brickyard node group batch --image system; brickyard node update batch {}",
        fleet.credential()
    );
    admin.script(&update).limit(2 * BOOT_LIMIT).ok()?;
    ensure!(job(admin, "cat /etc/brickyard/image /run/prepared; test ! -e /etc/old")? == "system-2\nbatch");
    ensure!(admin.sh("brickyard node exec n1 'md5sum </srv/brickyard/kept'")? == kept);

    admin.sh("brickyard node power off n1")?;
    bare.until_off(BOOT_LIMIT)?;
    server.stop()?;
    insert_another_nodes_disk(admin, bare)?;
    bare.start(false)?;
    ensure!(job(admin, "grep -c brickyard.server /proc/cmdline; cat /etc/brickyard/image")? == "0\nsystem-2");
    let used =
        job(admin, "cat /sys/block/vdb/serial; echo; grep -oh ^/dev/vd.. /proc/mounts /proc/swaps | uniq")?;
    ensure!(used == "OWN\n/dev/vdb3\n/dev/vdb4\n/dev/vdb5", "{used}");
    ensure!(admin.sh(&checksum)? == before);
    admin.sh("brickyard node power off n1")?;
    bare.until_off(BOOT_LIMIT)
}

#[test]
fn an_empty_machine_is_installed_and_keeps_its_data_through_an_update() -> Result<()> {
    let (mut fleet, mut server) = start()?;
    let mut bare = Bare::new(&mut fleet, 512, false)?;
    let from = format!("--from '{}'", built("bare/root")?.display());
    bare.insert_disk("OWN", Bus::Virtio, 512)?;
    life_of_a_node(&fleet, &mut server, &mut bare, &from, "--system-size 256M --swap-size 16M")?;

    // The machine becomes a disk server, with a disk that somebody has used.
    let admin = &fleet.nodes[0];
    bare.remove_disks();
    bare.insert_disk("USED", Bus::Virtio, 1024)?;
    let checksum = make_foreign(&bare, "USED")?;
    let before = admin.sh(&checksum)?;
    admin.sh("brickyard node set n1 --role disk --domain rack9 --disk none")?;
    server.start()?;
    bare.start(true)?;
    until_listed(
        admin,
        "is missing; /dev/vda (1.0 GiB, serial number USED; --disk USED) holds foreign data",
    )?;
    ensure!(admin.sh(&checksum)? == before);
    admin.sh("brickyard node set n1 --wipe")?;
    until_listed(admin, r#""wipe":false,"state":"up""#)?;
    admin.until(&format!("brickyard status {} | tr -s ' '", fleet.credential()), "rack9 alive")?;
    bare.cut_power()?;
    server.stop()?;
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

#[test]
#[ignore = "builds Debian and boots it four times under emulation: ./dev pxe"]
fn full_debian_is_installed_with_uefi() -> Result<()> {
    let (mut fleet, mut server) = start()?;
    let mut bare = Bare::new(&mut fleet, 1024, true)?;
    bare.insert_disk("OWN", Bus::Virtio, 4096)?;
    life_of_a_node(&fleet, &mut server, &mut bare, "--include jq", "--system-size 2G --swap-size 256M")?;
    fleet.finish()
}

#[test]
fn only_listed_machines_get_answers_and_only_root_gets_secrets() -> Result<()> {
    let (mut fleet, mut server) = start()?;
    let mut other =
        Machine::new("other", &fleet.storage.new_host()?, &fleet.storage.workshop().dir("other")?)?;
    let (admin, address) = (&fleet.nodes[0], other.host().address());
    let url = format!("http://{}:7069", admin.machine.host().address());
    other.shell(&format!("ip link set eth0 address {MAC}"))?;
    let lease = || {
        Ok::<_, anyhow::Error>(
            other.run("busybox").args(["udhcpc", "-fnq", "-t2", "-T1", "-s/bin/true"]).run()?.error_text(),
        )
    };
    let get = |args: &str| {
        Ok::<_, anyhow::Error>(
            other.run("curl").args(["-s", "--noproxy", "*"]).args(args.split(' ')).ok()?.text(),
        )
    };
    ensure!(lease()?.contains("no lease"));
    ensure!(get(&format!("{url}/boot.ipxe"))? == "no node has this address");
    ensure!(admin.until("brickyard node unknown", MAC)?.contains("other"));

    admin.sh(&format!("brickyard node add n1 --mac {MAC} --address {address} --group batch"))?;
    wait::until_true("the node gets its address", BOOT_LIMIT, || {
        Ok(lease()?.contains(&format!("lease of {address} obtained")))
    })?;
    ensure!(!admin.sh("brickyard node unknown --json")?.contains(MAC));
    // The first card still has its lease when the second one asks.
    other.run("ip").args(["link", "set", "eth0", "address", "52:54:00:00:00:f1"]).ok()?;
    admin.sh("brickyard node set n1 --mac 52:54:00:00:00:f1")?;
    wait::until_true("a new card gets the address", brickyard_tests::fleet::LIMIT, || {
        Ok(lease()?.contains(&format!("lease of {address} obtained")))
    })?;
    // The other machine's ARP cache has the first card.
    admin.sh("ip neighbour flush dev eth0")?;
    let name = other
        .run("busybox")
        .args(["nslookup", "-type=a", "n1", &admin.machine.host().address().to_string()])
        .run()?;
    ensure!(name.text().contains(&format!("Address: {address}")), "{}", name.text());
    ensure!(get(&format!("{url}/boot.ipxe"))?.contains("boots from its disk"));
    ensure!(get(&format!("-XPOST {url}/settings"))? == "this is only for the installer");
    let as_root = format!("-XPOST --local-port 700-900 {url}/settings");
    ensure!(get(&as_root)?.contains("client.token"));
    let mut daemon = brickyard_tests::bare::Daemon::start(&fleet, 0, "n1")?;
    ensure!(get(&as_root)?.contains("still holds its lock"));

    // A user's image would make that user root on the node.
    admin.sh(&brickyard_tests::guests::as_user(
        "nobody",
        "truncate -s 1M disk; brickyard image import disk --name system-7 --kernel disk --initrd disk --append brickyard.system=1",
    ))?;
    ensure!(admin.refusal("brickyard node set n1 --image system-7")?.contains("nodes boot only root's"));
    daemon.process.stop()?;
    server.stop()?;

    let added =
        admin.sh("brickyard node add n2 --mac 52:54:00:00:00:99 --address 192.0.2.9 --group batch 2>&1")?;
    ensure!(
        added.contains("no boot server answers n2: 192.0.2.9") && !added.contains("answers n1"),
        "{added}"
    );
    fleet.finish()
}
