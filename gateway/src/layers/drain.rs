//! Shuts down the gateway without breaking calls that end by themselves.
//!
//! Watches, keep-alives and waits for locks have no end of their own. So this layer ends them and refuses new ones, and
//! their clients connect elsewhere. Other calls still pass, also snapshots and streamed lists: the listener tells
//! clients to leave (GOAWAY), and they have sent these calls before they knew.

use std::time::Duration;

use forebay_edge::Response;
use forebay_proto::methods::Shape;
use futures::{FutureExt as _, future::BoxFuture};
use tokio::{sync::watch, time};

use crate::{
    metrics::Metrics,
    request::call::{Call, CallFailure, Handler},
    response::interruption::interrupt,
};

/// How often the shutdown checks whether calls are still open.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The time that a Lock or Campaign call has to finish. One that need not wait for other clients does so.
const LOCK_GRACE: Duration = Duration::from_millis(250);

/// Starts the shutdown. The layer and the gateway share it.
#[derive(Clone, Debug)]
pub(crate) struct DrainSwitch {
    /// Tells open streams to end.
    started: watch::Sender<bool>,
    /// Used to count open calls.
    metrics: Metrics,
}

impl DrainSwitch {
    /// Creates a switch that is off.
    pub(crate) fn new(metrics: Metrics) -> DrainSwitch {
        DrainSwitch { started: watch::Sender::default(), metrics }
    }

    /// Ends the open-ended calls, and waits for the others for at most `grace`.
    ///
    /// Returns whether all calls ended.
    pub(crate) async fn drain(&self, grace: Duration) -> bool {
        self.started.send_replace(true);
        let ended = async {
            // Wait before the first check. Calls that are just arriving are counted by then.
            loop {
                time::sleep(POLL_INTERVAL).await;
                if self.metrics.in_flight() == 0 {
                    return;
                }
            }
        };
        time::timeout(grace, ended).await.is_ok()
    }

    fn started(&self) -> BoxFuture<'static, ()> {
        let mut started = self.started.subscribe();
        Box::pin(async move {
            // An error means that the gateway was dropped, which ends its streams too.
            let _ = started.wait_for(|started| *started).await;
        })
    }
}

/// Layer that stops calls during a shutdown.
#[derive(Debug)]
pub(crate) struct DrainLayer<S> {
    inner: S,
    draining: DrainSwitch,
}

impl<S> DrainLayer<S> {
    /// Stops the calls of `inner` once `draining` starts.
    pub(crate) fn new(inner: S, draining: DrainSwitch) -> DrainLayer<S> {
        DrainLayer { inner, draining }
    }
}

impl<S: Handler> Handler for DrainLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        if !call.method.is_open_ended() {
            return self.inner.handle(call).await;
        }
        if *self.draining.started.borrow() {
            return Err(CallFailure::Draining);
        }
        let mut stop = self.draining.started();
        if call.method.shape == Shape::Unary {
            return tokio::select! {
                biased;
                response = self.inner.handle(call) => response,
                () = stop.then(|()| time::sleep(LOCK_GRACE)) => Err(CallFailure::Stopped),
            };
        }
        let response = tokio::select! {
            response = self.inner.handle(call) => response?,
            () = &mut stop => return Err(CallFailure::Stopped),
        };
        Ok(interrupt(*response, stop.map(|()| CallFailure::Stopped).boxed()))
    }
}
