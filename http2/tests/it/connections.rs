//! The end of connections, and the pings that keep them open.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_closing_connection_ends_after_its_last_response() {
    let (sender, connection) = client::connect(serve(server_settings()), &client_settings());
    let connection = tokio::spawn(connection);
    let (mut pieces, upload) = Upload::streaming();
    let answer = sender.send(request("/").body(upload).unwrap()).unwrap().await.unwrap();
    sender.close();
    let late = sender.send(request("/").body(Upload::whole(Bytes::new())).unwrap());
    assert!(matches!(late, Err(Error::Unsent)));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!connection.is_finished());
    assert!(poll_fn(|cx| pieces.poll_wanted(cx)).await);
    pieces.put("the last".into(), true);
    assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "the last");
    connection.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_is_asked_for_a_reply_only_once() {
    let (stream, mut server) = duplex(1 << 16);
    let (sender, connection) = client::connect(stream, &client_settings());
    tokio::spawn(connection);
    let mut received = vec![0; 1 << 10];
    assert!(server.read(&mut received).await.unwrap() > PREFACE.len());
    assert!(!sender.awaits_reply());
    for _ in 0..10 {
        sender.request_reply();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let length = server.read(&mut received).await.unwrap();
    assert_eq!((&received[..length], sender.awaits_reply()), (SETTINGS, true));
    server.write_all(SETTINGS).await.unwrap();
    sender.begun().await;
    assert!(!sender.awaits_reply());
}

#[tokio::test(start_paused = true)]
async fn a_panic_ends_only_its_own_stream() {
    let sender = connect(serve(server_settings()));
    let failed = sender.send(request("/panic").body(Upload::whole(Bytes::new())).unwrap()).unwrap().await;
    assert_eq!(failed.unwrap_err(), Error::Reset(Reason::INTERNAL_ERROR));
    is_echoed(sender).await;
}

#[tokio::test(start_paused = true)]
async fn graceful_shutdown_finishes_started_requests_and_refuses_others() {
    let (stream, mut served) = duplex(1 << 16);
    let (end, ends) = tokio::sync::oneshot::channel::<()>();
    let serving = tokio::spawn(async move {
        served.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let mut connection =
            server::Connection::new(served, &[], &server_settings(), |request: Request<IncomingBody>| async {
                tokio::time::sleep(Duration::from_secs(5)).await;
                echo(request).await
            });
        tokio::select! {
            _ = &mut connection => unreachable!("it was not asked to end"),
            _ = ends => connection.graceful_shutdown(),
        }
        connection.await
    });
    let sender = connect(stream);
    let send = || sender.send(request("/").body(Upload::whole(Bytes::from_static(b"here"))).unwrap());
    let open = send().unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    end.send(()).unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(send().err(), Some(Error::Unsent));
    assert_eq!(open.await.unwrap().into_body().collect().await.unwrap().to_bytes(), "here");
    serving.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_pinged_and_then_disconnected() {
    let (stream, mut silent) = duplex(1 << 16);
    let (sender, connection) = client::connect(stream, &client_settings());
    let ended = tokio::spawn(connection);
    let answer = sender.send(request("/").body(Upload::whole(Bytes::new())).unwrap()).unwrap();
    let error = answer.await.unwrap_err();
    assert_eq!(error, Error::Broken("the peer does not answer keepalive pings".into()));
    assert!(ended.await.unwrap().is_err());
    // The client has sent its settings, the request, and finally a ping.
    let mut said = Vec::new();
    silent.read_to_end(&mut said).await.unwrap();
    assert!(said.ends_with(b"\0\0\x08\x06\0\0\0\0\0forebay?"));
}

#[tokio::test(start_paused = true)]
async fn pings_that_are_answered_at_once_keep_a_connection_open() {
    // Both sides send pings. The clock is paused, so each reply arrives without delay.
    let (keepalive_interval, keepalive_timeout) = (Duration::from_secs(5), Duration::from_secs(3));
    let server = server::ServerSettings { keepalive_interval, keepalive_timeout, ..server_settings() };
    let client = client::ClientSettings { keepalive_interval, keepalive_timeout, ..client_settings() };
    let sender = connect_with(client, serve(server));
    let (mut pieces, upload) = Upload::streaming();
    let answer = sender.send(request("/").body(upload).unwrap()).unwrap().await.unwrap();
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(poll_fn(|cx| pieces.poll_wanted(cx)).await);
    pieces.put("still here".into(), true);
    assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "still here");
}

/// A stream that does not wake its reader when data arrives, as if this process had been stopped.
struct NonWakingStream(DuplexStream);

impl AsyncRead for NonWakingStream {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(&mut Context::from_waker(Waker::noop()), buf)
    }
}

impl AsyncWrite for NonWakingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[tokio::test(start_paused = true)]
async fn a_ping_reply_that_waits_in_the_socket_prevents_the_timeout() {
    let (mut near, far) = duplex(1 << 16);
    near.write_all(SETTINGS).await.unwrap();
    tokio::spawn(async move { server::Connection::new(NonWakingStream(far), &[], &server_settings(), echo).await });
    for _ in 0..3 {
        let mut said = Vec::new();
        while !said.ends_with(b"forebay?") {
            assert!(near.read_buf(&mut said).await.unwrap() > 0, "the connection has ended");
        }
        near.write_all(b"\0\0\x08\x06\x01\0\0\0\0forebay?").await.unwrap();
    }
}

/// A body that takes a millisecond for each poll, and ends after fifty. It yields or sends one byte each time.
struct Laborious {
    polls: usize,
    sends: bool,
}

impl Body for Laborious {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        std::thread::sleep(Duration::from_millis(1));
        self.polls += 1;
        if self.polls > 50 {
            return Poll::Ready(None);
        }
        if self.sends {
            return Poll::Ready(Some(Ok(Frame::data("x".into()))));
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[tokio::test]
async fn streams_that_work_without_moving_many_bytes_let_other_tasks_run() {
    for (stream_count, sends) in [(1, false), (1, true), (4, false)] {
        let (near, mut far) = duplex(1 << 16);
        let sender = connect(near);
        let call = async |_| {
            let response = sender.send(request("/").body(Upload::whole("x".into())).unwrap()).unwrap().await;
            response.unwrap().into_body().collect().await.unwrap();
        };
        let mut turns = 0;
        let serve = async {
            far.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
            let answer = |_| std::future::ready(Response::new(Laborious { polls: 0, sends }));
            let mut connection = server::Connection::new(far, &[], &server_settings(), answer);
            poll_fn(|cx| {
                turns += 1;
                connection.poll_unpin(cx)
            })
            .await
        };
        tokio::select! {
            _ = futures::future::join_all((0..stream_count).map(call)) => {}
            ended = serve => panic!("{ended:?}"),
        }
        assert!(turns >= stream_count * 50 / 3, "{stream_count} {sends}: {turns}");
    }
}
