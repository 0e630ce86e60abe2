//! Fuzzes the frames of an HTTP/2 client.

use std::time::Duration;

use bytes::Bytes;
use forebay_http2::{
    IncomingBody,
    server::{Connection, ServerSettings},
};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;

use crate::input::Input;

/// The keepalive interval and timeout. No input runs this long, so keepalive never affects a result.
const LONG: Duration = Duration::from_secs(1000);

/// A connection has the same requests however it is split into pieces.
///
/// Input: a chunk with the sizes of the pieces, then the bytes after the client's preface.
pub fn http2_frames(data: &[u8]) {
    let mut input = Input::new(data);
    let sizes = input.chunk();
    let bytes = Bytes::copy_from_slice(input.rest());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime without I/O");
    let whole = runtime.block_on(requests(vec![bytes.clone()]));
    let pieces = runtime.block_on(requests(crate::grpc::pieces(&bytes, sizes)));
    assert_eq!(whole, pieces);
}

/// Returns all complete requests with their bodies.
async fn requests(pieces: Vec<Bytes>) -> Vec<String> {
    let settings = ServerSettings {
        max_concurrent_streams: 3,
        max_header_bytes: 1 << 10,
        stream_window: 1 << 16,
        connection_window: 1 << 17,
        keepalive_interval: LONG,
        keepalive_timeout: LONG,
        ping_interval_min: Duration::ZERO,
        may_be_irregular: |_| false,
    };
    let seen = Mutex::new(Vec::new());
    let (mut client, stream) = tokio::io::duplex(1 << 20);
    let answer = |request: Request<IncomingBody>| {
        let seen = &seen;
        async move {
            let (head, body) = request.into_parts();
            if let Ok(body) = body.collect().await {
                let (trailers, data) = (body.trailers().cloned(), body.to_bytes());
                seen.lock().push(format!("{} {} {:?} {data:?} {trailers:?}", head.method, head.uri, head.headers));
            }
            Response::new(Full::new(Bytes::from_static(b"heard")))
        }
    };
    let serving = Connection::new(stream, &[], &settings, answer);
    let saying = async {
        for piece in pieces {
            if client.write_all(&piece).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
        client.shutdown().await.expect("a pipe closes");
        // The server's output is not read. The buffer is large enough for all of it.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        _ = serving => {}
        () = saying => {}
    }
    seen.into_inner()
}
