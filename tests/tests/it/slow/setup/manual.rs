//! The administrators' page is true: its commands are run as they stand there.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::{Workshop, binary};
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;
use brickyard_tests::page::{Step, steps};
use brickyard_tests::{seed, status, wait};

const LIMIT: Duration = Duration::from_secs(90);

/// Set-up in six commands, adding a server, replacing a disk, an upgrade, two more members: done on eight machines, with a file that must
/// survive all of it.
#[test]
fn the_admin_page_is_true() -> Result<()> {
    let steps = [steps("admin/install.md")?, steps("admin/upgrades.md")?, steps("admin/namespace.md")?];
    for (steps, commands) in steps.iter().zip([15, 10, 6]) {
        ensure!(steps.iter().filter(|step| matches!(step, Step::Run(..))).count() >= commands, "{steps:?}");
    }
    let workshop = Workshop::new()?;
    let mut world = World::new()?;
    let mut machines = BTreeMap::new();
    // In the order of the addresses on the page.
    for name in ["master1", "disk1", "disk2", "disk3", "disk4", "node1", "master2", "master3"] {
        let dir = workshop.dir(name)?;
        let mut machine = Machine::new(name, &world.host()?, &dir)?;
        if name.starts_with("disk") {
            machine.shell("mkdir /srv/brickyard/disk1")?;
        }
        machines.insert(name.to_owned(), machine);
    }
    let content = workshop.path().join("content");
    std::fs::write(&content, seed::bytes(41, 0, 40_000_000))?;
    let mut stored = false;
    for step in steps.into_iter().flatten() {
        let machine = |name: &str| machines.get(name).with_context(|| format!("no machine {name}"));
        match step {
            Step::Run(name, line) => {
                let machine = machines.get_mut(&name).with_context(|| format!("no machine {name}"))?;
                let said = machine.shell(&line)?;
                if line.contains("upgrade status") {
                    ensure!(said.matches(", protocol ").count() >= 6, "the versions are:\n{said}");
                } else if line.split(' ').any(|word| word == "status") {
                    ensure!(said.contains("healthy"), "status says:\n{said}");
                }
                if line.contains(" namespace list ") {
                    ensure!(said.matches("follows").count() == 2, "the members are:\n{said}");
                }
                if line.contains("umount") {
                    stored = false;
                }
                if line.contains("mount -t brickyard") {
                    machine.shell(&format!(
                        "cp {} /mnt/brickyard/file && sync /mnt/brickyard/file",
                        content.display()
                    ))?;
                    stored = true;
                }
            }
            other @ (Step::Save(..) | Step::Output(_) | Step::Event(_)) => {
                bail!("not expected on these pages: {other:?}")
            }
            Step::Copy(file, to) => {
                let from = machine("master1")?.file(&file)?;
                for name in to {
                    std::fs::copy(&from, machine(&name)?.file(&file)?)?;
                }
            }
            Step::Empty(name, dir) => {
                let dir = machine(&name)?.file(&dir)?;
                std::fs::remove_dir_all(&dir)?;
                std::fs::create_dir(&dir)?;
            }
            Step::Program(names) => {
                for name in names {
                    let new = machine(&name)?.file("/srv/brickyard/brickyard.new")?;
                    std::fs::copy(binary()?, new)?;
                }
            }
            Step::Healthy => wait::until_true("the cluster is healthy", LIMIT, || {
                let line = "--cred /srv/brickyard/namespace/admin.cred --json";
                let done = machine("master1")?.run("brickyard").arg("status").args(line.split(' ')).ok()?;
                let status = serde_json::from_slice(&done.stdout)?;
                status::all_whole(&status)
            })?,
        }
        if stored {
            let compare = format!("cmp {} /mnt/brickyard/file", content.display());
            machines.get_mut("node1").context("no client")?.shell(&compare)?;
        }
    }
    let master = machines.get_mut("master1").context("no master")?;
    master.shell("brickyard check --data-too --cred /srv/brickyard/namespace/admin.cred")?;
    machines.get_mut("node1").context("no client")?.shell("umount /mnt/brickyard")?;
    for name in ["node1", "disk1", "disk2", "disk3", "disk4", "master3", "master2", "master1"] {
        machines.get_mut(name).context("no machine")?.stop()?;
    }
    Ok(())
}
