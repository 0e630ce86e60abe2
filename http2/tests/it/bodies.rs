//! Requests and responses: their bodies, windows and cancellation.

use std::assert_matches;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_round_trip_between_our_client_and_our_server() {
    let sender = connect(serve(server_settings()));
    // Until the server's settings arrive, the client does not know its limit, and further streams would be refused.
    is_echoed(sender.clone()).await;
    let mut calls = JoinSet::new();
    for _ in 0..2000 {
        calls.spawn(is_echoed(sender.clone()));
        if calls.len() > 300 {
            calls.join_next().await.unwrap().unwrap();
        }
    }
    calls.join_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_can_send_large_bodies_at_once() {
    // The data exceeds the buffers, so each side must keep reading while its writes are blocked.
    let (stream_window, connection_window) = (4 << 20, 64 << 20);
    let server = server::ServerSettings { stream_window, connection_window, ..server_settings() };
    let client = client::ClientSettings { stream_window, connection_window, ..client_settings() };
    let sender = connect_with(client, serve(server));
    let mut calls = JoinSet::new();
    for _ in 0..50 {
        let (sender, data) = (sender.clone(), Bytes::from(vec![7; 2 << 20]));
        calls.spawn(async move {
            let request = request("/").body(Upload::whole(data.clone())).unwrap();
            let body = sender.send(request).unwrap().await.unwrap().into_body();
            assert!(body.collect().await.unwrap().to_bytes() == data);
        });
    }
    tokio::time::timeout(Duration::from_secs(60), calls.join_all()).await.expect("nobody waits for the other");
}

#[tokio::test(start_paused = true)]
async fn a_long_response_does_not_starve_other_streams_of_the_connection_window() {
    let client = client::ClientSettings { stream_window: 1 << 20, connection_window: 70_000, ..client_settings() };
    let sender = connect_with(client, serve(server_settings()));
    let (mut pieces, upload) = Upload::streaming();
    let long = sender.send(request("/").body(upload).unwrap()).unwrap();
    tokio::spawn(async move {
        while poll_fn(|cx| pieces.poll_wanted(cx)).await {
            pieces.put(Bytes::from(vec![7; 60_000]), false);
        }
    });
    // The client keeps reading this endless response, so its stream always competes for the connection window.
    let reading = tokio::spawn(async move {
        let mut body = long.await.unwrap().into_body();
        while let Some(Ok(_)) = body.frame().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    for _ in 0..20 {
        tokio::time::timeout(Duration::from_secs(1), is_echoed(sender.clone())).await.expect("it has its turn");
    }
    assert!(!reading.is_finished());
}

/// A body that repeats the same data for ever.
struct EndlessBody(Bytes);

impl Body for EndlessBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        Poll::Ready(Some(Ok(Frame::data(self.0.clone()))))
    }
}

#[tokio::test]
async fn long_answers_share_a_connection_evenly() {
    const MIB: usize = 1 << 20;
    // No write blocks and no window is used up, so only scheduling decides each stream's share.
    let (near, mut far) = duplex(16 * MIB);
    tokio::spawn(async move {
        far.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let answer = async |_| Response::new(EndlessBody(vec![7; 100_000].into()));
        let _ = server::Connection::new(far, &[], &server_settings(), |request| Box::pin(answer(request))).await;
    });
    let settings = client::ClientSettings { stream_window: 1 << 30, connection_window: 1 << 30, ..client_settings() };
    let sender = connect_with(settings, near);
    let mut answers = Vec::new();
    for _ in 0..4 {
        let request = request("/").body(Upload::whole(Bytes::new())).unwrap();
        answers.push((sender.send(request).unwrap().await.unwrap().into_body(), 0));
    }
    // The first pass is not counted, because the stream that was opened first has a head start. In the second pass, all
    // streams must get the same share.
    for is_counted in [false, true] {
        answers.iter_mut().for_each(|(_, len)| *len = 0);
        while answers.iter().map(|(_, len)| *len).sum::<usize>() < 64 * MIB {
            for (body, len) in &mut answers {
                while let Some(Some(Ok(frame))) = body.frame().now_or_never() {
                    *len += frame.data_ref().map_or(0, Bytes::len);
                }
            }
            tokio::task::yield_now().await;
        }
        let lens = answers.iter().map(|(_, len)| *len);
        let (least, most) = (lens.clone().min().unwrap(), lens.max().unwrap());
        assert!(!is_counted || least > most / 2, "the one has {least} bytes and the other {most}");
    }
}

/// Frames that open a window of one MiB for each stream, and add one MiB to the connection's window.
const LARGE_WINDOWS: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\x10\0\0\0\0\x04\x08\0\0\0\0\0\0\x10\0\0";

/// A request without a body.
fn ask(stream: u8) -> Vec<u8> {
    [b"\0\0\x06\x01\x05\0\0\0", &[stream][..], b"\x83\x86\x84\x01\x01a"].concat()
}

#[tokio::test(start_paused = true)]
async fn a_started_handler_finishes_although_its_client_does_not_read() {
    let (mut near, mut far) = duplex(1 << 10);
    let (go, mut made) = (Arc::new(Notify::new()), Arc::new(()));
    let (goes, making) = (go.clone(), made.clone());
    tokio::spawn(async move {
        far.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let mut first = Some(making);
        let answer = |_: Request<IncomingBody>| {
            let (first, goes) = (first.take(), goes.clone());
            Box::pin(async move {
                if first.is_some() {
                    goes.notified().await;
                }
                Response::new(EndlessBody(vec![7; 10_000].into()))
            })
        };
        let _ = server::Connection::new(far, &[], &server_settings(), answer).await;
    });
    near.write_all(&[PREFACE, LARGE_WINDOWS, &ask(1), &ask(3)].concat()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(Arc::get_mut(&mut made).is_none());
    go.notify_one();
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(Arc::get_mut(&mut made).is_some(), "what it holds is held for as long as the client likes");
}

#[tokio::test(start_paused = true)]
async fn a_handler_runs_in_a_slot_whose_previous_stream_waited_for_output_space() {
    const ROOM: usize = 200_000;
    let (mut near, mut far) = duplex(ROOM);
    let (go, held) = (Arc::new(Notify::new()), Arc::new(Semaphore::new(2)));
    let (goes, holds) = (go.clone(), held.clone());
    tokio::spawn(async move {
        far.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let mut count = 0;
        let answer = |_: Request<IncomingBody>| {
            count += 1;
            let (is_held, goes, holds) = ([3, 4].contains(&count), goes.clone(), holds.clone());
            Box::pin(async move {
                if is_held {
                    let _held = holds.acquire().await;
                    goes.notified().await;
                }
                Response::new(EndlessBody(vec![7; 10_000].into()))
            })
        };
        let _ = server::Connection::new(far, &[], &server_settings(), answer).await;
    });
    let gives_up = |stream: u8| [b"\0\0\x04\x03\0\0\0\0", &[stream][..], b"\0\0\0\x08"].concat();
    near.write_all(&[PREFACE, LARGE_WINDOWS, &ask(1), &ask(3)].concat()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    near.write_all(&[gives_up(1), gives_up(3), ask(5), ask(7), ask(9)].concat()).await.unwrap();
    near.read_exact(&mut vec![0; ROOM]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    go.notify_waiters();
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(held.available_permits(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_head_request_gets_no_body() {
    let (stream, mut served) = duplex(1 << 16);
    tokio::spawn(async move {
        served.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let page = |_: Request<IncomingBody>| async { Response::new(http_body_util::Full::new(Bytes::from("a page"))) };
        let _ = server::Connection::new(served, &[], &server_settings(), page).await;
    });
    let request = Request::head("http://peer/").body(Upload::whole(Bytes::new())).unwrap();
    let response = connect(stream).send(request).unwrap().await.unwrap();
    assert_eq!(response.headers()["content-length"], "6");
    assert!(response.into_body().collect().await.unwrap().to_bytes().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_round_trip_between_another_client_and_our_server() {
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(50_000)
        .max_frame_size(40_000)
        .handshake::<_, Bytes>(serve(server_settings()))
        .await
        .unwrap();
    tokio::spawn(async move { connection.await.unwrap() });
    let mut calls = JoinSet::new();
    for _ in 0..1000 {
        let mut sender = sender.clone().ready().await.unwrap();
        calls.spawn(async move {
            let mut data = some_bytes();
            let expected = data.clone();
            let (response, mut upload) = sender.send_request(request("/later").body(()).unwrap(), false).unwrap();
            let sending = tokio::spawn(async move {
                while !data.is_empty() {
                    upload.reserve_capacity(data.len());
                    let room = poll_fn(|cx| upload.poll_capacity(cx)).await.unwrap().unwrap();
                    upload.send_data(data.split_to(room.min(data.len())), false).unwrap();
                }
                upload.send_data(Bytes::new(), true).unwrap();
            });
            let mut body = response.await.unwrap().into_body();
            let mut got = BytesMut::new();
            while let Some(piece) = body.data().await {
                let piece = piece.unwrap();
                got.extend_from_slice(&piece);
                body.flow_control().release_capacity(piece.len()).unwrap();
            }
            assert_eq!(body.trailers().await.unwrap().unwrap()["x-len"], expected.len().to_string());
            assert!(got == expected);
            sending.await.unwrap();
        });
        if calls.len() > 50 {
            calls.join_next().await.unwrap().unwrap();
        }
    }
    calls.join_all().await;
}

/// Starts an echo server that uses the h2 library. Returns the client's end of the connection.
fn serve_by_h2() -> DuplexStream {
    let (client, stream) = duplex(1 << 16);
    tokio::spawn(async move {
        let mut builder = h2::server::Builder::new();
        builder.initial_window_size(40_000).max_concurrent_streams(20).max_frame_size(30_000);
        let mut connection = builder.handshake::<_, Bytes>(stream).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            tokio::spawn(async move {
                let mut response = Response::new(());
                response.headers_mut().insert("x-echo", request.headers()["x-echo"].clone());
                let mut body = request.into_body();
                let mut answer = respond.send_response(response, false).unwrap();
                let mut len = 0;
                while let Some(piece) = body.data().await {
                    let mut piece = piece.unwrap();
                    len += piece.len();
                    body.flow_control().release_capacity(piece.len()).unwrap();
                    while !piece.is_empty() {
                        answer.reserve_capacity(piece.len());
                        let room = poll_fn(|cx| answer.poll_capacity(cx)).await.unwrap().unwrap();
                        answer.send_data(piece.split_to(room.min(piece.len())), false).unwrap();
                    }
                }
                answer
                    .send_trailers(HeaderMap::from_iter([("x-len".parse().unwrap(), HeaderValue::from(len))]))
                    .unwrap();
            });
        }
    });
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_round_trip_between_our_client_and_another_server() {
    let sender = connect(serve_by_h2());
    let mut calls = JoinSet::new();
    for _ in 0..1000 {
        calls.spawn(is_echoed(sender.clone()));
    }
    calls.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_leak_nothing_and_do_not_affect_others() {
    let settings = server::ServerSettings { max_concurrent_streams: 3, ..server_settings() };
    let sender = connect(serve(settings));
    for round in 0..500 {
        let (mut pieces, upload) = Upload::streaming();
        let answer = sender.send(request("/").body(upload).unwrap()).unwrap();
        if round % 3 > 0 {
            assert!(poll_fn(|cx| pieces.poll_wanted(cx)).await);
            pieces.put(Bytes::from(vec![7; 60_000]), false);
            let body = answer.await.unwrap().into_body();
            if round % 3 > 1 {
                drop(pieces);
                let error = body.collect().await.unwrap_err();
                assert_matches!(error, Error::Reset(Reason::CANCEL | Reason::INTERNAL_ERROR), "{error}");
            }
        }
    }
    is_echoed(sender).await;
}
