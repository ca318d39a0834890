//! Runs the commands of `docs/tutorial.md`, and compares their output with the page.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::guests::{SMALL, built};
use brickyard_tests::logs;
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;
use brickyard_tests::page::{Step, steps};

/// The deadline of the whole tutorial. It includes a boot under emulation.
const LIMIT: Duration = Duration::from_secs(420);
/// The line that the script prints where the page shows output.
const SEPARATOR: &str = "-- compare with the page --";

/// The page's commands as one script, because they share variables and background processes, and the page's outputs.
fn script_and_outputs() -> Result<(String, Vec<String>)> {
    let (mut lines, mut outputs) = (vec!["exec 2>&1".to_owned()], Vec::new());
    for step in steps("tutorial.md")? {
        match step {
            Step::Run(_, line) => lines.push(line),
            Step::Output(text) => {
                lines.push(format!("echo '{SEPARATOR}'"));
                outputs.push(text);
            }
            other => bail!("not expected on this page: {other:?}"),
        }
    }
    Ok((lines.join("\n"), outputs))
}

/// Whether `printed` has the lines of `shown` in order. `...` matches any text, and the width of a column does not count.
fn matches_page(printed: &str, shown: &str) -> bool {
    let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    let parts: Vec<&str> = shown.lines().flat_map(|line| line.split("...")).map(str::trim).collect();
    logs::fits(&printed, &parts.join(".*"))
}

#[test]
fn tutorial_runs_as_written() -> Result<()> {
    let (script, outputs) = script_and_outputs()?;
    ensure!(outputs.len() >= 8, "the page shows only these outputs: {outputs:?}");
    let (workshop, mut world) = (Workshop::new()?, World::new()?);
    let mut machine = Machine::new("tutorial", &world.host()?, &workshop.dir("tutorial")?)?;
    // The machine has no route out, so it gets the guest that `./dev` has built.
    machine.shell(&format!(
        "mount --bind /srv/brickyard /srv; mkdir -p /srv/tutorial/guest; mount --bind '{}' /srv/tutorial/guest",
        built(SMALL)?.display()
    ))?;
    // The guest is emulated, as in the other tests, because a host's KVM may not work.
    machine.shell("[ ! -e /dev/kvm ] || mount --bind /dev/null /dev/kvm")?;

    let done = machine.run("bash").args(["-ec", &script]).limit(LIMIT).ok();
    let log_ends = machine.run("bash").args(["-c", "tail -n 25 /srv/tutorial/*.log"]).run()?.text();
    let transcript = done.with_context(|| format!("the logs end with:\n{log_ends}"))?.text();
    let printed: Vec<&str> = transcript.split(SEPARATOR).collect();
    ensure!(printed.len() == outputs.len() + 1, "the script ended early:\n{transcript}");
    for (printed, shown) in printed.iter().zip(&outputs) {
        ensure!(matches_page(printed, shown), "the page shows:\n{shown}\nbut the commands print:\n{printed}");
    }
    // The killed brick causes warnings, so only a panic is a fault.
    machine.shell("! grep 'panicked at' /srv/tutorial/*.log")?;
    machine.stop()
}
