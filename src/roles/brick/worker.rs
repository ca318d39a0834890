//! The worker of a brick server, or of `brickyard up`. It has a session only while the leader has jobs, so an idle
//! cluster pays nothing for it.

use std::convert::Infallible;
use std::time::Duration;

use fs_client::{ClientConfig, Worker};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use wire::net::Net;

/// The worker ends its session after this long without a job.
const IDLE_FOR: Duration = Duration::from_secs(30);

/// Starts a worker whenever the leader asks one of the server's bricks for it. It stops when it is dropped.
pub struct OnDemand {
    keep_running: oneshot::Sender<Infallible>,
    task: JoinHandle<()>,
}

impl OnDemand {
    /// `config` is that of any brick of the server. All of them must share its `worker_wanted`.
    pub fn start(config: brick_server::Config, net: Net) -> OnDemand {
        let (keep_running, dropped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut worker = None;
            tokio::select! {
                never = serve(&config, &net, &mut worker) => match never {},
                _ = dropped => {}
            }
            end_session(&mut worker).await;
        });
        OnDemand { keep_running, task }
    }

    /// Waits for the end of the worker's session, so that other servers get its jobs at once.
    pub async fn stop(self) {
        drop(self.keep_running);
        if let Err(error) = self.task.await {
            tracing::warn!(%error, "the worker has failed");
        }
    }
}

async fn serve(brick: &brick_server::Config, net: &Net, worker: &mut Option<Worker>) -> Infallible {
    loop {
        brick.worker_wanted.notified().await;
        // Several servers can share a credential. After a restart, the same id ends the earlier session.
        let id = brick.node.for_purpose(&format!("worker at {}", brick.listen));
        let config =
            ClientConfig { host: brick.host.clone(), ..ClientConfig::new(id, brick.namespaces.clone()) };
        match Worker::connect(config, net.clone(), brick.copy_bytes_per_second).await {
            Ok(connected) => worker.insert(connected).until_idle(IDLE_FOR).await,
            Err(error) => tracing::warn!(%error, "could not start the worker; the leader will ask again"),
        }
        end_session(worker).await;
    }
}

async fn end_session(worker: &mut Option<Worker>) {
    if let Some(worker) = worker.take()
        && let Err(error) = worker.stop().await
    {
        tracing::warn!(%error, "the worker did not stop cleanly");
    }
}
