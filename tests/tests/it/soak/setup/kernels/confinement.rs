//! The GPUs, cores and steps of jobs under cgroup v2, and the rule for ssh beside `pam_systemd`.

use anyhow::{Result, ensure};

use super::job::Job;
use super::site::Site;

/// Prints the number of CPUs, and the GPUs that can be opened. No driver has them, so an allowed `open` fails with ENXIO.
const REPORT: &str = "echo $(nproc) cpus, gpus $(for n in 0 1; do cat /srv/gpu$n 2>&1 | grep -q 'No such device' && echo $n; done).";
const UNTIL_RELEASED: &str = "until [ -e $JOB_ID.go ]; do sleep 2; done";

/// Lets `nobody` log in to the guest, and adds `pam_systemd` and the lines of the manual to its sshd.
const SET_UP_SSH: &str = r#"usermod --home /srv/nobody --shell /bin/bash nobody
    ssh-keygen -q -t ed25519 -N '' -f key
    install -Dm 644 key.pub /srv/nobody/.ssh/authorized_keys
    cp /etc/pam.d/sshd sshd.saved
    rule="$(command -v brickyard) ssh-rule"
    sed -i -e "/^@include common-account/a account required pam_exec.so quiet stdout $rule" \
        -e "/^@include common-session/a session required pam_systemd.so" \
        -e "/^@include common-session/a session required pam_exec.so quiet stdout type=open_session $rule" /etc/pam.d/sshd
    systemctl start systemd-logind"#;
const SSH: &str = "ssh -F none -i key -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
    -o KexAlgorithms=curve25519-sha256 nobody@127.0.0.1";

fn release(site: &Site, job: &Job) -> Result<()> {
    site.admin().sh(&format!("touch {}", job.file("go")))?;
    job.until_ended(site).map(drop)
}

fn shows(site: &Site, job: &Job, expected: &str) -> Result<()> {
    let output = job.until_output(site, "cpus,")?;
    ensure!(output.contains(expected), "the job has {output:?} instead of {expected:?}");
    Ok(())
}

pub fn jobs_have_only_their_own_gpus_and_cores(site: &Site) -> Result<()> {
    let script = format!("{REPORT}; {UNTIL_RELEASED}");
    let first = Job::submit_as(site, "nobody", "-l gpu=1", &script)?;
    shows(site, &first, "1 cpus, gpus 0.")?;
    // Only a cpuset keeps a job from widening its affinity.
    let second = Job::submit_as(site, "nobody", "-l gpu=1", &format!("taskset -pc 0-1 $$; {REPORT}"))?;
    let seen = shows(site, &second, "1 cpus, gpus 1.");
    release(site, &first)?;
    seen?;
    shows(site, &Job::submit_as(site, "nobody", "-pe smp 2", REPORT)?, "2 cpus, gpus .")
}

pub fn a_step_over_its_memory_limit_ends_alone(site: &Site) -> Result<()> {
    let script = "#SBATCH --mem=300M
        brickyard srun --mem=60M cat /proc/self/cgroup
        brickyard srun --mem=60M dd if=/dev/zero of=/dev/null bs=120M count=1 || echo the step has failed";
    let job = Job::submit_as(site, "nobody", "", script)?;
    let accounts = job.until_ended(site)?;
    let output = job.output(site)?;
    ensure!(accounts.ends() == [("0", "0")], "{:?}: {output}", accounts.ends());
    ensure!(output.contains("/steps/step.0") && output.contains("the step has failed"), "{output}");
    Ok(())
}

pub fn a_login_needs_a_job_and_ends_with_it(site: &Site) -> Result<()> {
    site.stock.sh(SET_UP_SSH)?;
    let result = log_in(site);
    site.stock.sh("mv sshd.saved /etc/pam.d/sshd")?;
    result
}

fn log_in(site: &Site) -> Result<()> {
    let refusal = site.stock.sh(&format!("! {SSH} true 2>&1"))?;
    ensure!(refusal.contains("nobody has no running job"), "{refusal}");

    let job = Job::submit_as(site, "nobody", "-l gpu=1", &format!("echo ready; {UNTIL_RELEASED}"))?;
    job.until_output(site, "ready")?;
    let session = format!(
        "{REPORT}; echo $XDG_SESSION_CLASS; cat /proc/self/cgroup; setsid sleep 4717 </dev/null &>/dev/null &"
    );
    let seen = site.stock.script(&format!("{SSH} bash")).stdin(session).ok();
    release(site, &job)?;
    let seen = seen?.text();
    let expected = "1 cpus, gpus 0.\nuser\n0::/brickyard.slice/jobs-brickyard.service/brickyard.";
    ensure!(seen.starts_with(expected), "the session has {seen}");
    site.stock.sh("! pgrep -xf 'sleep 4717'").map(drop)
}
