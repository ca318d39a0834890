//! The signal that ends the loops of a leader term.

use tokio::sync::watch;

/// Says when to stop.
pub type Stop = watch::Receiver<bool>;

/// Returns when it is time to stop.
pub async fn stopped(stop: &mut Stop) {
    // Without a sender the service is gone.
    let _ = stop.wait_for(|stop| *stop).await;
}
