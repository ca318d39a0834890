//! Starts, restarts and stops the master and the agent.
//!
//! The filesystem is served without them. A failure to start them is logged and retried.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use cli::launch::up::UpOptions;
use cli::term::errors;
use cli::term::logging::{LogFormat, LogOptions};
use fs_client::Client;
use futures_util::future::select_all;
use tokio::process::{Child, Command};
use wire::id::Ino;
use wire::status::FsError;

use super::storage::Storage;

/// The longest wait for a child to become ready.
const READY_DEADLINE: Duration = Duration::from_secs(30);
/// The interval of the poll for a child's readiness.
const POLL_PAUSE: Duration = Duration::from_millis(10);
/// The time between SIGTERM and SIGKILL. A child exits within milliseconds, unless the mount hangs.
const STOP_DEADLINE: Duration = Duration::from_secs(3);
/// The time between SIGTERM and SIGKILL for a job when the cluster stops.
const JOB_GRACE: Duration = Duration::from_secs(10);
/// The pause before a child that has exited is restarted.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// After this many consecutive exits, each within [`SHORT_LIFE`], all children are stopped and retried later.
const MOST_SHORT_LIVES: u32 = 5;
const SHORT_LIFE: Duration = Duration::from_secs(10);
/// The pause after a failed start.
const RETRY_PAUSE: Duration = Duration::from_secs(20);
/// The interval of the poll for free space.
const SPACE_PAUSE: Duration = Duration::from_secs(2);

struct Role {
    name: &'static str,
    args: Vec<OsString>,
    child: Child,
    born: Instant,
    short_lives: u32,
}

/// The reason why the children are not running.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Lack {
    /// They are running, or no start was attempted yet.
    #[default]
    Nothing,
    /// The filesystem is full. The mount stays up, so that the user can free space.
    Space,
    /// The last start failed, or a child exited repeatedly.
    Start,
}

/// The processes that use the mount.
#[derive(Default)]
pub struct Children {
    roles: Vec<Role>,
    lack: Lack,
}

impl Children {
    /// Starts the children, or logs why that failed. [`Children::supervise`] retries.
    pub async fn try_start(&mut self, options: &UpOptions, log: &LogOptions, storage: &Storage) {
        let lacked = self.lack;
        let started = async {
            let has_space = storage.has_free_space().await?;
            if has_space {
                self.start(options, log, storage).await?;
            }
            anyhow::Ok(has_space)
        };
        self.lack = match started.await {
            Ok(true) => {
                match lacked {
                    Lack::Nothing => {}
                    Lack::Space => tracing::info!("there is free space again: the scheduler is started"),
                    Lack::Start => tracing::info!("the scheduler is started"),
                }
                Lack::Nothing
            }
            Ok(false) => {
                if lacked != Lack::Space {
                    tracing::error!("the filesystem is full: the scheduler starts when there is free space");
                }
                Lack::Space
            }
            Err(error) => {
                tracing::error!(
                    error = errors::one_line(&error),
                    "the scheduler cannot be started: files are served without it, and the start is retried every {} \
                     s; its log is above",
                    RETRY_PAUSE.as_secs()
                );
                self.stop().await;
                Lack::Start
            }
        };
    }

    /// Keeps the children running. It never returns.
    pub async fn supervise(&mut self, options: &UpOptions, log: &LogOptions, storage: &Storage) {
        loop {
            match self.lack {
                Lack::Nothing => {
                    let error = self.watch().await;
                    tracing::error!(
                        error = errors::one_line(&error),
                        "the scheduler does not run: files are served without it, and it is started again in {} s",
                        RETRY_PAUSE.as_secs()
                    );
                    self.stop().await;
                    self.lack = Lack::Start;
                    continue;
                }
                Lack::Space => tokio::time::sleep(SPACE_PAUSE).await,
                Lack::Start => tokio::time::sleep(RETRY_PAUSE).await,
            }
            self.try_start(options, log, storage).await;
        }
    }

    /// Starts the master, which creates the control directory, and then the agent. Returns once both have published
    /// their status.
    ///
    /// # Errors
    /// A child cannot be started, exits, or takes longer than [`READY_DEADLINE`].
    async fn start(&mut self, options: &UpOptions, log: &LogOptions, storage: &Storage) -> Result<()> {
        let root = options.mount.join(".cluster");
        let log_args = log_args(log);
        let mut master: Vec<OsString> = vec!["master".into(), "--root".into(), root.clone().into()];
        master.extend(log_args.iter().cloned());
        let mut agent: Vec<OsString> =
            vec!["agent".into(), "--root".into(), root.into(), "--spool".into(), spool(storage).into()];
        if let Some(slots) = options.slots {
            agent.extend(["--slots".into(), slots.to_string().into()]);
        }
        agent.extend(log_args);
        let host = format!(".cluster/status/{}", files::names::hostname());
        self.start_one("master", master, ".cluster/master/active", storage.client()).await?;
        self.start_one("agent", agent, &host, storage.client()).await
    }

