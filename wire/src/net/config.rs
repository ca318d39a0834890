//! The settings of the transports.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};

use crate::version::PROTOCOL_VERSION;

/// The settings of a [`Net`](crate::net::Net). The defaults suit a cluster at one site.
#[derive(Debug, Clone)]
pub struct NetConfig {
    /// The time limit for connecting, including TLS and the handshake. Default 3 s.
    pub connect_timeout: Duration,
    /// The time that a server allows a caller for the handshake. Default 5 s.
    pub handshake_timeout: Duration,
    /// The interval between keepalives on an idle QUIC connection. An idle TLS connection sends one at every second
    /// interval. Default 1 s.
    pub keepalive: Duration,
    /// A connection that receives nothing for this long is closed. It must be at least four times `keepalive`. Default 5
    /// s.
    pub idle_timeout: Duration,
    /// The pause after the first failed attempt to connect. It doubles with each failure, and calls during the pause
    /// fail at once. Default 20 ms.
    pub backoff_first: Duration,
    /// The longest such pause. Default 500 ms.
    pub backoff_most: Duration,
    /// The most TLS connections per peer and service, for bulk transfers and for small calls each. One connection
    /// carries at most what one core can encrypt. A second one is opened when the first is busy, and further ones when
    /// all are crowded. 1 to 16. Default one per core, and at least 2.
    pub tls_connections: usize,
    /// The connections beyond the second are closed when the first two would have sufficed for this long. Default 10 s.
    pub extra_connections_linger: Duration,
    /// The number of concurrent calls that a service accepts from one connection. At the limit, it stops reading
    /// until a call ends. Default 1024.
    pub calls_in_progress: usize,
    /// The limit on the total payload of those calls. Values below the largest payload are raised to it. Default 32
    /// MiB.
    pub payload_in_progress_bytes: usize,
    /// The length of a connection's send queue, in frames. Callers wait when it is full. Default 64.
    pub queue_frames: usize,
    /// The number of connections that one listener accepts. It rejects further ones. A TLS listener keeps one in 64 for
    /// namespace servers and administrators. Default: seven eighths of the process's limit on open files, and at least 4096.
    pub connections_most: usize,
    /// The largest UDP payload of QUIC. Default 6500, at most 6550: ten packets form one batch of the kernel's
    /// segmentation offload, which is limited to 64 KiB. Larger batches fail and look like a black hole. MTU
    /// discovery finds links with a lower limit.
    pub quic_mtu_bytes: u16,
    /// The size of the send and receive buffers of QUIC's sockets. With the kernel's default of 208 KiB, even
    /// loopback lost 0.6 % of the packets. Default 4 MiB.
    pub udp_buffer_bytes: usize,
    /// The unacknowledged bytes that one QUIC connection keeps for retransmission. Default 4 MiB.
    pub quic_send_window_bytes: u64,
    /// The receive window of one QUIC connection. Default 16 MiB.
    pub quic_receive_window_bytes: u32,
    /// The time that a server allows a caller to send one request over QUIC. Default 30 s.
    pub request_timeout: Duration,
    /// The newest protocol version that this program speaks. Only tests change it, to act as another release.
    pub protocol_version: u16,
}

/// The connections for which the limit on open files suffices. The other descriptors are for the disks and for calls.
fn connections_for_open_files() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files / 8 * 7).clamp(4096, 1 << 20) as usize
}

impl Default for NetConfig {
    fn default() -> Self {
        NetConfig {
            connect_timeout: Duration::from_secs(3),
            handshake_timeout: Duration::from_secs(5),
            keepalive: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(5),
            backoff_first: Duration::from_millis(20),
            backoff_most: Duration::from_millis(500),
            tls_connections: std::thread::available_parallelism().map_or(2, usize::from).clamp(2, 16),
            extra_connections_linger: Duration::from_secs(10),
            calls_in_progress: 1024,
            payload_in_progress_bytes: 32 << 20,
            queue_frames: 64,
            connections_most: connections_for_open_files(),
            quic_mtu_bytes: 6500,
            udp_buffer_bytes: 4 << 20,
            quic_send_window_bytes: 4 << 20,
            quic_receive_window_bytes: 16 << 20,
            request_timeout: Duration::from_secs(30),
            protocol_version: PROTOCOL_VERSION,
        }
    }
}
