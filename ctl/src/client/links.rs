//! Keeps connections to all endpoints, and opens them again when they break.

use std::{
    cell::Cell,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, mpsc, watch},
    time::{sleep, timeout},
};
use tonic::transport::{Channel, Endpoint, Uri};

use super::{ClientSettings, Error, greeting, within};
use crate::{
    go,
    screen::{self, Style},
};

/// A byte stream to a server.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for C {}

/// Opens a byte stream to an endpoint, including TLS. The argument is the endpoint as the user gave it.
pub type Dial = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> + Send + Sync>;

/// Time limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The first and the longest pause between attempts.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));
/// Limits the attempts if a server answers each connection and closes it at once.
const RECONNECT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum interval of keepalive pings. Servers close connections that send them more often.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// The state of the connection to one endpoint.
#[derive(Clone)]
enum Link {
    /// Not connected. Contains the reason why the last attempt failed.
    Down(Option<String>),
    /// Connected since this time.
    Up(Channel, Instant),
}

/// The connections of a client.
pub(super) struct Links {
    sender: Arc<watch::Sender<Vec<Link>>>,
    states: watch::Receiver<Vec<Link>>,
    /// Wakes the task that connects to an endpoint again.
    lost: Vec<Arc<Notify>>,
    /// The endpoint for the next request.
    turn: Cell<usize>,
}

impl Links {
    /// Starts to connect to every endpoint.
    pub(super) fn open(settings: &ClientSettings) -> Links {
        let count = settings.endpoints.len();
        let (sender, states) = watch::channel(vec![Link::Down(None); count]);
        let sender = Arc::new(sender);
        let lost: Vec<Arc<Notify>> = std::iter::repeat_with(Arc::default).take(count).collect();
        for (at, endpoint) in settings.endpoints.iter().enumerate() {
            let keeping = keep(settings.clone(), endpoint.clone(), at, sender.clone(), lost[at].clone());
            tokio::spawn(keeping);
        }
        Links { sender, states, lost, turn: Cell::new(0) }
    }

    /// Returns the next working connection and its number. Waits if there is none.
    pub(super) async fn ready(&self, until: Option<Instant>) -> Result<(usize, Channel), Error> {
        let mut states = self.states.clone();
        let any = states.wait_for(|states| states.iter().any(|link| matches!(link, Link::Up(..))));
        match within(until, any).await {
            Ok(Ok(states)) => {
                let count = states.len();
                for _ in 0..count {
                    let at = self.turn.get() % count;
                    self.turn.set(at + 1);
                    if let Link::Up(channel, _) = &states[at] {
                        return Ok((at, channel.clone()));
                    }
                }
                unreachable!("invariant: the state that was waited for has a connection that stands")
            }
            Ok(Err(_)) => Err(Error::Local("the client is closed".to_owned())),
            Err(_) => {
                let because = self.reasons();
                // A terminal shows the reasons in the error's hint. A log needs them too, and has them with etcdctl.
                if !Style::stderr().is_terminal {
                    for reason in because.iter().flat_map(|reasons| reasons.lines()) {
                        screen::print_error(&format!("Warning: cannot connect to {reason}"));
                    }
                }
                Err(Error::Deadline { because })
            }
        }
    }

    /// Reports a broken connection. Old connections to the other endpoints are replaced too, and their open calls go on.
    /// If a NAT has dropped this one, it has dropped those as well, and trying each would take a keepalive timeout.
    pub(super) fn lost(&self, at: usize) {
        self.sender.send_modify(|states| {
            for (other, link) in states.iter_mut().enumerate() {
                if other == at || matches!(link, Link::Up(_, since) if since.elapsed() >= KEEPALIVE_TIME_MIN) {
                    *link = Link::Down(None);
                    self.lost[other].notify_one();
                }
            }
        });
    }

    /// Returns the reasons why there is no connection, with one line for each endpoint that has one.
    fn reasons(&self) -> Option<String> {
        let states = self.states.borrow();
        let reasons = states.iter().filter_map(|link| match link {
            Link::Down(why) => why.clone(),
            Link::Up(..) => None,
        });
        let reasons: Vec<String> = reasons.collect();
        (!reasons.is_empty()).then(|| reasons.join("\n"))
    }
}

/// Keeps a connection to one endpoint until the client is dropped.
async fn keep(
    settings: ClientSettings,
    endpoint: String,
    at: usize,
    states: Arc<watch::Sender<Vec<Link>>>,
    lost: Arc<Notify>,
) {
    let mut pause = PAUSES.0;
    while !states.is_closed() {
        let (report, mut reports) = mpsc::channel(1);
        let connecting = async {
            let channel = connect(&settings, &endpoint, report).await?;
            reports.recv().await.unwrap_or_else(|| Err(greeting::CLOSED.to_owned())).map(|()| channel)
        };
        match timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| Err("no answer".to_owned())) {
            Ok(channel) => {
                pause = PAUSES.0;
                // Several requests may have reported the previous connection as broken. Ignore these reports.
                let _ = lost.notified().now_or_never();
                states.send_modify(|states| states[at] = Link::Up(channel, Instant::now()));
                let paused = sleep(RECONNECT_INTERVAL_MIN);
                let closed = async {
                    reports.recv().await;
                    states.send_modify(|states| states[at] = Link::Down(None));
                    paused.await;
                };
                tokio::select! {
                    () = closed => {}
                    () = lost.notified() => {}
                    () = states.closed() => return,
                }
            }
            Err(why) => {
                states.send_modify(|states| states[at] = Link::Down(Some(format!("{endpoint}: {why}"))));
                tokio::select! {
                    () = sleep(pause) => pause = PAUSES.1.min(pause * 8 / 5),
                    () = states.closed() => return,
                }
            }
        }
    }
}

/// Opens a channel over one connection, which [`greeting::observe`] reports on.
async fn connect(
    settings: &ClientSettings,
    endpoint: &str,
    report: mpsc::Sender<Result<(), String>>,
) -> Result<Channel, String> {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    // The dialer decides where to connect. This URL only sets the authority of requests, which cannot be a path.
    let mut to = Endpoint::from_shared(format!("http://{authority}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://localhost"))
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(8 << 20);
    if !settings.keepalive_time.is_zero() {
        to = to
            .http2_keep_alive_interval(settings.keepalive_time.max(KEEPALIVE_TIME_MIN))
            .keep_alive_timeout(settings.keepalive_timeout);
    }
    let (dial, endpoint) = (settings.dial.clone(), endpoint.to_owned());
    let mut report = Some(report);
    let connector = tower::service_fn(move |_: Uri| {
        // The channel must not reconnect by itself, because it would not wait for the server's greeting.
        let first = report.take().map(|report| (dial(endpoint.clone()), report));
        async move {
            let (opened, report) = first.ok_or(io::ErrorKind::NotConnected)?;
            opened.await.map(|connection| TokioIo::new(greeting::observe(connection, report)))
        }
    });
    to.connect_with_connector(connector).await.map_err(|error| innermost(&error))
}

fn innermost(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.downcast_ref().map_or_else(|| error.to_string(), go::reason)
}
