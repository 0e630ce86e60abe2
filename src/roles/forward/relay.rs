//! Copies bytes between two connections.

use std::{io, pin::pin, time::Duration};

use futures::future::select;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split},
    sync::Notify,
    time::timeout,
};

/// How long a direction may be idle after the other one has ended. A frozen member never ends its own, so each client
/// that gave up on it would keep two file descriptors.
const HALF_CLOSED_IDLE_MAX: Duration = Duration::from_secs(5);
/// The size of each direction's buffer.
const BUFFER_BYTES: usize = 8 << 10;

/// Copies in both directions until both have ended, or one has ended and the other is idle.
pub(super) async fn relay<S: AsyncRead + AsyncWrite>(client: S, endpoint: S) -> io::Result<()> {
    let ((from_client, to_client), (from_endpoint, to_endpoint)) = (split(client), split(endpoint));
    let progress = Notify::new();
    let requests = pin!(copy(from_client, to_endpoint, &progress));
    let responses = pin!(copy(from_endpoint, to_client, &progress));
    let (ended, mut other) = select(requests, responses).await.factor_first();
    ended?;
    loop {
        tokio::select! {
            ended = &mut other => return ended,
            progressed = timeout(HALF_CLOSED_IDLE_MAX, progress.notified()) => progressed?,
        }
    }
}

/// Copies one direction, and passes its end on.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, progress: &Notify) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer).await? {
            0 => return to.shutdown().await,
            len => to.write_all(&buffer[..len]).await?,
        }
        progress.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::duplex, time::sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_half_closed_connection_lasts_only_while_data_flows() {
        let ((mut client, front), (back, mut member)) = (duplex(64), duplex(64));
        let relaying = tokio::spawn(relay(front, back));
        sleep(HALF_CLOSED_IDLE_MAX * 10).await;
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        let mut request = String::new();
        member.read_to_string(&mut request).await.unwrap();
        assert_eq!(request, "request");
        for byte in 0..10 {
            sleep(HALF_CLOSED_IDLE_MAX / 2).await;
            member.write_u8(byte).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), byte);
        }
        let ended = timeout(HALF_CLOSED_IDLE_MAX * 2, relaying).await.expect("it ends").unwrap();
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
