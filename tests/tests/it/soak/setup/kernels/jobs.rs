//! The limits of jobs under cgroup v2 and systemd.

use anyhow::{Context, Result, ensure};

use super::job::Job;
use super::site::Site;

/// `failed` and `exit_status` in the accounting.
const SUCCEEDED: (&str, &str) = ("0", "0");
const OVER_ITS_LIMIT: (&str, &str) = ("37", "137");
const OUT_OF_MEMORY: (&str, &str) = ("100", "137");

const PRINT_LIMITS: &str = "echo $(ulimit -Sl; ulimit -Hl; ulimit -Sn; ulimit -Hn)";

/// A script that fills so many MiB, and ends at once.
fn fill(mib: u32) -> String {
    format!("exec dd if=/dev/zero of=/dev/null bs={mib}M count=1")
}

fn ends_with(site: &Site, job: &Job, end: (&str, &str)) -> Result<()> {
    let accounts = job.until_ended(site)?;
    ensure!(accounts.ends() == [end], "{:?} instead of {end:?}: {}", accounts.ends(), job.output(site)?);
    Ok(())
}

/// Linux has `memory.peak` only since 5.19.
pub fn the_peak_of_memory_is_accounted(site: &Site) -> Result<()> {
    let accounts = Job::submit(site, "-l h_vmem=200M", &fill(40))?.until_ended(site)?;
    ensure!(accounts.ends() == [SUCCEEDED], "{accounts:?}");
    let peak = accounts.field("maxvmem").concat();
    let mib: f64 = peak.strip_suffix("MB").with_context(|| format!("maxvmem is {peak}"))?.parse()?;
    ensure!((40.0..100.0).contains(&mib), "maxvmem is {peak}");
    Ok(())
}

pub fn a_job_over_its_memory_limit_is_killed(site: &Site) -> Result<()> {
    ends_with(site, &Job::submit(site, "-l h_vmem=50M", &fill(100))?, OVER_ITS_LIMIT)
}

/// The time is that of a child.
pub fn a_job_over_its_cpu_limit_is_killed(site: &Site) -> Result<()> {
    let job = Job::submit(site, "-l h_cpu=3", "while :; do :; done & sleep infinity")?;
    ends_with(site, &job, OVER_ITS_LIMIT)
}

/// SysRq `f` calls the host's OOM killer once, and the job's score makes it the victim.
pub fn a_victim_of_the_hosts_oom_killer_is_not_blamed(site: &Site) -> Result<()> {
    let script = "echo 1000 >/proc/self/oom_score_adj; echo ready; exec sleep infinity";
    let job = Job::submit(site, "-l h_vmem=100M", script)?;
    job.until_output(site, "ready")?;
    site.stock.sh("echo f >/proc/sysrq-trigger")?;
    ends_with(site, &job, OUT_OF_MEMORY)?;
    job.until_output(site, "ran out of memory").map(drop)
}

fn limits_of(site: &Site, user: &str, options: &str) -> Result<String> {
    let job = Job::submit_as(site, user, options, PRINT_LIMITS)?;
    ends_with(site, &job, SUCCEEDED)?;
    Ok(job.output(site)?.lines().next().unwrap_or_default().to_owned())
}

/// `su` gets its limits from PAM.
pub fn a_job_has_the_limits_of_a_login(site: &Site) -> Result<()> {
    let login = site.stock.sh(&format!(
        "printf 'nobody %s\\n' '- memlock 300000' 'soft nofile 2000' 'hard nofile 700000' >/etc/security/limits.d/test.conf
         su --shell /bin/bash nobody --command '{PRINT_LIMITS}'"
    ))?;
    let job = limits_of(site, "nobody", "")?;
    ensure!(job == login && login == "300000 300000 2000 700000", "a job has {job}, and a login {login}");
    Ok(())
}

pub fn only_the_queue_raises_the_default_limits(site: &Site) -> Result<()> {
    let requested = limits_of(site, "daemon", "-l s_descriptors=65536,h_descriptors=600000")?;
    ensure!(requested == "unlimited unlimited 65536 524288", "a request gives {requested}");
    let granted = limits_of(site, "daemon", "-q special.q")?;
    ensure!(granted.ends_with(" 600000"), "the queue gives {granted}");
    Ok(())
}

/// systemd refuses to start a unit whose cgroup has a controller enabled for its children.
pub fn a_limited_job_outlasts_a_restart_of_the_agent(site: &Site) -> Result<()> {
    let script = "cat /proc/self/cgroup; until [ -e $JOB_ID.go ]; do sleep 2; done";
    let job = Job::submit(site, "-l h_vmem=100M", script)?;
    let cgroup = job.until_output(site, "0::/")?;
    let restart = site.stock.sh("systemctl restart brickyard-agent
         systemctl restart 'brickyard-*.service'
         systemctl is-active brickyard-agent");
    site.admin().sh(&format!("touch {}", job.file("go")))?;
    restart?;
    ends_with(site, &job, SUCCEEDED)?;
    ensure!(cgroup.starts_with("0::/brickyard.slice/jobs-brickyard.service/"), "the job is in {cgroup}");
    Ok(())
}

pub fn the_agents_memory_limit_covers_its_jobs(site: &Site) -> Result<()> {
    let limit_to = |value: &str| {
        site.stock.sh(&format!(
            "systemctl set-property --runtime brickyard-agent MemoryMax={value}; systemctl restart brickyard-agent"
        ))
    };
    limit_to("300M")?;
    let end = ends_with(site, &Job::submit(site, "-l h_vmem=800M", &fill(400))?, OUT_OF_MEMORY);
    limit_to("infinity")?;
    end
}