    /// Starts a child, and waits until it has published a new file at `sign`.
    async fn start_one(
        &mut self,
        name: &'static str,
        args: Vec<OsString>,
        sign: &str,
        client: &Client,
    ) -> Result<()> {
        let before = file_at(client, sign).await?;
        let mut child = spawn(&args).with_context(|| format!("cannot start the {name}"))?;
        let until = Instant::now() + READY_DEADLINE;
        loop {
            let now = file_at(client, sign).await?;
            if now.is_some() && now != before {
                break;
            }
            if let Some(status) = child.try_wait()? {
                bail!("the {name} ended while starting ({status}); its log is above");
            }
            if Instant::now() > until {
                child.start_kill()?;
                bail!("the {name} was not ready after {} s", READY_DEADLINE.as_secs());
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
        self.roles.push(Role { name, args, child, born: Instant::now(), short_lives: 0 });
        Ok(())
    }

    /// Restarts each child that exits. Returns only when one exits repeatedly.
    async fn watch(&mut self) -> anyhow::Error {
        loop {
            let (at, status) = self.next_end().await;
            let role = &mut self.roles[at];
            role.short_lives = if role.born.elapsed() < SHORT_LIFE { role.short_lives + 1 } else { 1 };
            tracing::error!(role = role.name, ?status, "a process of the scheduler ended; starting it again");
            if role.short_lives >= MOST_SHORT_LIVES {
                return anyhow::anyhow!("the {} ended {} times in a row", role.name, role.short_lives);
            }
            tokio::time::sleep(RESTART_PAUSE).await;
            match spawn(&role.args) {
                Ok(child) => {
                    role.child = child;
                    role.born = Instant::now();
                }
                Err(error) => return error.context(format!("cannot start the {} again", role.name)),
            }
        }
    }

    /// Stops the agent, ends the jobs and VMs while the mount is still there, and stops the master.
    pub async fn shut_down(&mut self, log: &LogOptions, storage: &Storage) {
        if let Some(agent) = self.roles.pop_if(|role| role.name == "agent") {
            end(agent.name, agent.child).await;
        }
        if let Err(error) = end_jobs(log, storage).await {
            tracing::warn!(error = errors::one_line(&error), "jobs or VMs may outlast the mount");
        }
        self.stop().await;
    }

    /// Stops all children. Jobs and VMs go on.
    async fn stop(&mut self) {
        // Stop the master last, so that it can take the agent's final report.
        for role in self.roles.drain(..).rev() {
            end(role.name, role.child).await;
        }
    }

    /// Waits for the first exit. There must be a child.
    async fn next_end(&mut self) -> (usize, std::io::Result<std::process::ExitStatus>) {
        let waits = self
            .roles
            .iter_mut()
            .enumerate()
            .map(|(at, role)| Box::pin(async move { (at, role.child.wait().await) }));
        select_all(waits).await.0
    }
}

/// Sends SIGTERM to a child, and SIGKILL after [`STOP_DEADLINE`].
pub async fn end(role: &str, mut child: Child) {
    if let Some(pid) = child.id().and_then(|p| rustix::process::Pid::from_raw(p as i32))
        && let Err(error) = rustix::process::kill_process(pid, rustix::process::Signal::TERM)
    {
        tracing::warn!(role, %error, "cannot send SIGTERM to the process");
    }
    match tokio::time::timeout(STOP_DEADLINE, child.wait()).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::warn!(role, %error, "cannot wait for the process"),
        Err(_) => {
            tracing::warn!(role, "the process did not exit after SIGTERM: killing it");
            if let Err(error) = child.start_kill() {
                tracing::warn!(role, %error, "cannot kill the process");
            }
        }
    }
}

/// The arguments that make a child log like this process.
pub fn log_args(log: &LogOptions) -> Vec<OsString> {
    let format = if log.log_format == LogFormat::Json { "json" } else { "text" };
    ["--log", &log.log, "--log-format", format].map(Into::into).into()
}

fn spool(storage: &Storage) -> std::path::PathBuf {
    storage.data_dir().join("agent")
}

/// Ends the jobs and VMs. Another process does that, because it uses the mount.
async fn end_jobs(log: &LogOptions, storage: &Storage) -> Result<()> {
    let spool = spool(storage);
    if !spool.exists() {
        return Ok(());
    }
    let mut args: Vec<OsString> = vec!["end-jobs".into(), "--spool".into(), spool.into()];
    args.extend(["--grace".into(), format!("{}s", JOB_GRACE.as_secs()).into()]);
    args.extend(log_args(log));
    let (mut child, limit) = (spawn(&args)?, scheduler::agent::end_jobs_within(JOB_GRACE));
    let status =
        tokio::time::timeout(limit, child.wait()).await.context("the jobs have not ended in time")??;
    anyhow::ensure!(status.success(), "`end-jobs` has ended with {status}; its log is above");
    Ok(())
}

/// The inode at a path of the mount. It uses the client library, because this process must not open files on its own
/// mount.
async fn file_at(client: &Client, path: &str) -> Result<Option<Ino>> {
    match client.resolve(path.as_bytes(), true).await {
        Ok(attr) => Ok(Some(attr.ino)),
        Err(fs_client::Error::Fs(FsError::NotFound)) => Ok(None),
        Err(error) => Err(error).context("cannot check whether the scheduler is up"),
    }
}

fn spawn(args: &[OsString]) -> Result<Child> {
    command(args).spawn().context("cannot start a process")
}

/// This program, as a child that ends with this process.
pub fn command(args: &[OsString]) -> Command {
    // The kernel's link works even after the program's file was replaced by a newer one.
    let mut command = Command::new("/proc/self/exe");
    command
        .args(args)
        .arg("--parent")
        .arg(std::process::id().to_string())
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null());
    // The children must not get the terminal's Ctrl-C, because this process stops them in order.
    command.process_group(0);
    // A cancelled start must leave no process behind.
    command.kill_on_drop(true);
    command
}
