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
    time::{self, sleep, timeout},
};
use tonic::transport::{Channel, Endpoint, Uri};

use super::{ClientSettings, Error, greeting, within};
use crate::{
    go,
    hedging::connect_hedged,
    screen::{self, Progress, Style},
};

/// A byte stream to a server.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for C {}

/// Opens a byte stream to an endpoint, including TLS. The argument is the endpoint as the user gave it.
pub type Dial = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> + Send + Sync>;

/// Time limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The time between attempts while an endpoint is silent. All of them fit into the default deadline.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// After this time without a connection, a command that waits on says why it waits. It is the default deadline.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(5);
/// The first and the longest pause between attempts.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));
/// Limits the attempts if a server answers each connection and closes it at once.
const RECONNECT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum interval of keepalive pings. Servers close connections that send them more often.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);
/// The time limit for the response to a ping with `--keepalive-timeout=0`, as in grpc-go.
const KEEPALIVE_TIMEOUT_IF_ZERO: Duration = Duration::from_secs(20);
/// The age from which a connection may have been dropped unnoticed.
const OLD_AFTER: Duration = Duration::from_secs(10);

/// The receive window of a stream. A server sends one window for each round trip: 56 MB a second at 150 ms.
const STREAM_WINDOW: u32 = 8 << 20;
const NO_ANSWER: &str = "no answer";

/// The state of the connection to one endpoint.
#[derive(Clone)]
enum Link {
    /// Not connected. Contains the reason why the last attempt failed; `None` while no attempt has failed yet.
    Down(Option<String>),
    /// Connected since this time.
    Up(Channel, time::Instant),
}

