//! A job on the guest. The other machine submits it and reads its results, which saves the guest the work.

use anyhow::{Context, Result};

use super::site::Site;

/// A job's number.
pub struct Job(String);

/// What `qacct` prints about a job's runs.
#[derive(Debug)]
pub struct Accounts(String);

impl Accounts {
    /// The first word of a field, for each run.
    pub fn field(&self, name: &str) -> Vec<&str> {
        let lines = self.0.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        lines.filter_map(|rest| rest.split_whitespace().next()).collect()
    }

    /// `failed` and `exit_status` of each run.
    pub fn ends(&self) -> Vec<(&str, &str)> {
        self.field("failed").into_iter().zip(self.field("exit_status")).collect()
    }
}

impl Job {
    /// Submits a Bash script of root.
    pub fn submit(site: &Site, options: &str, script: &str) -> Result<Job> {
        Job::submit_as(site, "root", options, script)
    }

    pub fn submit_as(site: &Site, user: &str, options: &str, script: &str) -> Result<Job> {
        let qsub = format!(
            "setpriv --reuid={user} --regid=$(id -g {user}) --clear-groups \
             brickyard qsub -terse -cwd -S /bin/bash -j y -o '$JOB_ID.out' {options}"
        );
        Ok(Job(site.admin().script(&qsub).stdin(script).ok()?.text()))
    }

    /// A name for a file of this job in its directory. In the script, that is `$JOB_ID.SUFFIX`.
    pub fn file(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.0)
    }

    pub fn output(&self, site: &Site) -> Result<String> {
        site.admin().sh(&format!("cat {}", self.file("out")))
    }

    /// Waits until its output contains `text`, and returns that output.
    pub fn until_output(&self, site: &Site, text: &str) -> Result<String> {
        site.until(&format!("cat {}", self.file("out")), text).with_context(|| self.state(site))
    }

    /// Waits until it has left the queue.
    pub fn until_ended(&self, site: &Site) -> Result<Accounts> {
        let accounts = format!("brickyard qstat -j {0} >&2 || brickyard qacct -j {0}", self.0);
        site.until(&accounts, "exit_status").map(Accounts).with_context(|| self.state(site))
    }

    fn state(&self, site: &Site) -> String {
        let script =
            format!("set +e; brickyard qstat -f -u '*'; brickyard qacct -j {} | grep ^failed; true", self.0);
        site.admin().sh(&script).unwrap_or_else(|error| format!("{error:#}"))
    }
}
