//! Single frames, written by hand, at the server.

use std::assert_matches;

use super::*;

/// Sends the preface and `bytes` to a server. Returns everything that the server sends until it ends the connection.
async fn answer_to(bytes: &[u8]) -> Vec<u8> {
    let mut stream = serve(server_settings());
    let mut said = Vec::new();
    if stream.write_all(&[PREFACE, bytes].concat()).await.is_ok() {
        let _ = tokio::time::timeout(Duration::from_secs(50), stream.read_to_end(&mut said)).await;
    }
    said
}

/// Encodes a frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[a, b, c, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// Splits bytes into frames. Returns the type, flags, stream ID and payload of each.
fn frames(mut said: &[u8]) -> Vec<(u8, u8, u32, &[u8])> {
    let mut frames = Vec::new();
    while let [a, b, c, kind, flags, d, e, f, g, rest @ ..] = said {
        let (payload, rest) = rest.split_at(u32::from_be_bytes([0, *a, *b, *c]) as usize);
        frames.push((*kind, *flags, u32::from_be_bytes([*d, *e, *f, *g]), payload));
        said = rest;
    }
    frames
}

/// The header blocks of a `POST` to `/` and of a `POST` to `/later`.
const POST: &[u8] = b"\x83\x86\x84\x01\x01a";
const POST_LATER: &[u8] = b"\x83\x86\x04\x06/later\x01\x01a";

#[tokio::test(start_paused = true)]
async fn the_end_of_an_answer_needs_no_window() {
    // The stream window is exactly as large as the response body.
    let window = frame(4, 0, 0, b"\0\x04\0\0\0\x03");
    let said = answer_to(&[window, frame(1, 4, 1, POST), frame(0, 1, 1, b"abc")].concat()).await;
    let of_stream: Vec<_> = frames(&said).into_iter().filter(|(_, _, stream, _)| *stream == 1).collect();
    assert_matches!(of_stream[..], [(1, 4, ..), (0, 0, _, b"abc"), (1, 5, ..)], "{of_stream:?}");
}

#[tokio::test(start_paused = true)]
async fn a_client_may_send_requests_after_its_goaway() {
    let leaves = frame(7, 0, 0, &[0; 8]);
    let said = answer_to(&[SETTINGS, &leaves, &frame(1, 5, 1, POST), &leaves, &frame(1, 5, 3, POST)].concat()).await;
    let ended = |id: u32| frames(&said).iter().any(|(kind, flags, stream, _)| (*kind, *flags, *stream) == (1, 5, id));
    assert!(ended(1) && ended(3), "{:?}", frames(&said));
}

#[tokio::test(start_paused = true)]
async fn expect_100_continue_gets_an_interim_response() {
    let expecting = [POST_LATER, b"\x0f\x14\x0c100-continue"].concat();
    let mut stream = serve(server_settings());
    stream.write_all(&[PREFACE, SETTINGS, &frame(1, 4, 1, &expecting)].concat()).await.unwrap();
    let mut said = Vec::new();
    while !said.ends_with(b"100") {
        let read = tokio::time::timeout(Duration::from_secs(1), stream.read_buf(&mut said)).await;
        assert!(read.expect("it hears at once").unwrap() > 0);
    }
    // A client that has sent its whole body gets only the final response.
    let said = answer_to(&[SETTINGS, &frame(1, 4, 1, &expecting), &frame(0, 1, 1, b"abc")].concat()).await;
    assert!(!said.windows(3).any(|text| text == b"100"), "{:?}", frames(&said));
}

