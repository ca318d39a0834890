//! The signal that ends the loops of a leader term.

use tokio::sync::watch;

/// Becomes true when the loops must stop.
pub type Stop = watch::Receiver<bool>;

/// Returns when the loops must stop.
pub async fn stopped(stop: &mut Stop) {
    // An error means that the server has dropped the sender, which also stops the loops.
    let _ = stop.wait_for(|stop| *stop).await;
}
