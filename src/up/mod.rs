//! `brickyard up`: every role of a cluster on one machine.
//!
//! The namespace, the bricks and the mount run in this process. Each has its own certificate, and uses the real
//! transports on the loopback. The master and the agent run as child processes, because they use the mount. A process
//! with open files on a mount that it serves cannot be killed (`docs/architecture.md`).
//!
//! The start order is: data directory, namespace, bricks, client, mount, master, agent. The stop order is the reverse.
//! Nothing on disk changes until the mount point and the addresses have been checked.

mod children;
mod credentials;
mod dashboard;
mod preflight;
mod storage;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use cli::dirs::up_dir::{self, ClusterSize, UpDir};
use cli::launch::up::{TransportKind, UpOptions};
use cli::term::logging::LogOptions;
use cli::term::{errors, output};
use tokio::signal::unix::{SignalKind, signal};

use self::dashboard::Dashboard;
use children::Children;
use storage::Storage;

/// The longest time for the last flush and the stop of the servers. With the 60 s for the jobs, it is below the timeout of the
/// service in `docs/admin/single-machine.md`.
const STOP_LIMIT: Duration = Duration::from_secs(50);
/// The wait for hung threads after the shutdown.
const LINGER: Duration = Duration::from_secs(3);

/// Runs the cluster until a signal or an unmount from outside.
///
/// # Errors
/// The cluster cannot start, or did not stop cleanly.
pub fn run(mut options: UpOptions, log: &LogOptions) -> Result<ExitCode> {
    // The scheduler and its jobs work in other directories than this process.
    options.data = absolute(&options.data)?;
    options.mount = absolute(&options.mount)?;
    preflight::check_apart(&options.data, &options.mount)?;
    cli::process::kernel::check_release()?;
    fs_client::Mount::check(&options.mount, &fs_client::MountConfig::default())?;
    up_dir::ensure_unlocked(&options.data)?;
    if options.shared && options.transport == TransportKind::Quic {
        bail!(
            "--transport quic works only for this machine's own mount, and the other mounts of --shared use TLS: omit \
             one of the two"
        );
    }
    let there = up_dir::bricks_of(&options.data)?;
    check_replaced(&options.replace, there, &options.data)?;
    let bricks = there.or(options.bricks).unwrap_or(up_dir::DEFAULT_BRICKS);
    if ![0, bricks as usize].contains(&options.disk_classes.len()) {
        bail!(
            "--disk-classes has {} values: give one for each of the {bricks} bricks",
            options.disk_classes.len()
        );
    }
    preflight::check_addresses(&options, bricks)?;
    let dashboard = Dashboard::prepare(&options, log)?;
    let data_dir =
        UpDir::take(&options.data, ClusterSize { bricks: options.bricks, replicas: options.replicas })?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("brickyard")
        .on_thread_start(fs_client::unpin_thread)
        .build()
        .context("cannot start threads")?;
    let code = runtime.block_on(serve(options, log, data_dir, dashboard));
    // A disk that hangs must not keep the process from ending after everything was stopped.
    runtime.shutdown_timeout(LINGER);
    code
}

/// Rejects `--replace` for a brick that does not exist. `bricks` is `None` for a new cluster.
fn check_replaced(replaced: &[u32], bricks: Option<u32>, data: &Path) -> Result<()> {
    let (Some(first), data) = (replaced.first(), data.display()) else { return Ok(()) };
    let Some(bricks) = bricks else {
        bail!(
            "--replace {first}: {data} holds no cluster yet, so there is no brick to replace: omit --replace"
        );
    };
    if let Some(unknown) = replaced.iter().find(|number| **number >= bricks) {
        bail!(
            "--replace {unknown}: the cluster in {data} has bricks 0 to {}: give one of these",
            bricks.saturating_sub(1)
        );
    }
    Ok(())
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path)
        .with_context(|| format!("cannot make the path {} absolute: give the whole path", path.display()))
}

async fn serve(
    options: UpOptions,
    log: &LogOptions,
    data_dir: UpDir,
    mut dashboard: Option<Dashboard>,
) -> Result<ExitCode> {
    // Registered first, so that a Ctrl-C while starting ends in an orderly stop, too.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let storage = tokio::select! {
        started = Storage::start(&options, data_dir) => started?,
        _ = interrupt.recv() => return Ok(ExitCode::SUCCESS),
        _ = terminate.recv() => return Ok(ExitCode::SUCCESS),
    };
    match storage.data_dir().reserve_space() {
        Ok(true) => {}
        Ok(false) => tracing::debug!("there is too little free space to reserve some for a full disk"),
        Err(error) => {
            tracing::warn!(
                error = errors::one_line(&error),
                "a full disk would keep the next start from working"
            )
        }
    }
    let mut children = Children::default();
    let stop_requested = async {
        tokio::select! {
            _ = interrupt.recv() => tracing::info!("interrupted: stopping"),
            _ = terminate.recv() => tracing::info!("terminated: stopping"),
            () = storage.unmounted() => tracing::info!("unmounted from outside: stopping"),
        }
    };
    let work = async {
        if !options.no_scheduler {
            children.try_start(&options, log, &storage).await;
        }
        output::announce(format_args!("ready: {}\n", options.mount.display()));
        match (options.no_scheduler, &mut dashboard) {
            (true, _) => std::future::pending().await,
            (false, None) => children.supervise(&options, log, &storage).await,
            (false, Some(dashboard)) => {
                output::announce(format_args!("dashboard: http://{}/\n", dashboard.address));
                tokio::join!(children.supervise(&options, log, &storage), dashboard.keep_running());
            }
        }
        anyhow::Ok(())
    };
    let outcome = tokio::select! {
        () = stop_requested => Ok(()),
        failed = work => failed,
    };
    if let Some(dashboard) = dashboard {
        dashboard.stop().await;
    }
    children.shut_down(log, &storage).await;
    let stopped = tokio::time::timeout(STOP_LIMIT, storage.stop()).await.unwrap_or_else(|_| {
        let limit = STOP_LIMIT.as_secs();
        Err(anyhow::anyhow!("the shutdown was aborted after {limit} s: unsynced data may be lost"))
    });
    outcome.and(stopped).map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_existing_bricks_are_replaced() {
        let data = Path::new("/srv/b");
        for (replaced, bricks, expected) in [
            (&[7][..], None, Some("holds no cluster yet")),
            (&[1, 7], Some(6), Some("--replace 7: the cluster in /srv/b has bricks 0 to 5")),
            (&[1, 5], Some(6), None),
            (&[], None, None),
        ] {
            let error = check_replaced(replaced, bricks, data).err().map(|error| error.to_string());
            assert_eq!(error.is_some(), expected.is_some(), "{error:?}");
            assert!(expected.is_none_or(|expected| error.unwrap().contains(expected)));
        }
    }
}
