//! The worker of a brick server. It has a session only while the leader has jobs, so an idle cluster pays nothing for it.

use std::convert::Infallible;
use std::time::Duration;

use fs_client::{ClientConfig, Worker};
use wire::net::Net;

/// The worker ends its session after this long without a job.
const IDLE_FOR: Duration = Duration::from_secs(30);

/// Starts a worker whenever the leader asks one of the server's bricks for it.
pub struct OnDemand {
    config: brick_server::Config,
    net: Net,
    worker: Option<Worker>,
}

impl OnDemand {
    /// `config` is that of any brick of the server.
    pub fn new(config: brick_server::Config, net: Net) -> OnDemand {
        OnDemand { config, net, worker: None }
    }

    /// Runs until it is dropped. [`OnDemand::stop`] should follow.
    pub async fn run(&mut self) -> Infallible {
        loop {
            self.config.worker_wanted.notified().await;
            let brick_server::Config { node, listen, host, namespaces, copy_bytes_per_second, .. } =
                self.config.clone();
            // Several servers can share a credential. After a restart, the same id ends the earlier session.
            let id = node.for_purpose(&format!("worker at {listen}"));
            let config = ClientConfig { host, ..ClientConfig::new(id, namespaces) };
            match Worker::connect(config, self.net.clone(), copy_bytes_per_second).await {
                Ok(worker) => self.worker.insert(worker).until_idle(IDLE_FOR).await,
                Err(error) => tracing::warn!(%error, "could not start the worker; the leader will ask again"),
            }
            self.stop().await;
        }
    }

    /// Ends the worker's session, so that other servers get its jobs at once.
    pub async fn stop(&mut self) {
        if let Some(worker) = self.worker.take()
            && let Err(error) = worker.stop().await
        {
            tracing::warn!(%error, "the worker did not stop cleanly");
        }
    }
}
