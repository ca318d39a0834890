//! `brickyard up` for a user who is not root.

use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::hosts::Process;
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::{Host, World};
use brickyard_tests::run::{self, NOBODY};
use brickyard_tests::{Run, wait};

const UP: &str = "brickyard up --data /srv/brickyard/data --mount /mnt/link --bricks 2";

/// A machine with a `/dev/fuse` of its own that has this mode, and directories that `nobody` owns.
pub fn machine(workshop: &Workshop, host: &Host, fuse_mode: &str) -> Result<Machine> {
    run::need(&[("fusermount3", "fuse3")])?;
    let mut machine = Machine::new("laptop", host, workshop.path())?;
    machine.shell(&format!(
        "mknod -m {fuse_mode} /srv/fuse c 10 229; mount --bind /srv/fuse /dev/fuse
         chown {NOBODY}:{NOBODY} /srv/brickyard /mnt/brickyard; ln -s brickyard /mnt/link"
    ))?;
    Ok(machine)
}

pub fn become_nobody() -> String {
    format!("--reuid={NOBODY} --regid={NOBODY} --clear-groups --pdeathsig KILL")
}

fn as_nobody(machine: &Machine, script: &str) -> Run {
    machine.run("setpriv").args(become_nobody().split(' ')).args(["bash", "-ec", script])
}

fn start(machine: &Machine) -> Result<Process> {
    let mut up = machine.program("setpriv", &format!("{} {UP}", become_nobody()));
    up.start()?;
    Ok(up)
}

#[test]
fn an_ordinary_user_mounts_stores_a_tree_and_runs_a_job() -> Result<()> {
    let (workshop, mut world) = (Workshop::new()?, World::new()?);
    let mut machine = machine(&workshop, &world.host()?, "666")?;
    let mut up = start(&machine)?;
    let job = "cd /mnt/brickyard
        cp -r /usr/include/linux tree; sync -f tree; find tree -type f -exec sync {} +
        brickyard qsub -sync y -cwd -o out -b y id -u >/dev/null; cat out";
    let output = as_nobody(&machine, job).ok()?.text();
    ensure!(output == NOBODY.to_string(), "the job ran as {output:?}");

    let rerun = "cd /mnt/brickyard
        brickyard qsub -r y -cwd -b y 'touch begun; [ $RESTARTED = 1 ] && touch again || sleep 1000'
        until [ -e begun ]; do sleep 0.1; done";
    as_nobody(&machine, rerun).ok()?;

    // The next start finds the dead mount behind the link, and removes it through `fusermount3`.
    up.kill9()?;
    let lock = "flock -n /srv/brickyard/data/agent/lock true";
    wait::until_true("the agent ends", Duration::from_secs(60), || Ok(machine.shell(lock).is_ok()))?;
    let mut up = start(&machine)?;
    as_nobody(&machine, "diff -r /usr/include/linux /mnt/brickyard/tree").ok()?;
    as_nobody(&machine, "until [ -e /mnt/brickyard/again ]; do sleep 0.1; done").ok()?;
    as_nobody(&machine, "brickyard check --data /srv/brickyard/data").ok()?;
    up.stop()?;
    ensure!(!machine.shell("cat /proc/mounts")?.contains("fuse.brickyard"), "it is still mounted");
    let errors: Vec<String> = up.log().lines().into_iter().filter(|line| line.contains("ERROR")).collect();
    ensure!(errors.is_empty(), "{errors:#?}");
    Ok(())
}

#[test]
fn one_line_says_what_an_ordinary_user_lacks() -> Result<()> {
    for (fuse_mode, setup, advice) in [
        ("666", "chown root /mnt/brickyard", "no write access"),
        ("600", "true", "chmod 666 /dev/fuse"),
        ("666", "mount --bind /dev/null $(command -v fusermount3)", "install the package fuse3"),
    ] {
        let (workshop, mut world) = (Workshop::new()?, World::new()?);
        let mut machine = machine(&workshop, &world.host()?, fuse_mode)?;
        machine.shell(setup)?;
        let message = as_nobody(&machine, UP).run()?.exited_with(&[1])?.error_text();
        ensure!(message.lines().count() == 1 && message.contains(advice), "{message}");
        ensure!(machine.shell("ls /srv/brickyard")?.is_empty(), "it left files behind");
    }
    Ok(())
}
