//! Daily work with a guest that runs: input, copies, snapshots and backups. Each test boots the small guest.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Node, ROOT, WORK};
use brickyard_tests::guests::{SMALL, Single, as_user};

const RUN: &str = "brickyard vm run busybox-ext4 --name a --memory 128M --network none";

/// Writes a counter behind the root filesystem and then to the data disk, each time with a sync.
const COUNT: &str = r#"data=/dev/$(grep -lx data-log /sys/block/vd*/serial | cut -d/ -f4)
dd if=/dev/urandom bs=1M count=1 of=/tmp/noise
for at in $(seq 260 279); do dd if=/tmp/noise of=/dev/vda bs=1M seek=$at; done
count() {
  printf %10d $1 | dd of=/dev/vda bs=512 seek=600000 conv=sync,fsync
  printf %10d $1 | dd of=$data conv=sync,fsync
}
count 1
(i=1; while :; do i=$((i + 1)); count $i; done) >/dev/null 2>&1 &
"#;

/// The counter in the disks of a directory. They must show a state that the guest has had.
fn counter(node: &Node, dir: &str) -> Result<u64> {
    let read = |file: &str, sector: u64| -> Result<u64> {
        Ok(node
            .sh(&format!("dd if={dir}/{file} skip={sector} count=1 status=none | head -c 10"))?
            .trim()
            .parse()?)
    };
    let (first, last) = (read("disk", 600_000)?, read("disk-log", 0)?);
    ensure!((last..=last + 1).contains(&first), "{dir} has {first} on one disk and {last} on the other");
    Ok(last)
}