/// The connections of a client.
pub(super) struct Links {
    endpoints: Vec<String>,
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
        Links { endpoints: settings.endpoints.clone(), sender, states, lost, turn: Cell::new(0) }
    }

    /// Makes the connection that [`Links::ready`] has returned last the next one again.
    pub(super) fn repeat_turn(&self) {
        self.turn.set(self.turn.get().saturating_sub(1));
    }

    /// Returns the next working connection and its number. Waits if there is none.
    pub(super) async fn ready(&self, until: Option<Instant>) -> Result<(usize, Channel), Error> {
        let mut states = self.states.clone();
        let is_any_up = |states: &Vec<Link>| states.iter().any(|link| matches!(link, Link::Up(..)));
        if until.is_none_or(|until| until > Instant::now() + SILENT_WAIT_MAX)
            && timeout(SILENT_WAIT_MAX, states.wait_for(is_any_up)).await.is_err()
        {
            // The empty text erases a line of progress.
            Progress::new().show("");
            for reason in self.reasons().iter().flat_map(|reasons| reasons.lines()) {
                screen::print_error(&format!("Warning: cannot connect to {reason}; still trying"));
            }
        }
        let any = states.wait_for(is_any_up);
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

    /// Reports a broken connection.
    ///
    /// If a NAT has dropped it, it has dropped the idle ones as well, and trying each would take a keepalive timeout.
    /// So old connections to the other endpoints are replaced too. They stay in use until that succeeds.
    pub(super) fn lost(&self, at: usize) {
        self.sender.send_modify(|states| states[at] = Link::Down(None));
        for (other, link) in self.states.borrow().iter().enumerate() {
            if other == at || matches!(link, Link::Up(_, since) if since.elapsed() >= OLD_AFTER) {
                self.lost[other].notify_one();
            }
        }
    }

    /// Returns the reasons why there is no connection, with one line for each endpoint without one.
    fn reasons(&self) -> Option<String> {
        let states = self.states.borrow();
        let reasons = states.iter().zip(&self.endpoints).filter_map(|(link, endpoint)| match link {
            Link::Down(why) => Some(format!("{endpoint}: {}", why.as_deref().unwrap_or(NO_ANSWER))),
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
        let connecting = connect_hedged(HEDGE_DELAY, || connect(&settings, &endpoint));
        match timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| Err(NO_ANSWER.to_owned())) {
            Ok(GreetedChannel { channel, mut reports }) => {
                pause = PAUSES.0;
                // Several requests may have reported the previous connection as broken. Ignore these reports.
                let _ = lost.notified().now_or_never();
                states.send_modify(|states| states[at] = Link::Up(channel, time::Instant::now()));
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
                states.send_modify(|states| {
                    if let Link::Down(reason) = &mut states[at] {
                        *reason = Some(why);
                    }
                });
                tokio::select! {
                    () = sleep(pause) => pause = PAUSES.1.min(pause * 8 / 5),
                    () = states.closed() => return,
                }
            }
        }
    }
}

/// A channel whose server has sent its greeting.
struct GreetedChannel {
    channel: Channel,
    /// Closes when the connection ends.
    reports: mpsc::Receiver<Result<(), String>>,
}

/// Opens a channel over one connection, and waits for the server's greeting.
async fn connect(settings: &ClientSettings, endpoint: &str) -> Result<GreetedChannel, String> {
    let authority = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    // The dialer decides where to connect. This URL only sets the authority of requests, which cannot be a path.
    let mut to = Endpoint::from_shared(format!("http://{authority}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://localhost"))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(4 * STREAM_WINDOW);
    if let Some(origin) = endpoint.starts_with("https://").then(|| endpoint.parse().ok()).flatten() {
        // Load balancers see this scheme. In the URL above, it would make tonic add TLS of its own.
        to = to.origin(origin);
    }
    if !settings.keepalive_time.is_zero() {
        let timeout = Some(settings.keepalive_timeout).filter(|timeout| !timeout.is_zero());
        to = to
            .http2_keep_alive_interval(settings.keepalive_time.max(KEEPALIVE_TIME_MIN))
            .keep_alive_timeout(timeout.unwrap_or(KEEPALIVE_TIMEOUT_IF_ZERO));
    }
    let (dial, endpoint) = (settings.dial.clone(), endpoint.to_owned());
    let (report, mut reports) = mpsc::channel(1);
    let mut report = Some(report);
    let connector = tower::service_fn(move |_: Uri| {
        // The channel must not reconnect by itself, because it would not wait for the server's greeting.
        let first = report.take().map(|report| (dial(endpoint.clone()), report));
        async move {
            let (opened, report) = first.ok_or(io::ErrorKind::NotConnected)?;
            opened.await.map(|connection| TokioIo::new(greeting::observe(connection, report)))
        }
    });
    let channel = to.connect_with_connector(connector).await.map_err(|error| innermost(&error))?;
    reports.recv().await.unwrap_or_else(|| Err(greeting::CLOSED.to_owned()))?;
    Ok(GreetedChannel { channel, reports })
}

fn innermost(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.downcast_ref().map_or_else(|| error.to_string(), go::reason)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::client::Login;

    /// Opens links to fake servers. `greets_after` gets the number of an attempt, and returns the time until its server
    /// answers; with `None`, the attempt fails. Also returns the count of attempts.
    fn links(endpoints: &[&str], greets_after: fn(usize) -> Option<Duration>) -> (Links, Arc<AtomicUsize>) {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&attempts);
        let dial: Dial = Arc::new(move |_| {
            let delay = greets_after(counted.fetch_add(1, Ordering::Relaxed));
            Box::pin(async move {
                let delay = delay.ok_or(io::ErrorKind::TimedOut)?;
                let (near, mut far) = tokio::io::duplex(1000);
                tokio::spawn(async move {
                    sleep(delay).await;
                    far.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await?;
                    tokio::io::copy(&mut far, &mut tokio::io::sink()).await
                });
                Ok(Box::new(near) as Box<dyn Connection>)
            })
        });
        let links = Links::open(&ClientSettings {
            endpoints: endpoints.iter().map(|endpoint| (*endpoint).to_owned()).collect(),
            dial,
            login: Login::Anonymous,
            dial_timeout: None,
            keepalive_time: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            send_max: 0,
            receive_max: 0,
            is_verbose: false,
        });
        (links, attempts)
    }

    /// Returns the whole seconds until one endpoint is connected, and the attempts made by a minute later.
    async fn seconds_and_attempts(greets_after: fn(usize) -> Option<Duration>) -> (u64, usize) {
        let began = time::Instant::now();
        let (links, attempts) = links(&["a:1"], greets_after);
        assert!(links.ready(None).await.is_ok());
        let took = began.elapsed();
        sleep(Duration::from_mins(1)).await;
        (took.as_secs(), attempts.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_member_behind_an_endpoint_delays_a_command_by_one_second() {
        const FROZEN: Duration = Duration::from_hours(1);
        assert_eq!(seconds_and_attempts(|_| Some(Duration::ZERO)).await, (0, 1));
        assert_eq!(seconds_and_attempts(|number| Some(if number < 1 { FROZEN } else { Duration::ZERO })).await, (1, 2));
        assert_eq!(seconds_and_attempts(|number| Some(if number < 4 { FROZEN } else { Duration::ZERO })).await, (4, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_is_waited_for_although_later_attempts_fail() {
        assert_eq!(seconds_and_attempts(|number| (number == 0).then_some(Duration::from_secs(10))).await, (10, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_loss_an_old_connection_is_replaced_but_used_until_then() {
        // Only the first connection to each endpoint succeeds.
        let (links, attempts) = links(&["a:1", "b:1"], |number| (number < 2).then_some(Duration::ZERO));
        sleep(2 * OLD_AFTER).await;
        links.lost(0);
        sleep(PAUSES.0 / 2).await;
        assert_eq!(attempts.load(Ordering::Relaxed), 4);
        let ready = timeout(OLD_AFTER, links.ready(None)).await.expect("a connection");
        assert_eq!(ready.ok().map(|(at, _)| at), Some(1));
        links.lost(1);
        assert_eq!(links.reasons().as_deref(), Some("a:1: timed out\nb:1: no answer"), "the new attempt is under way");
    }
}
