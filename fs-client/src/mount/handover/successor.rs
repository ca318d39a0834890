//! The successor's side of a handover. All calls block, and need the context of a tokio runtime.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::watch;
use wire::net::Net;

use super::channel::{Channel, Deadline};
use super::messages::{
    Answer, FORMAT, FORMAT_WITH_QUEUES, Go, Offer, Origin, PAUSE_LIMIT, START_LIMIT, State,
};
use crate::client::{Client, Contact};
use crate::config::{ClientConfig, MountConfig};
use crate::mount::Mount;
use crate::mount::check::MountPoint;
use crate::mount::fs::Adapter;
use crate::mount::kernel::{SavedReply, Server};
use crate::saved::{HandoverError, boot_time};

/// The formats of the state that this program reads.
const FORMATS: [u32; 2] = [FORMAT, FORMAT_WITH_QUEUES];
/// The longest wait for the end of the old process, and then for the first renewal.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);

/// The process that has started this one, and that still serves the mount.
#[derive(Debug)]
pub struct Predecessor {
    channel: Arc<Channel>,
    offer: Offer,
}

/// A mount that is ready to be served. Dropping this leaves the mount to the predecessor.
#[derive(Debug)]
pub struct Successor {
    channel: Arc<Channel>,
    adapter: Arc<Adapter>,
    server: Server,
    point: MountPoint,
    ended: watch::Receiver<bool>,
    stop_timeout: Duration,
    descriptors: BTreeMap<String, OwnedFd>,
    request: SavedReply,
    paused_at: Duration,
}

impl Predecessor {
    /// Reads the predecessor's first message.
    ///
    /// # Errors
    /// The peer is no mount, or has ended.
    pub fn new(socket: UnixStream) -> Result<Predecessor, HandoverError> {
        let channel = Arc::new(Channel(socket));
        let (offer, _) =
            channel.receive(Some(Deadline(Instant::now() + START_LIMIT, "the mount's process")))?;
        Ok(Predecessor { channel, offer })
    }

    /// The files from which the mount was started.
    pub fn origin(&self) -> &Origin {
        &self.offer.origin
    }

    /// The predecessor's [`ClientConfig::host`].
    pub fn host(&self) -> &str {
        &self.offer.host
    }

    /// The predecessor's [`ClientConfig::mount`].
    pub fn mount(&self) -> &str {
        &self.offer.mount
    }

    /// Sends the reason why this process cannot take over.
    ///
    /// # Errors
    /// The predecessor has ended, or waits no longer.
    pub fn refuse(&self, why: &str) -> Result<(), HandoverError> {
        self.channel.send(&Answer::Failed(why.to_owned()), None)
    }

    /// Connects to the cluster, and receives the mount's state. Programs wait from then on.
    ///
    /// # Errors
    /// The cluster does not admit this process, the state is invalid, or the predecessor has given up.
    pub fn prepare(
        &self,
        client: ClientConfig,
        net: Net,
        config: &MountConfig,
    ) -> Result<Successor, HandoverError> {
        if client.client != self.offer.client {
            return Err(HandoverError::Incompatible("the credential file now has another identity"));
        }
        let runtime = Handle::current();
        // It ends before the predecessor's limit, so that the reason arrives.
        let until = Instant::now() + START_LIMIT / 2;
        let contact =
            runtime.block_on(Contact::new(client, net, self.offer.servers.clone(), until.into()))?;
        self.channel.send(&Answer::Connected { formats: FORMATS.to_vec() }, None)?;

        let (state, attachments) = self.channel.receive(None)?;
        let State { format, point: (path, device), connection, adapter, descriptors, request, paused_at } =
            state;
        if !FORMATS.contains(&format) {
            return Err(HandoverError::invalid(format!("the state has format {format}")));
        }
        let until = (Instant::now() + PAUSE_LIMIT).into();
        let restoring = Adapter::restore((adapter, &attachments), contact, config, until);
        let adapter = Arc::new(runtime.block_on(restoring)?);
        let (done, ended) = watch::channel(false);
        let server = Server::restore(
            (&connection, &attachments),
            adapter.init_options(config.threads, config.max_background),
            (adapter.clone(), adapter.interrupts().clone()),
            move || {
                done.send_replace(true);
            },
        )?;
        let descriptors =
            descriptors.into_iter().map(|(name, slot)| Ok((name, attachments.descriptor(slot)?)));
        Ok(Successor {
            channel: self.channel.clone(),
            adapter,
            server,
            point: MountPoint::new(path.into(), device),
            ended,
            stop_timeout: config.stop_timeout,
            descriptors: descriptors.collect::<Result<_, HandoverError>>()?,
            request,
            paused_at,
        })
    }
}

impl Successor {
    /// The descriptors that the predecessor gave to [`Mount::hand_over`].
    pub fn take_descriptors(&mut self) -> BTreeMap<String, OwnedFd> {
        std::mem::take(&mut self.descriptors)
    }

    /// Reports that this process is ready, and serves the mount if the predecessor agrees. The mount accepts handovers.
    ///
    /// # Errors
    /// The predecessor has given up or ended. This process must then exit.
    pub fn take_over(self) -> Result<(Client, Mount), HandoverError> {
        let Successor { channel, adapter, server, point, ended, stop_timeout, request, paused_at, .. } = self;
        channel.send(&Answer::Ready, None)?;
        channel.receive::<Go>(None)?;

        let client = adapter.client.clone();
        client.enter_session();
        adapter.kernel.locate(&point.path, point.device());
        adapter.handovers.inherit(server.take_over(request));
        adapter.wake_pollers(&server.notifier());
        server.resume(client.runtime());
        let pause_ms = boot_time().saturating_sub(paused_at).as_millis() as u64;
        tracing::info!(mountpoint = %point.path.display(), pause_ms, "took over the mount");
        client.runtime().spawn(confirm(channel, adapter.clone(), pause_ms));
        Ok((client, Mount::of_parts((adapter, server), point, ended, stop_timeout)))
    }
}

/// Answers the command when the old process has ended, and the leader has had a renewal from this one since.
async fn confirm(channel: Arc<Channel>, adapter: Arc<Adapter>, pause_ms: u64) {
    let deadline = Deadline(Instant::now() + CONFIRM_LIMIT, "the end of the old process");
    let received = tokio::task::spawn_blocking(move || channel.receive::<Go>(Some(deadline))).await;
    if !matches!(received, Ok(Err(HandoverError::Ended))) {
        tracing::warn!("the old process has not ended yet");
    }
    if !adapter.client.renew_now((Instant::now() + CONFIRM_LIMIT).into()).await {
        tracing::warn!("could not renew the session after the handover; trying again");
    }
    adapter.handovers.answer(Ok(pause_ms));
}
