//! A client that only runs the leader's [jobs](wire::job). A brick server has one while there is work.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use wire::meta::WORKER_MOUNT;
use wire::net::Net;
use wire::rate_limit::RateLimit;

use super::Client;
use crate::client::file::Files;
use crate::client::rpc::Rpc;
use crate::config::ClientConfig;
use crate::error::Error;

/// The interval of the check for jobs.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long the end of the session may take. It expires otherwise.
const STOP_WITHIN: Duration = Duration::from_secs(1);

/// A session that merges and converts layers, and rebuilds fragments. It ends with [`Worker::stop`].
#[derive(Debug)]
pub struct Worker(Client);

impl Worker {
    /// Opens the session. `net` needs the credential of a brick server. Conversions and
    /// rebuilds together copy at most `bytes_per_second`.
    ///
    /// # Errors
    /// As [`Client::connect`].
    #[inline(never)]
    pub fn connect(
        config: ClientConfig,
        net: Net,
        bytes_per_second: u64,
    ) -> BoxFuture<'static, Result<Worker, Error>> {
        Box::pin(async move {
            let config = ClientConfig { mount: WORKER_MOUNT.to_owned(), ..config };
            let files = Files::new(Rpc::connect(config, net).await?);
            files.jobs.copy_rate.get_or_init(|| RateLimit::new(bytes_per_second));
            files.start();
            Ok(Worker(Client::of(files)))
        })
    }

    /// Returns when the worker has had no job for this long.
    pub async fn until_idle(&self, time: Duration) {
        sleep(time).await;
        while !Instant::now().checked_sub(time).is_some_and(|since| self.0.files.jobs.is_idle_since(since)) {
            sleep(CHECK_EVERY).await;
        }
    }

    /// Ends the session. The leader gives its jobs to other workers.
    ///
    /// # Errors
    /// As [`Client::shutdown`].
    #[inline(never)]
    pub fn stop(self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move { self.0.shutdown_within(STOP_WITHIN).await })
    }
}
