//! A proxy in front of a member. It fails in the way that a test chooses, and works again when the test says so.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use forebay_edge::tls::Acceptor;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
};

/// The fault of the endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Accepts connections and closes them.
    Closes,
    /// Accepts connections and sends nothing.
    Silent,
    /// Resets each connection after the client's preface.
    Resets,
    SpeaksTls,
    SpeaksHttp1,
    /// Sends GOAWAY after this many calls.
    GoesAwayAfter(u32),
    /// Allows this many streams on a connection.
    Streams(u32),
    /// Ends each connection in the middle of the first response.
    HalfAnswers,
    /// Responds to this many calls on a connection, then to none.
    StallsAfter(u32),
}

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;

/// The endpoint. It ends on drop.
pub struct FaultyProxy {
    pub port: u16,
    fault: watch::Sender<Option<Fault>>,
    /// Set if the gateway opened more streams than allowed.
    pub has_exceeded: Arc<AtomicBool>,
    _serving: JoinSet<()>,
}

impl FaultyProxy {
    /// Starts an endpoint with a fault, in front of the member on this port.
    pub async fn start(fault: Fault, member: u16, tls: Acceptor) -> FaultyProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (fault, mut faults) = watch::channel(Some(fault));
        let has_exceeded = Arc::new(AtomicBool::new(false));
        let exceeded = Arc::clone(&has_exceeded);
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            loop {
                // A change of the fault ends all connections, as a restart does.
                let present = *faults.borrow_and_update();
                let mut connections = JoinSet::new();
                while faults.has_changed().is_ok_and(|has| !has) {
                    let accepted = tokio::select! {
                        accepted = listener.accept() => accepted,
                        Some(_) = connections.join_next() => continue,
                        _ = faults.changed() => break,
                    };
                    let (stream, from) = accepted.unwrap();
                    let (tls, exceeded) = (tls.clone(), Arc::clone(&exceeded));
                    connections.spawn(async move {
                        let _ = match present {
                            Some(Fault::SpeaksTls) => tls.accept(stream, from).await.map(drop),
                            fault => connection(stream, fault, member, &exceeded).await,
                        };
                    });
                }
                if faults.has_changed().is_err() {
                    return;
                }
            }
        });
        FaultyProxy { port, fault, has_exceeded, _serving: serving }
    }

    /// Changes the fault; `None` removes it.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.fault.send_replace(fault);
    }
}

async fn connection(mut stream: TcpStream, fault: Option<Fault>, member: u16, exceeded: &AtomicBool) -> io::Result<()> {
    match fault {
        Some(Fault::Closes) => return Ok(()),
        Some(Fault::Silent) => return std::future::pending().await,
        Some(Fault::Resets) => {
            stream.read_exact(&mut [0; 24]).await?;
            return stream.set_zero_linger();
        }
        Some(Fault::GoesAwayAfter(0)) => {
            stream.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await?;
            stream.write_all(&[&[0, 0, 8, GOAWAY][..], &[0; 13]].concat()).await?;
            return tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop);
        }
        Some(Fault::SpeaksHttp1) => {
            let _ = stream.read(&mut [0; 1024]).await?;
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await;
        }
        _ => {}
    }
    let mut upstream = TcpStream::connect(("127.0.0.1", member)).await?;
    let Some(fault) = fault else {
        tokio::io::copy_bidirectional(&mut stream, &mut upstream).await?;
        return Ok(());
    };
    let mut preface = [0; 24];
    stream.read_exact(&mut preface).await?;
    let (mut from_client, to_client) = stream.into_split();
    let (mut from_member, to_member) = upstream.into_split();
    let (asked, asks) = mpsc::unbounded_channel();
    let (answered, answers) = mpsc::unbounded_channel();
    let calls = Calls { fault, to_client, to_member, begun: 0, open: Vec::new() };
    tokio::select! {
        ended = calls.pass(&preface, asks, answers, exceeded) => ended,
        ended = read(&mut from_client, &asked) => ended,
        ended = read(&mut from_member, &answered) => ended,
    }
}

/// Reads whole frames, including their headers, until the connection ends.
async fn read(from: &mut OwnedReadHalf, frames: &mpsc::UnboundedSender<Vec<u8>>) -> io::Result<()> {
    loop {
        let mut frame = vec![0; 9];
        from.read_exact(&mut frame).await?;
        let len = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
        frame.resize(9 + len, 0);
        from.read_exact(&mut frame[9..]).await?;
        let _ = frames.send(frame);
    }
}

/// Forwards the calls on one connection as far as the fault allows.
struct Calls {
    fault: Fault,
    to_client: OwnedWriteHalf,
    to_member: OwnedWriteHalf,
    begun: u32,
    open: Vec<u32>,
}

impl Calls {
    async fn pass(
        mut self,
        preface: &[u8],
        mut asks: mpsc::UnboundedReceiver<Vec<u8>>,
        mut answers: mpsc::UnboundedReceiver<Vec<u8>>,
        exceeded: &AtomicBool,
    ) -> io::Result<()> {
        self.to_member.write_all(preface).await?;
        loop {
            tokio::select! {
                biased;
                Some(frame) = asks.recv() => self.ask(&frame, exceeded).await?,
                Some(frame) = answers.recv() => {
                    if frame[3] == HEADERS && self.fault == Fault::HalfAnswers {
                        return self.to_client.write_all(&frame[..frame.len() / 2]).await;
                    }
                    self.answer(&frame).await?;
                }
            }
        }
    }

    async fn ask(&mut self, frame: &[u8], exceeded: &AtomicBool) -> io::Result<()> {
        let id = [frame[5], frame[6], frame[7], frame[8]];
        let stream = u32::from_be_bytes(id);
        if matches!(frame[3], HEADERS | RST_STREAM) {
            self.open.retain(|open| *open != stream);
        }
        if frame[3] == HEADERS {
            self.begun += 1;
            self.open.push(stream);
            if matches!(self.fault, Fault::Streams(max) if self.open.len() > max as usize) {
                exceeded.store(true, Ordering::Relaxed);
            }
            if matches!(self.fault, Fault::StallsAfter(calls) if self.begun > calls) {
                return std::future::pending().await;
            }
            if self.fault == Fault::GoesAwayAfter(self.begun) {
                let goaway = [&[0, 0, 8, GOAWAY, 0, 0, 0, 0, 0][..], &id, &[0; 4]].concat();
                self.to_client.write_all(&goaway).await?;
            }
        }
        self.to_member.write_all(frame).await
    }

    async fn answer(&mut self, frame: &[u8]) -> io::Result<()> {
        let stream = u32::from_be_bytes([frame[5], frame[6], frame[7], frame[8]]);
        if frame[3] == RST_STREAM || frame[3] <= HEADERS && frame[4] & END_STREAM != 0 {
            self.open.retain(|open| *open != stream);
        }
        let is_settings = frame[3] == SETTINGS && frame[4] & ACK == 0;
        match self.fault {
            Fault::Streams(max) if is_settings => {
                // Adds MAX_CONCURRENT_STREAMS to the member's settings.
                let mut frame = [frame, &[0, 3], &max.to_be_bytes()].concat();
                frame[2] += 6;
                self.to_client.write_all(&frame).await
            }
            _ => self.to_client.write_all(frame).await,
        }
    }
}
