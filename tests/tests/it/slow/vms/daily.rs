//! Changes to VMs, their protection and their snapshots. No guest boots, so the tests write to the disks themselves.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Node, ROOT, WORK};
use brickyard_tests::guests::{BLANK, Single, as_user, end_lifetime};

const RUN_BLANK: &str = "brickyard vm run blank --memory 64M --network none";

fn ensure_refused(node: &Node, script: &str, expected: &str) -> Result<()> {
    let said = node.refusal(script)?;
    ensure!(said.contains(expected), "`{script}` says: {said}");
    Ok(())
}

#[test]
fn settings_change_and_nothing_is_destroyed_by_the_way() -> Result<()> {
    let single = Single::start()?;
    let (node, user) = (&single.node, |script: &str| single.node.sh(&as_user("nobody", script)));
    let refused = |script: &str, expected| ensure_refused(node, &as_user("nobody", script), expected);
    node.import(BLANK)?;
    node.configure_vms("stop_timeout = '1s'\n[limits]\ncpus = 2")?;
    user(&format!("{RUN_BLANK} --name a --protect --hours 5 --data-disk one=2M"))?;
    ensure!(node.sh("brickyard vm list")?.contains("4 h, protected"));
    refused("brickyard vm delete a", "it is protected")?;
    ensure_refused(node, "brickyard vm delete a", "it is protected")?;

    let (toml, qemus) = (format!("cat {ROOT}/vms/a/vm.toml"), node.qemus()?);
    let before = node.sh(&toml)?;
    refused("brickyard vm set a --cpus 3", "at most 2 processors")?;
    refused("brickyard vm set a --network nowhere", "there is no network")?;
    refused("brickyard vm set a --data-disk one=1M", "cannot shrink")?;
    refused("brickyard vm set a --unprotect --remove-disk one", "stop it before")?;
    ensure!(node.sh(&toml)? == before);
    ensure!(user("brickyard vm set a --hours 30")? == "a: changed");
    refused(&format!("sed -i s/^cpus.*/cpus=3/ {ROOT}/vms/a/vm.toml; brickyard vm restart a"), "at most 2")?;
    ensure!(node.qemus()? == qemus, "a refused restart has stopped the guest");

    // Root's change must leave a file of the owner. The job waits for the slots that the VM holds.
    let said = node.sh("brickyard vm set a --cpus 1 --memory 96M --disk 3M --data-disk two=1M")?;
    ensure!(said.contains("vm restart a"), "{said}");
    node.sh("brickyard qsub -b y -t 1-4 -o /dev/null -j y sleep 1000")?;
    node.until("brickyard qstat -f", "0/4/4")?;
    let said = user("brickyard vm restart a 2>&1")?;
    ensure!(said.contains("its power was cut") && said.contains("a: running"), "{said}");
    node.sh("brickyard qdel 1")?;
    let shown = node.vm("a")?;
    ensure!(shown["memory"] == "96M" && shown["data_disks"][1] == "two=1M", "{shown}");
    let sizes = node.sh(&format!("cd {ROOT}/vms/a; stat -c %U.%s disk disk-one disk-two"))?;
    ensure!(sizes == "nobody.3145728\nnobody.2097152\nnobody.1048576", "{sizes}");

    user(&end_lifetime("a"))?;
    node.until("brickyard vm list", "a: its power was cut")?;
    user("brickyard vm set a --unprotect --remove-disk one")?;
    refused("brickyard vm start a", "its lifetime has been over")?;
    ensure!(node.sh(&format!("cd {ROOT}/vms/a; echo disk*"))? == "disk disk-two");
    user("brickyard vm set a --hours none; brickyard vm start a")?;
    user(&end_lifetime("a"))?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn protection_that_is_only_in_the_file_outlasts_the_lifetime() -> Result<()> {
    let single = Single::start()?;
    let (node, toml) = (&single.node, format!("{ROOT}/vms/a/vm.toml"));
    node.import(BLANK)?;
    node.sh(&format!("{RUN_BLANK} --name a; brickyard vm stop --force a"))?;
    // On a slow machine a short lifetime may end before the edit. The next VM then gets a longer one.
    node.patiently(&format!(
        "for hours in 0.001 0.004 0.016; do
           if brickyard vm set a --hours $hours && echo 'protected = true' >>{toml} &&
              brickyard vm list | grep -E ' [1-9][0-9]* s$|, protected'; then exit; fi
           brickyard vm set a --unprotect || true; brickyard vm delete a || true
           {RUN_BLANK} --name a; brickyard vm stop --force a
         done; false"
    ))?;
    node.until("brickyard vm list", "a: its lifetime is over, and it is kept")?;
    node.sh("brickyard vm set a --unprotect --hours none")?;
    ensure!(!node.sh("brickyard vm list")?.contains("over"));
    node.sh("brickyard vm delete a")?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn only_the_owner_reaches_snapshots_and_a_rollback_brings_back_all_disks() -> Result<()> {
    let single = Single::start()?;
    let (node, user) = (&single.node, |script: &str| single.node.sh(&as_user("nobody", script)));
    let dir = format!("{ROOT}/vms/a");
    let write = |word: &str| {
        user(&format!(
            "for disk in {dir}/disk {dir}/disk-data; do echo {word} | dd of=$disk conv=notrunc; done"
        ))
    };
    let read = |dir: &str| node.sh(&format!("head -qn 1 {dir}/disk {dir}/disk-data"));
    node.import(BLANK)?;
    user(&format!("{RUN_BLANK} --name a --data-disk data=1M"))?;
    write("one")?;
    let said = user("brickyard vm snapshot a running 2>&1")?;
    ensure!(said.contains("agent has not answered") && said.ends_with("a: snapshot running"), "{said}");
    write("two")?;
    node.sh(&format!(
        "brickyard backup {ROOT}/vms /srv/brickyard/backup --snapshot-vms 2>said; ! grep snapshot said"
    ))?;
    ensure!(read("/srv/brickyard/backup/current/a")? == "two\ntwo");
    // The VM keeps the slot for which a task waits, and gets back a disk that was removed.
    user("brickyard vm stop --force a; brickyard vm set a --remove-disk data; brickyard vm start a")?;
    node.sh("brickyard qsub -b y -t 1-4 -o /dev/null -j y sleep 1000")?;
    node.until("brickyard qstat -f", "0/4/4")?;
    ensure!(node.sh("brickyard vm rollback a running")?.starts_with("a: running"));
    ensure!(read(&dir)? == "one\none" && node.vm("a")?["data_disks"][0] == "data=1M");
    let open = node.sh(&format!("readlink /proc/{}/fd/* | grep /disk", node.qemus()?.concat()))?;
    ensure!(open.contains("disk-data") && !open.contains("deleted"), "{open}");
    node.sh("brickyard qdel 1")?;
    user("brickyard vm stop --force a")?;
    node.sh("brickyard vm snapshot a stopped")?;
    user("brickyard vm set a --remove-disk data")?;
    ensure!(user("brickyard vm rollback a stopped")? == "a: stopped");
    ensure!(node.vm("a")?["data_disks"][0] == "data=1M");
    let listed = user("brickyard vm snapshots a | awk \"{ print \\$1, \\$3 }\"")?;
    ensure!(listed.ends_with("\nrunning running\nstopped stopped"), "{listed}");
    ensure!(node.sh(&format!("find {dir} ! -user nobody"))?.is_empty());

    for words in
        ["snapshot a", "snapshot a running --delete", "snapshots a", "rollback a running", "restart a"]
            .into_iter()
            .chain(["set a --cpus 2", "cp a:/etc/passwd ."])
    {
        ensure_refused(node, &as_user("daemon", &format!("brickyard vm {words}")), "belongs to")?;
    }
    let peek = format!("cat {dir}/snapshots/running/disk");
    ensure_refused(node, &as_user("daemon", &peek), "Permission denied")?;

    // Root has only the owner's rights behind the owner's links.
    let closed = "/mnt/brickyard/closed";
    node.sh(&format!("mkdir -m 700 {closed}; cp -r {dir}/snapshots/stopped {closed}/roots"))?;
    user(&format!("cd {dir}; mv snapshots kept; ln -s {closed} snapshots"))?;
    for words in ["snapshot a x", "snapshot a roots --delete", "rollback a roots"] {
        ensure_refused(node, &format!("brickyard vm {words}"), "Permission denied")?;
    }
    ensure!(node.sh(&format!("ls {closed}"))? == "roots");

    let seed = node.sh(&format!("sha256sum <{dir}/seed.img; brickyard vm delete a >&2"))?;
    node.sh(&format!("brickyard restore /srv/brickyard/backup {dir} --path a"))?;
    ensure!(node.vm("a")?["memory"] == "64M");
    user("brickyard vm start a")?;
    ensure!(read(&dir)? == "two\ntwo" && node.sh(&format!("sha256sum <{dir}/seed.img"))? == seed);
    user("brickyard vm snapshot a running --delete; brickyard vm delete a")?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn a_vm_shares_no_address_with_a_node_or_a_service() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    let add = |number: u8| {
        format!(
            "brickyard node add n{number} --mac 52:54:00:12:34:0{number} --address 192.0.2.{number} --group batch"
        )
    };
    node.import(BLANK)?;
    node.configure_vms(
        "[[network]]\nname = 'n'\nbridge = 'br1'\nsubnet = '192.0.2.0/24'\npool = ['192.0.2.1', '192.0.2.9']\n",
    )?;
    node.sh(&format!("ip link add br1 up type bridge; {}", add(1)))?;
    ensure!(node.sh("brickyard vm run blank --memory 64M --network n --name a")?.ends_with("192.0.2.2"));
    ensure_refused(node, &add(2), "the VM a has the address")?;
    ensure_refused(node, "brickyard vm set a --address 192.0.2.1", "is in use")?;
    ensure!(
        node.sh("brickyard vm set a --address 192.0.2.7; brickyard vm restart --force a")?
            .ends_with("192.0.2.7")
    );
    node.sh(&add(2))?;
    node.write(
        &format!("{WORK}/web.toml"),
        "command = 'true'\nhosts = ['other']\naddress = '192.0.2.3/24'\n",
    )?;
    node.sh(&format!("cp web.toml {ROOT}/services"))?;
    ensure!(node.sh("brickyard vm run blank --memory 64M --network n --name b")?.ends_with("192.0.2.4"));
    node.sh("brickyard vm delete a b")?;
    node.until_nothing_is_left()?;
    single.finish()
}
