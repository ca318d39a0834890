//! Images and virtual machines under `brickyard up`. Only the first test boots a guest.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Node, ROOT};
use brickyard_tests::guests::{BLANK, SMALL, Single, as_user, built, end_lifetime};

const RUN_BLANK: &str = "brickyard vm run blank --memory 64M";

/// Runs scripts that have to fail, each with a part of its message.
fn ensure_refused(node: &Node, cases: &[(&str, &str)]) -> Result<()> {
    for (script, expected) in cases {
        let said = node.refusal(script)?;
        ensure!(said.contains(expected), "`{script}` says: {said}");
    }
    Ok(())
}

#[test]
fn a_user_boots_a_guest_logs_in_and_saves_it() -> Result<()> {
    let single = Single::start()?;
    let (node, user) = (&single.node, |script: &str| single.node.patiently(&as_user("nobody", script)));
    node.import(SMALL)?;
    user("mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")?;
    user(r"printf 'memory = \x22128M\x22\ndisk = \x22300M\x22\n' >small.toml")?;
    let started = user(&format!("brickyard vm run {SMALL} --name one --template small.toml"))?;
    ensure!(started == "one: running on single, address 10.200.0.2", "{started}");
    ensure!(node.sh("brickyard qstat -f")?.contains("0/1/4"));

    let output = user("brickyard vm exec one -- printf '%s|' 'a b' '$HOME' \"it's\"")?;
    ensure!(output == "a b|$HOME|it's|", "{output}");
    let done = node
        .script("brickyard vm exec one 'cat /sys/block/vda/size; hostname >&2; exit 3'")
        .run()?
        .exited_with(&[3])?;
    ensure!((done.text(), done.error_text()) == ((300 * 2048).to_string(), "one".into()));
    ensure!(user("brickyard vm logs one")?.contains("one is ready"));
    user(
        "(echo 'echo $((6 * 7)) >/typed; echo done$?'; until grep -q done0 shown; do sleep 0.1; done) | brickyard vm console one >shown",
    )?;
    let login = "brickyard vm known-hosts >known; ssh -F none -i .ssh/id_ed25519 -o BatchMode=yes \
                 -o StrictHostKeyChecking=yes -o UserKnownHostsFile=known root@10.200.0.2 cat /typed";
    ensure!(user(login)? == "42");
    let routes = user("brickyard vm exec one 'ip route; ping -c 1 -W 1 10.200.255.254 || echo shut out'")?;
    ensure!(!routes.contains("default") && routes.ends_with("shut out"), "{routes}");

    ensure_refused(node, &[("brickyard image save one --name saved", "is not stopped")])?;
    user("brickyard vm exec one 'setsid poweroff -d 1 &'")?;
    node.until("brickyard vm list", "one: the guest has powered off")?;
    user("brickyard image save one --name saved; brickyard vm delete one; brickyard image verify saved")?;
    ensure!(user("brickyard image export saved >&2; /usr/sbin/debugfs -R 'cat /typed' saved.raw")? == "42");
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn users_are_kept_apart() -> Result<()> {
    let single = Single::start()?;
    let (node, as_other) = (&single.node, |script: &str| as_user("daemon", script));
    node.import(BLANK)?;
    node.sh(&as_user(
        "nobody",
        &format!(
            "{RUN_BLANK} --name hers; truncate -s 1M d; brickyard image import d --name secret --private; chmod 600 d; brickyard image import d --name closed; \
             chmod 644 d; brickyard image import - --name piped <d"
        ),
    ))?;
    node.sh(&format!("{RUN_BLANK} --name roots; (umask 077; truncate -s 1M /mnt/brickyard/closed)"))?;
    let ids = node.sh("echo $(ps -o uid=,gid= -p $(pgrep -d, --ns $$ --nslist uts qemu-system) | sort)")?;
    ensure!(ids == "65530 65530 65534 65534", "{ids}");
    for verb in ["stop", "start", "delete", "migrate", "console", "logs"] {
        ensure_refused(node, &[(&as_other(&format!("brickyard vm {verb} hers")), "belongs to")])?;
    }
    ensure!(
        node.script(&as_other("brickyard vm exec hers true"))
            .run()?
            .exited_with(&[255])?
            .error_text()
            .contains("belongs to")
    );
    ensure!(node.vm("hers")?["state"] == "running");

    let closed = "/mnt/brickyard/closed";
    let backed = format!("qemu-img create -q -f qcow2 -u -b {closed} -F raw");
    node.sh(&as_other("qemu-img create -q -f qcow2 plain 1M; brickyard image import plain --name plain"))?;
    node.sh(&as_other("brickyard vm run plain --memory 64M --name his; brickyard vm stop --force his"))?;
    let disk = format!("{ROOT}/vms/his/disk");
    for (script, expected) in [
        ("brickyard image save hers --name stolen", "belongs to"),
        ("brickyard image delete blank", "belongs to"),
        ("brickyard vm run secret --name x", "is private"),
        ("brickyard vm run closed --name x", "is private"),
        ("brickyard vm run piped --name x", "is private"),
        ("brickyard image set secret --public", "is private"),
        ("brickyard image set blank --private", "belongs to"),
        ("brickyard host evacuate single", "only root"),
        (&format!("brickyard image import {closed} --name x"), "Permission denied"),
        (&format!("{backed} backed 1M; brickyard image import backed --name x"), "backing file"),
        (
            "qemu-img create -q -f qcow2 -o data_file=data split 1M; brickyard image import split --name x",
            "data file",
        ),
        (&format!("{RUN_BLANK} --name x,file={closed}"), "cannot be called"),
        (&format!("brickyard image import plain --name x,file={closed}"), "not an image name"),
        (&format!("{backed} {disk} 1M; brickyard vm start his"), "backing file"),
        (&format!("ln -sf {closed} {disk}; brickyard vm start his"), "symbolic link"),
        (&format!("ln -sf {closed} {ROOT}/vms/his/vm.toml; brickyard vm start his"), "symbolic link"),
        (&format!("ln -s hers {ROOT}/vms/link; brickyard vm delete link"), "not a directory"),
    ] {
        ensure_refused(node, &[(&as_other(script), expected)])?;
    }
    ensure!(node.sh(&as_user("nobody", "brickyard image set secret --public"))?.ends_with(", public"));
    node.sh(&as_other("brickyard image verify secret"))?;
    // Root must not be led to a file by another user's image either.
    node.sh(&as_other(&format!("rm {ROOT}/vms/link; ln -sf {closed} {ROOT}/images/plain/disk")))?;
    node.sh(&as_other("truncate -s 1M d; brickyard image import d --name debian-99"))?;
    ensure_refused(
        node,
        &[
            ("brickyard vm run plain --name x", "symbolic link"),
            ("brickyard vm run debian --name x", "another user's image"),
        ],
    )?;
    // Nor may a user's image take the place of the administrator's, or of one that a lab was made from.
    node.sh("truncate -s 1M d; brickyard image import d --name course-1 --public; brickyard lab create --image course --count 1 --memory 64M")?;
    node.sh(&as_other("brickyard image import d --name course"))?;
    ensure!(node.sh("brickyard image show course")?.starts_with("image:    course-1"));
    node.sh(&format!(
        "brickyard image delete course-1; {}",
        as_other("brickyard image import d --name course-1")
    ))?;
    ensure_refused(node, &[("brickyard lab reset", "has been replaced")])?;
    node.sh("brickyard vm delete his hers roots lab-01")?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn a_bad_or_interrupted_import_leaves_nothing() -> Result<()> {
    let single = Single::start()?;
    let (node, disk) = (&single.node, built(SMALL)?.join("root.raw").display().to_string());
    node.sh(&format!(
        "qemu-img convert -O qcow2 '{disk}' whole.qcow2; brickyard image import whole.qcow2 --name whole"
    ))?;
    let import = "brickyard image import bad --name bad";
    ensure_refused(
        node,
        &[
            (&format!("head -c 8M '{disk}' >bad; {import}"), "it is truncated"),
            (&format!("head -c 8M whole.qcow2 >bad; {import}"), "truncated or corrupt"),
            (&format!("head -c 1M '{disk}' | gzip >bad; {import}"), "it is truncated"),
            (&format!(": >bad; {import}"), "it is empty"),
            (&format!("rm bad; {import}"), "No such file"),
            ("brickyard image import 'https://example.invalid/d?a&b' --name bad", "curl -fLO 'https:"),
            ("brickyard image import whole.qcow2 --kernel ftp://example.invalid/k --name bad", "curl -fLO"),
            ("brickyard image import whole.qcow2 --name whole", "exists already"),
            (
                &format!(
                    "printf x | dd of={ROOT}/images/whole/disk bs=1 seek=999999 conv=notrunc; brickyard image verify whole"
                ),
                "checksum",
            ),
            (
                &format!("truncate -s 1M {ROOT}/images/whole/disk; brickyard vm run whole --name x"),
                "is damaged",
            ),
        ],
    )?;
    for (signal, code) in [("TERM", 1), ("KILL", 137)] {
        let script = format!(
            "brickyard image import /dev/zero --name endless 2>progress & until [ -s progress ]; do sleep 0.1; done; \
             kill -{signal} $!; cat progress; rm progress; wait $!"
        );
        ensure!(
            node.script(&script).run()?.exited_with(&[code])?.text().contains("iB"),
            "no progress was shown"
        );
    }
    // Ctrl-C ends the writer of a pipe too, so the import also sees the end of its input.
    for after_signal in ["wait $!", "exec 3>&-; wait $!"] {
        let script = format!(
            "rm -f pipe; mkfifo pipe; brickyard image import - --name stalled <pipe & \
             exec 3>pipe; head -c 8M /dev/zero >&3; kill $!; {after_signal}"
        );
        ensure_refused(node, &[(&script, "interrupted")])?;
    }
    node.until_nothing_is_left()?;
    ensure!(node.sh(&format!("brickyard image delete whole >&2; ls -A {ROOT}/images"))?.is_empty());
    single.finish()
}

#[test]
fn a_vm_that_cannot_run_leaves_nothing() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(BLANK)?;
    node.configure_vms(
        "[limits]\ncpus = 2\n\
         [[network]]\nname = 'tiny'\nvxlan = 7\nsubnet = '10.7.0.0/24'\npool = ['10.7.0.5', '10.7.0.6']\n\
         [[network]]\nname = 'absent'\nbridge = 'br9'\nsubnet = '10.9.0.0/24'\npool = ['10.9.0.5', '10.9.0.6']\n",
    )?;
    let run = |options: &str| format!("{RUN_BLANK} --name x {options}");
    ensure_refused(
        node,
        &[
            (&run("--cpus 5"), "x: no host fits (all.q@single: it has too few free slots)"),
            (&run("--network tiny --count 3"), "x-3: the address pool of the network tiny is empty"),
            (&run("--network tinny"), "there is no network tinny"),
            (&run("--network absent"), "no bridge br9"),
            (&run("-l fpga=1"), "unknown resource"),
            (&as_user("nobody", &run("--count 3")), "nobody may have at most 2 processors"),
            ("brickyard lab create --image blank --count 2 --network default", "needs isolated networks"),
            ("brickyard qsub -l image=nothing -b y true", "there is no image nothing"),
        ],
    )?;
    node.sh("mount --bind /dev/null $(command -v qemu-system-x86_64)")?;
    node.until(&format!("cat {ROOT}/status/single"), "\"has_qemu\":false")?;
    ensure_refused(node, &[(&run(""), "QEMU is not installed")])?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn a_user_over_quota_can_delete_a_vm() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(BLANK)?;
    node.sh(&as_user(
        "nobody",
        &format!("{RUN_BLANK} --name x; head -c 4M /dev/urandom >ballast; sync ballast"),
    ))?;
    node.sh("brickyard quota set /mnt/brickyard --user nobody --size 1M")?;
    node.until(&as_user("nobody", "(echo >probe) 2>&1"), "quota exceeded")?;
    node.sh(&as_user("nobody", "brickyard vm delete x"))?;
    node.until_nothing_is_left()?;
    single.finish()
}

#[test]
fn vms_come_back_with_the_cluster_and_end_with_their_lifetime() -> Result<()> {
    let mut single = Single::start()?;
    single.node.import(BLANK)?;
    single
        .node
        .sh(&format!("{RUN_BLANK} --name kept; {RUN_BLANK} --name off; brickyard vm stop --force off"))?;
    single.node.mount.stop()?;
    single.node.machine.stop()?;
    single.node.mount.start()?;
    let node = &single.node;
    node.until_running("kept", "single")?;
    ensure!(node.vm("off")?["state"] == "stopped");
    node.sh(&format!("kill -KILL {}", node.qemus()?.concat()))?;
    node.until("brickyard vm list", "kept: failed on single: QEMU has ended with signal: 9")?;
    node.sh(&format!("rm -r {ROOT}/vms/kept; {}", end_lifetime("off")))?;
    node.until_nothing_is_left()?;
    single.finish()
}