#[tokio::test(start_paused = true)]
async fn head_only_streams_have_their_own_limit() {
    const STREAMS: u32 = 20_000;
    let settings = server::ServerSettings { max_concurrent_streams: u32::MAX, ..server_settings() };
    // The bytes of the first stream, those of all others, and the streams that are refused.
    for (first, rest, refused) in [(&b""[..], &b""[..], 12_000), (b"abc", b"abc", 0), (&[0; 16_000], b"", 10_999)] {
        // Empty DATA frames do not count as data. Too many of them would be a flood.
        let data = |id, data: &[u8]| if data.is_empty() && id > 4000 { Vec::new() } else { frame(0, 0, id, data) };
        let call = |id| [frame(1, 4, id, POST), data(id, if id == 1 { first } else { rest })].concat();
        let said = exchange(settings.clone(), (0..STREAMS).flat_map(|number| call(2 * number + 1))).await;
        let resets = frames(&said).iter().filter(|(kind, _, _, reason)| (*kind, *reason) == (3, &[0, 0, 0, 7])).count();
        assert_eq!(resets, refused);
        assert!(frames(&said).iter().all(|(kind, ..)| *kind != 7), "no GOAWAY");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_without_data_is_answered_after_a_burst_of_heads() {
    const STREAMS: u32 = 2_000;
    let settings = server::ServerSettings { max_concurrent_streams: u32::MAX, ..server_settings() };
    let (ids, idle) = (|| (0..STREAMS).map(|number| 2 * number + 1), 2 * STREAMS + 1);
    let heads = ids().chain([idle]).flat_map(|id| frame(1, 4, id, POST));
    let said = exchange(settings, heads.chain(ids().flat_map(|id| frame(0, 1, id, b"abc")))).await;
    assert!(frames(&said).iter().any(|(kind, _, id, _)| (*kind, *id) == (1, idle)));
}

/// Sends frames on a new connection, and returns what the server says meanwhile and afterwards.
async fn exchange(settings: server::ServerSettings, frames: impl Iterator<Item = u8>) -> Vec<u8> {
    let sent: Vec<u8> = [PREFACE, SETTINGS].concat().into_iter().chain(frames).collect();
    let ((mut reader, mut writer), mut said) = (tokio::io::split(serve(settings)), Vec::new());
    let reading = tokio::time::timeout(Duration::from_secs(5), reader.read_to_end(&mut said));
    tokio::join!(writer.write_all(&sent), reading).0.unwrap();
    said
}

#[tokio::test(start_paused = true)]
async fn a_client_may_send_the_heads_of_thousands_of_calls_before_their_messages() {
    const STREAMS: u32 = 5_000;
    let settings = server::ServerSettings { max_concurrent_streams: u32::MAX, ..server_settings() };
    let ids = || (0..STREAMS).map(|number| 2 * number + 1);
    let (heads, messages) =
        (ids().flat_map(|id| frame(1, 4, id, POST)), ids().flat_map(|id| frame(0, u8::from(id % 4 == 1), id, b"abc")));
    let said = exchange(settings, heads.chain(messages)).await;
    let count = |wanted| frames(&said).iter().filter(|(kind, ..)| *kind == wanted).count();
    assert_eq!((count(3), count(7)), (0, 0), "no reset and no GOAWAY");
    assert!(count(1) >= STREAMS as usize);
}

#[tokio::test(start_paused = true)]
async fn unread_data_of_some_streams_does_not_keep_the_window_closed_for_others() {
    let mut stream = serve(server_settings());
    stream.write_all(&[PREFACE, SETTINGS].concat()).await.unwrap();
    // Of the connection's 200,000 bytes, 120,000 are not read. What is read is less than half of the window.
    for (id, head) in [(1, POST_LATER), (3, POST_LATER), (5, POST)] {
        let data = frame(0, 0, id, &[0; 15_000]).repeat(4);
        stream.write_all(&[frame(1, 4, id, head), data].concat()).await.unwrap();
    }
    let mut said = Vec::new();
    // No time passes, so the other two handlers do not begin to read.
    for _ in 0..100 {
        tokio::select! {
            read = stream.read_buf(&mut said) => assert!(read.unwrap() > 0),
            () = tokio::task::yield_now() => {}
        }
    }
    let updates = frames(&said).iter().filter(|(kind, _, id, _)| (*kind, *id) == (8, 0)).count();
    assert!(updates > 1, "the first one only sets the window");
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_header_block_times_out() {
    let mut stream = serve(server_settings());
    let begun = b"\0\0\x03\x01\0\0\0\0\x01\x83\x86\x84";
    stream.write_all(&[PREFACE, SETTINGS, begun].concat()).await.unwrap();
    let began = tokio::time::Instant::now();
    let _ = stream.read_to_end(&mut Vec::new()).await;
    assert_eq!(began.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn data_of_a_request_that_is_reset_before_its_handler_starts_reopens_the_window() {
    const STREAMS: u32 = 90;
    let mut bytes = SETTINGS.to_vec();
    for stream in (0..STREAMS).map(|number| (2 * number + 1).to_be_bytes()) {
        bytes.extend([b"\0\0\x06\x01\x04", &stream[..], b"\x83\x86\x84\x01\x01a"].concat());
        for _ in 0..2 {
            bytes.extend([b"\0\x03\xe8\0\0", &stream[..], &[7; 1000]].concat());
        }
        bytes.extend([b"\0\0\x04\x03\0", &stream[..], b"\0\0\0\x08"].concat());
    }
    let said = answer_to(&bytes).await;
    let (mut rest, mut opened) = (&said[..], 0);
    while let [_, high, low, kind, _, _, _, _, stream, payload @ ..] = rest {
        let (payload, next) = payload.split_at(usize::from(u16::from_be_bytes([*high, *low])));
        if let (8, 0) = (kind, stream) {
            opened += u32::from_be_bytes(payload.try_into().unwrap());
        }
        rest = next;
    }
    // The first update enlarges the initial window. Less than one step may remain unacknowledged.
    let first = server_settings().connection_window - 65_535;
    assert!(opened >= first + STREAMS * 2000 - server_settings().connection_window / 2, "{opened}");
}

#[tokio::test(start_paused = true)]
async fn random_bytes_never_make_a_server_panic_or_hang() {
    // The headers of a request, pieces of its body, and one frame each of six other types.
    let frames: [&[u8]; 9] = [
        b"\0\0\x06\x01\x04\0\0\0\x01\x83\x86\x84\x01\x01a",
        b"\0\0\x03\0\0\0\0\0\x01abc",
        b"\0\0\x03\0\x01\0\0\0\x01abc",
        b"\0\0\x05\x02\0\0\0\0\x01\0\0\0\0\x01",
        b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x08",
        b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\0",
        b"\0\0\x08\x06\0\0\0\0\0abcdefgh",
        b"\0\0\x04\x08\0\0\0\0\x01\0\0\0\x01",
        b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0",
    ];
    for _ in 0..3000 {
        let mut bytes = SETTINGS.to_vec();
        for _ in 0..rand::random_range(0..12) {
            let mut frame = frames[rand::random_range(0..frames.len())].to_vec();
            if rand::random_ratio(1, 3) {
                let slot = rand::random_range(0..frame.len());
                frame[slot] = rand::random();
            }
            bytes.extend(frame);
        }
        assert!(answer_to(&bytes).await.starts_with(b"\0\0\x12\x04"), "it says its settings first");
    }
    for (what, bytes) in [
        ("a frame that is too long", b"\0\x40\x01\x00\0\0\0\0\x01".as_slice()),
        ("no settings", b"\0\0\x08\x06\0\0\0\0\0abcdefgh"),
        ("fields that cannot be read", b"\0\0\0\x04\0\0\0\0\0\0\0\x01\x01\x05\0\0\0\x01\x80"),
    ] {
        let said = answer_to(bytes).await;
        assert!(said.windows(5).any(|head| head[0] == 7), "{what}: GOAWAY, not {}", said.escape_ascii());
    }
}
