//! Makes the keepalive pings of many idle clients wake the process together.
//!
//! Waking an idle thread for one ping costs several times as much as replying to it. So time is divided into slots, and
//! `forecast` tells in which slot a client will ping next. During that slot, its socket is *muted*: the kernel does not
//! report input that is no longer than the ping. At the end of the slot, all its pings are read at once. Longer input,
//! such as a request, is always reported at once.
//!
//! The mechanism is the socket option `SO_RCVLOWAT`. It works below TLS, so pings are recognized by time and length.

mod forecast;

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    os::fd::AsRawFd as _,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
};

use nix::libc;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, sleep_until},
};

pub(super) use self::forecast::SLOT;
use self::forecast::{ExpectedPing, PingForecast, SILENCE_MIN, Slot, SlotClock};

/// Number of pings in a slot from which they are batched. Fewer cost less than a hundredth of a core.
const BATCH_MIN: usize = 5;

/// Mutes the sockets of a port while their pings are expected.
pub(super) struct PingBatcher {
    clock: SlotClock,
    batch_min: usize,
    /// The sockets whose pings are expected in each slot. Some of them have had other traffic since.
    batches: Mutex<BTreeMap<Slot, Vec<Weak<Mutex<SocketState>>>>>,
}

impl PingBatcher {
    pub(super) fn new() -> Arc<PingBatcher> {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let batch_min = if can_unmute(&release) { BATCH_MIN } else { usize::MAX };
        Arc::new(PingBatcher { clock: SlotClock::new(Instant::now()), batch_min, batches: Mutex::default() })
    }

    /// Wraps the socket of a client.
    pub(super) fn add(self: &Arc<Self>, stream: TcpStream) -> BatchedSocket {
        let state = SocketState { stream, forecast: PingForecast::new(self.clock, Instant::now()), is_muted: false };
        BatchedSocket { state: Arc::new(Mutex::new(state)), batcher: Arc::clone(self) }
    }

    /// Mutes and unmutes sockets. This never returns, and must run for as long as the sockets are used.
    pub(super) async fn run(self: Arc<Self>) {
        let mut muted = Vec::new();
        loop {
            let slot = self.clock.slot_at(Instant::now());
            let mut next = self.take_batch(slot);
            next.retain(|socket| socket.upgrade().is_some_and(|socket| socket.lock().mute(slot)));
            for socket in std::mem::replace(&mut muted, next).iter().filter_map(Weak::upgrade) {
                socket.lock().end_slot();
            }
            sleep_until(if muted.is_empty() { self.next_batch_time(slot) } else { self.clock.start_of(slot + 1) })
                .await;
        }
    }

    /// Returns the sockets to mute in this slot, and forgets the slots that have passed.
    fn take_batch(&self, slot: Slot) -> Vec<Weak<Mutex<SocketState>>> {
        let mut batches = self.batches.lock();
        while let Some(first) = batches.first_entry().filter(|first| *first.key() <= slot) {
            let (expected, batch) = first.remove_entry();
            if expected == slot && batch.len() >= self.batch_min {
                return batch;
            }
        }
        Vec::new()
    }

    /// Returns when to look for a batch again. A ping is announced almost `SILENCE_MIN` ahead, so earlier batches are
    /// complete.
    fn next_batch_time(&self, current: Slot) -> Instant {
        let latest = self.clock.slot_at(self.clock.start_of(current) + SILENCE_MIN) - 1;
        let batches = self.batches.lock();
        let first = batches.range(..latest).find(|(_, batch)| batch.len() >= self.batch_min);
        self.clock.start_of(first.map_or(latest, |(&slot, _)| slot))
    }
}

/// Returns true if this release of Linux reports the input that waits when a socket is unmuted. It does since 4.18.
fn can_unmute(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(4), Some(18))
}

struct SocketState {
    stream: TcpStream,
    forecast: PingForecast,
    is_muted: bool,
}

impl SocketState {
    /// Mutes the socket if a ping is still expected in this slot. Returns true if it did.
    fn mute(&mut self, slot: Slot) -> bool {
        let Some(ExpectedPing { len, .. }) = self.forecast.expected().filter(|ping| ping.slot == slot) else {
            return false;
        };
        self.is_muted = self.set_low_water_mark(len + 1);
        self.is_muted
    }

    fn end_slot(&mut self) {
        if self.is_muted && rustix::io::ioctl_fionread(&self.stream).is_ok_and(|waiting| waiting > 0) {
            self.forecast.arrived_as_expected();
        }
        self.unmute();
    }

    fn unmute(&mut self) {
        if std::mem::take(&mut self.is_muted) {
            self.set_low_water_mark(1);
        }
    }

    /// Sets the number of bytes from which the kernel reports input. Returns true on success.
    #[expect(unsafe_code, reason = "socket2, rustix and nix lack this option")]
    fn set_low_water_mark(&self, bytes: usize) -> bool {
        let (bytes, len) = (bytes as libc::c_int, size_of::<libc::c_int>() as libc::socklen_t);
        let (socket, value) = (self.stream.as_raw_fd(), (&raw const bytes).cast());
        // SAFETY: `value` points to `len` bytes, and the descriptor is open for as long as `self` lives.
        unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, value, len) == 0 }
    }
}

/// The socket of a client. Any traffic unmutes it.
pub(super) struct BatchedSocket {
    state: Arc<Mutex<SocketState>>,
    batcher: Arc<PingBatcher>,
}

impl BatchedSocket {
    fn write_with(
        &self,
        write: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state.lock();
        let len = ready!(write(Pin::new(&mut state.stream)))?;
        state.unmute();
        if let Some(ExpectedPing { slot, .. }) = state.forecast.wrote(len, Instant::now()) {
            self.batcher.batches.lock().entry(slot).or_default().push(Arc::downgrade(&self.state));
        }
        Poll::Ready(Ok(len))
    }
}

impl AsyncRead for BatchedSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (mut state, before) = (self.state.lock(), buffer.filled().len());
        ready!(Pin::new(&mut state.stream).poll_read(cx, buffer))?;
        state.unmute();
        state.forecast.read(buffer.filled().len() - before, Instant::now());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BatchedSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.write_with(|stream| stream.poll_write(cx, data))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_with(|stream| stream.poll_write_vectored(cx, data))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A TCP stream has no buffer of its own.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.state.lock().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
