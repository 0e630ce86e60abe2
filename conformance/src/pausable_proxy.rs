//! A TCP proxy that simulates a cut network, without closing connections.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::watch,
    task::JoinSet,
};

/// A proxy to another address. It ends when the value is dropped.
pub struct PausableProxy {
    /// The URL where the proxy listens.
    pub url: String,
    held: watch::Sender<bool>,
    _task: JoinSet<()>,
}

impl PausableProxy {
    /// Starts a proxy to an address.
    pub async fn to(upstream: std::net::SocketAddr) -> anyhow::Result<PausableProxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let held = watch::Sender::new(false);
        let holds = held.subscribe();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let holds = holds.clone();
                open.spawn(async move {
                    let Ok(server) = TcpStream::connect(upstream).await else { return };
                    let ((from_client, to_client), (from_server, to_server)) =
                        (client.into_split(), server.into_split());
                    let (up, down) = (pump(from_client, to_server, holds.clone()), pump(from_server, to_client, holds));
                    // If one direction ends, close the other too.
                    tokio::select! { () = up => {} () = down => {} }
                });
            }
        });
        Ok(PausableProxy { url, held, _task: task })
    }

    /// Stops or continues forwarding. Data that arrives during a pause is forwarded afterwards.
    pub fn set_paused(&self, is_paused: bool) {
        self.held.send_replace(is_paused);
    }
}

async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut holds: watch::Receiver<bool>) {
    let mut bytes = vec![0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        if holds.wait_for(|held| !held).await.is_err() || to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}