#[test]
fn a_snapshot_and_a_backup_hold_a_state_that_the_guest_has_had() -> Result<()> {
    let single = Single::start()?;
    let (node, user) = (&single.node, |script: &str| single.node.patiently(&as_user("nobody", script)));
    let dir = format!("{ROOT}/vms/a");
    node.import(SMALL)?;
    node.write(&format!("{WORK}/count"), COUNT)?;
    user(&format!("{RUN} --disk 300M --data-disk log=1M; brickyard vm exec -i a sh <../count"))?;

    let backup = format!("brickyard backup {dir} /srv/brickyard/backup");
    let plain = node.script(&backup).run()?.exited_with(&[0, 1])?;
    if !plain.error_text().contains("would be torn") {
        counter(node, "/srv/brickyard/backup/current")?;
    }
    node.patiently(&format!("{backup} --snapshot-vms"))?;
    let mut last = counter(node, "/srv/brickyard/backup/current")?;

    user("brickyard vm exec a 'echo before >/state'")?;
    for name in ["first", "second", "third"] {
        ensure!(user(&format!("brickyard vm snapshot a {name} --json"))?.contains("\"guest\":\"synced\""));
        let now = counter(node, &format!("{dir}/snapshots/{name}"))?;
        ensure!(now >= last, "{name} has {now} after {last}");
        last = now;
    }
    user("brickyard vm exec a 'echo after >/state; sync'; brickyard vm rollback a first")?;
    ensure!(user("brickyard vm exec a cat /state")? == "before");
    ensure!(counter(node, &dir)? == counter(node, &format!("{dir}/snapshots/first"))?);
    let said = user("brickyard vm stop a 2>&1; brickyard vm delete a")?;
    ensure!(said == "a: stopped\na: deleted", "{said}");
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn input_and_files_pass_into_a_guest_and_back() -> Result<()> {
    let single = Single::start()?;
    let (node, user) = (&single.node, |script: &str| single.node.patiently(&as_user("nobody", script)));
    node.import(SMALL)?;
    user(&format!(
        "{RUN}; mkdir -p tree/empty; head -c 2500000 /dev/urandom >tree/noise; echo x >\"tree/it's -a name\"
         chmod 750 tree/noise; ln -s noise tree/link"
    ))?;
    user("brickyard vm exec -i a sha256sum <tree/noise | cmp - <(sha256sum <tree/noise)")?;
    ensure!(user("yes | brickyard vm exec -i a 'head -n 1'")? == "y");
    ensure!(user("echo kept | { brickyard vm exec a cat; cat; }")? == "kept");

    user(
        "brickyard vm cp -r tree a:/srv 2>said; [ ! -s said ]; brickyard vm cp a:/srv/tree back; diff -r --no-dereference tree back",
    )?;
    ensure!(
        user("stat -c %a back/noise; brickyard vm exec a stat -c %U.%a /srv/tree/noise")? == "750\nroot.750"
    );
    user("brickyard vm exec a chown 33:33 /srv/tree/empty; brickyard vm cp tree a:/srv")?;
    ensure!(user("brickyard vm exec a stat -c %u:%g /srv/tree/empty")? == "33:33");
    // Root uses its own files with another user's VM.
    node.patiently(
        "mkdir -m 700 own; echo secret >own/in; brickyard vm cp own/in a:/tmp/; brickyard vm cp a:/tmp/in own/out
         cmp own/in own/out",
    )?;
    for (paths, expected) in [
        ("a:/missing own/out", "no such file"),
        ("own/in a:/missing/file", "No such file"),
        ("own/in a:/dev/null", "not a regular file"),
        ("own/in own/out", "exactly one"),
    ] {
        let said = node.refusal(&format!("brickyard vm cp {paths}"))?;
        ensure!(said.contains(expected), "{paths}: {said}");
    }

    // A full disk fails a copy into the guest, and does not hinder one out of it.
    user("brickyard vm exec a 'fallocate -l 1G /fill; cat /dev/zero >>/fill; true'")?;
    for (paths, expected) in [
        ("nobody/tree/noise a:/tmp/in", "No space"),
        ("nobody/tree a:/tmp", "No space"),
        ("a:/missing own/out", "no such file"),
    ] {
        let said = node.refusal(&format!("brickyard vm cp {paths}"))?;
        ensure!(said.contains(expected), "{paths}: {said}");
    }
    node.patiently("brickyard vm cp a:/tmp/in own/out; cmp own/in own/out")?;
    user("brickyard vm delete a")?;
    node.until_nothing_is_left()?;
    single.finish()
}

/// Submits a job in a VM, whose directory has the file `results`.
fn submit(node: &Node, command: &str) -> Result<()> {
    node.import(SMALL)?;
    let job = format!("brickyard qsub -cwd -N add -l image={SMALL},h_vmem=128M -b y '{command}'");
    let files = "head -c 2M /dev/urandom >ballast; sync ballast; mkdir job; cd job; seq 100000 >results";
    node.sh(&as_user("nobody", &format!("{files}; {job}"))).map(drop)
}

fn fill_quota(node: &Node, of: &str) -> Result<()> {
    node.sh(&format!("brickyard quota set {of} --size 1M"))?;
    node.until(&as_user("nobody", "(echo >probe) 2>&1"), "quota exceeded").map(drop)
}

/// Waits until the job has failed, and checks its message and that `results` is unchanged.
fn ensure_failed(node: &Node, expected: &str) -> Result<()> {
    node.patiently("until brickyard qacct -j 1 | grep 'exit_status *255'; do sleep 0.5; done")?;
    node.sh("seq 100000 | cmp - nobody/job/results")?;
    let said = node.sh("cat nobody/job/add.e1; ls -A nobody/job")?;
    ensure!(said.contains(expected) && !said.contains(".tmp"), "{said}");
    Ok(())
}

#[test]
fn a_job_at_a_full_quota_keeps_the_old_file_and_names_it() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    submit(node, "echo more >>results")?;
    // The quota fills up while the guest boots.
    node.patiently("until pgrep --ns $$ --nslist uts qemu-system; do sleep 0.1; done")?;
    let qemu = node.qemus()?.concat();
    node.sh(&format!("kill -STOP {qemu}"))?;
    fill_quota(node, &format!("{WORK}/nobody"))?;
    node.sh(&format!("kill -CONT {qemu}"))?;
    ensure_failed(node, "not copied back: \"results\": Disk quota exceeded")?;
    single.finish()
}

#[test]
fn a_job_whose_disk_cannot_grow_says_so() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    submit(node, "echo more >>results; echo started; while sleep 1; do seq 10000 >>/fill; sync; done")?;
    node.patiently("until grep started nobody/job/add.o1; do sleep 0.5; done")?;
    fill_quota(node, "/mnt/brickyard --user nobody")?;
    ensure_failed(node, "a quota or the filesystem is full; none of the job's files is copied back")?;
    single.finish()
}
