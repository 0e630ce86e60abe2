//! The signal for a graceful shutdown.

use tokio::sync::watch;

/// Tells the connections of a listener to accept no new requests, finish the open ones, and close.
#[derive(Clone, Debug)]
pub struct Drain(watch::Sender<bool>);

impl Default for Drain {
    fn default() -> Drain {
        Drain(watch::Sender::new(false))
    }
}

impl Drain {
    /// Asks every connection to finish its requests and close.
    pub fn start(&self) {
        self.0.send_replace(true);
    }

    /// Returns true if [`Drain::start`] was called.
    pub fn has_started(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until [`Drain::start`] is called.
    pub async fn started(&self) {
        let mut receiver = self.0.subscribe();
        let _ = receiver.wait_for(|started| *started).await;
    }
}
