//! The socket options that both ends of a TCP connection set.

use std::io;

use socket2::SockRef;
use tokio::net::TcpStream;

/// Disables Nagle's algorithm, and replaces BBR with Cubic.
///
/// Several bricks that reply to one reader overflow the queue of its switch port. BBR can mistake the low rate after
/// such a loss for the link's speed, and delay the remaining data for seconds (`docs/internals/network.md`). Any
/// other congestion control stays, and so does BBR if Cubic is not available.
///
/// # Errors
/// If the connection is broken.
pub(crate) fn tune(stream: &TcpStream) -> io::Result<()> {
    if let Err(error) = replace_bbr(&SockRef::from(stream)) {
        tracing::debug!(%error, "a connection keeps the machine's congestion control");
    }
    stream.set_nodelay(true)
}

fn replace_bbr(socket: &SockRef<'_>) -> io::Result<()> {
    if socket.tcp_congestion()?.starts_with(b"bbr\0") { socket.set_tcp_congestion(b"cubic") } else { Ok(()) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_bbr_is_replaced() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let socket = SockRef::from(&stream);
        for (before, after) in [("reno", "reno"), ("bbr", "cubic")] {
            // Only Reno is in every kernel and allowed for every user.
            match [after, before].iter().try_for_each(|name| socket.set_tcp_congestion(name.as_bytes())) {
                Err(error) if before != "reno" => return eprintln!("not tried with {before}: {error}"),
                set => set.unwrap(),
            }
            tune(&stream).unwrap();
            assert!(socket.tcp_congestion().unwrap().starts_with(after.as_bytes()));
            assert!(stream.nodelay().unwrap());
        }
    }
}
