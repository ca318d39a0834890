//! A reboot under jobs and a VM.

use anyhow::{Result, ensure};

use super::job::Job;
use super::site::{Site, script_path};

/// Writes small files on the guest's second mount, and lists the closed ones on its own disk. It needs a moment to save
/// its state.
const WRITER: &str = r#"
mkdir /data/files && cd /data/files || exit
trap 'sleep 2; echo "$n" >../saved; exit 143' TERM
exec 9<> <(:)
for ((n = 1; ; n++)); do
  echo "$n" >"$n" && echo "$n" >>/var/tmp/closed
  [ "$n" != 5 ] || echo ready
  read -t 0.2 -u 9
done"#;
const RERUNNABLE: &str = "echo run $RESTARTED; [ $RESTARTED = 1 ] || sleep infinity";
const STUBBORN: &str = "trap '' TERM; echo ready; exec sleep infinity";
/// What systemd prints when it gives up on a unit, a mount or a process.
const TROUBLE: [&str; 6] =
    ["Failed unmounting", "FAILED", "timed out", "ordering cycle", "Waiting for process", "Killing process"];

/// The jobs that run when the shutdown begins.
pub struct Jobs {
    writer: Job,
    rerunnable: Job,
    stubborn: Job,
}

pub fn start_jobs(site: &Site) -> Result<Jobs> {
    let rerunnable = Job::submit(site, "-r y -l h_vmem=100M", RERUNNABLE)?;
    let stubborn = Job::submit(site, "-r n", STUBBORN)?;
    let writer = Job::submit(site, "-r n -q special.q", WRITER)?;
    rerunnable.until_output(site, "run 0")?;
    stubborn.until_output(site, "ready")?;
    writer.until_output(site, "ready")?;
    Ok(Jobs { writer, rerunnable, stubborn })
}

/// Starts a VM under the guest's own QEMU, and returns its name. It boots only `tests/stock/button.s`.
pub fn start_vm(site: &Site) -> Result<&'static str> {
    site.admin().configure_vms("")?;
    site.admin().script("as -o button.o").stdin(std::fs::read(script_path("button.s"))?).ok()?;
    site.admin().patiently(
        "objcopy -O binary button.o button; truncate -s 1M button
         brickyard image import button --name button-1
         brickyard vm run button --name button --memory 64M --network none",
    )?;
    site.until("brickyard vm logs button", "orderly stops: 0").map(|_| "button")
}

/// `console` is that of the last boot. It has what systemd prints after the journal has stopped.
pub fn the_shutdown_was_clean(site: &Site, console: &str) -> Result<()> {
    let journal = site.stock.sh("journalctl --boot -1 --no-pager --output cat _PID=1")?;
    let lines = journal.lines().chain(console.lines());
    let trouble: Vec<&str> = lines.filter(|line| TROUBLE.iter().any(|words| line.contains(words))).collect();
    ensure!(trouble.is_empty(), "{}", trouble.join("\n"));
    let position = |words: &str| journal.lines().position(|line| line.starts_with(words));
    for mount in ["mnt-brickyard.mount", "data.mount"] {
        let order =
            ["Stopped jobs-brickyard", &format!("Unmounted {mount}"), "Stopping networking"].map(position);
        ensure!(order[0].is_some() && order.is_sorted(), "{mount} has stopped out of order:\n{journal}");
    }
    Ok(())
}

pub fn closed_files_and_saved_state_are_kept(site: &Site, jobs: &Jobs) -> Result<()> {
    let closed = site.stock.sh("cat /var/tmp/closed")?;
    let kept = site.admin().script("cd files; xargs cat").stdin(closed.as_str()).ok()?.text();
    ensure!(closed.lines().count() >= 5 && kept == closed, "closed: {closed:?}, kept: {kept:?}");
    site.admin().sh("test -s saved")?;
    let output = jobs.writer.output(site)?;
    ensure!(output.contains("the epilog has run"), "{output}");
    Ok(())
}

pub fn only_the_rerunnable_job_runs_again(site: &Site, jobs: &Jobs) -> Result<()> {
    let accounts = jobs.rerunnable.until_ended(site)?;
    ensure!(accounts.field("failed") == ["25", "0"], "the rerunnable job has {:?}", accounts.ends());
    jobs.rerunnable.until_output(site, "run 1")?;
    for (job, exit_status) in [(&jobs.writer, "143"), (&jobs.stubborn, "137")] {
        let (accounts, output) = (job.until_ended(site)?, job.output(site)?);
        ensure!(accounts.ends() == [("100", exit_status)], "{:?}: {output}", accounts.ends());
        ensure!(output.contains("its host was shut down"), "{output}");
    }
    Ok(())
}

pub fn the_vm_has_powered_off_and_runs_again(site: &Site, vm: &str) -> Result<()> {
    let console = site.until(&format!("brickyard vm logs {vm}"), "orderly stops: 1");
    site.admin().patiently(&format!("brickyard vm delete {vm}"))?;
    console.map(drop)
}
