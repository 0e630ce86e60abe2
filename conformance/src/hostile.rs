//! Tries attacks of a hostile client on a target of any kind: to stall a member, to fill its memory, to end it, or to
//! read secrets.
//!
//! The rows are those of the table in `THREAT_MODEL.md`. As with the [advisories](crate::advisories), each attack is
//! also tried on etcd 3.4.23. If it works there, the attempt is correct. If it does not, the control is that a normal
//! client is served during the attack.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use forebay_loadtest::{
    abuse::{self, Flood, frames},
    client,
};
use forebay_proto::etcdserverpb::{
    self as pb, auth_client::AuthClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::{
    StreamExt as _,
    future::{BoxFuture, join_all},
};
use prost::Message as _;
use tokio::{io::AsyncWriteExt as _, time};
use tonic::{Request, Status, client::Grpc, transport::Channel};

use crate::{
    cases::requests::{Operation as _, always, get},
    grpc,
    http::{Call, Response},
    peers::Release,
    session,
    target::{ROOT_PASSWORD, Target, TargetKind},
};

/// Time limit for a request of an attack. It only detects a hang: etcd 3.4 needs three CPU seconds for some of them,
/// and may get a small share of a core.
const LIMIT: Duration = Duration::from_secs(60);
/// Time limit for a normal client's request. On an idle machine, a request takes a few milliseconds.
const LATENCY_MAX: Duration = Duration::from_secs(5);
const MIB: usize = 1 << 20;

/// One attack of a hostile client.
pub struct Attack {
    /// The row in the table.
    pub row: &'static str,
    /// A description of the attack.
    pub about: &'static str,
    /// True if the attack works on etcd 3.4.23.
    pub works_on_3_4: bool,
    /// Tries the attack. Returns true if it worked.
    pub run: for<'a> fn(&'a mut Fixture) -> BoxFuture<'a, anyhow::Result<bool>>,
}

/// All attacks, in the order in which they are tried. The last ones enable auth and leave it enabled. The very last one
/// ends a member of etcd 3.4.23.
pub const ATTEMPTS: &[Attack] = &[
    Attack {
        row: "H2",
        about: "a flood of SETTINGS frames",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.tolerates_flood(Flood::Settings)),
    },
    Attack {
        row: "H2",
        about: "a flood of WINDOW_UPDATE frames",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.tolerates_flood(Flood::WindowUpdates)),
    },
    Attack {
        row: "H2",
        about: "a flood of PRIORITY frames",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.tolerates_flood(Flood::Priorities)),
    },
    Attack {
        row: "H2",
        about: "a flood of empty DATA frames",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.tolerates_flood(Flood::EmptyData)),
    },
    Attack {
        row: "H2",
        about: "a flood of CONTINUATION frames",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.tolerates_flood(Flood::Continuations)),
    },
    Attack {
        row: "H2",
        about: "a flood of PING frames",
        works_on_3_4: false,
        run: |fixture| Box::pin(fixture.tolerates_flood(Flood::Pings)),
    },
    Attack {
        row: "H3",
        about: "a path without a leading slash reaches the method",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.answers_raw_range("etcdserverpb.KV/Range", 0)),
    },
    Attack {
        row: "H3",
        about: "a path with two leading slashes reaches the method",
        works_on_3_4: false,
        run: |fixture| Box::pin(fixture.answers_raw_range("//etcdserverpb.KV/Range", 0)),
    },
    Attack {
        row: "H3",
        about: "1 MiB of headers is accepted",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.answers_raw_range("/etcdserverpb.KV/Range", MIB)),
    },
    Attack {
        row: "H5",
        about: "an oversized JSON request is fully buffered before it is refused",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.buffers_oversized_json()),
    },
    Attack {
        row: "H6",
        about: "nested txns exceed the limit of operations",
        works_on_3_4: false,
        run: |fixture| Box::pin(fixture.accepts_oversized_nested_txn()),
    },
    Attack {
        row: "H7",
        about: "deeply nested JSON takes 250 ms of CPU time",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.is_slow_on_nested_json()),
    },
    Attack {
        row: "H9",
        about: "thousands of watches make a put wait",
        works_on_3_4: false,
        run: |fixture| Box::pin(fixture.is_slow_with_many_watches()),
    },
    Attack {
        row: "H8",
        about: "unread range responses take 256 MiB",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.buffers_unread_ranges()),
    },
    Attack {
        row: "H11",
        about: "a cross-origin form writes a key",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.accepts_cross_origin_form()),
    },
    Attack {
        row: "H12",
        about: "a user name forges a log line",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.logs_forged_line()),
    },
    Attack {
        row: "H13",
        about: "each client version adds a metric series",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.has_unbounded_metric_labels()),
    },
    Attack {
        row: "H14",
        about: "a token or a password in the log",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.logs_secrets()),
    },
    Attack {
        row: "H10",
        about: "a hundred concurrent password guesses are all checked",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.checks_all_password_guesses()),
    },
    Attack {
        row: "H6",
        about: "an alarm of an unknown action ends the member",
        works_on_3_4: true,
        run: |fixture| Box::pin(fixture.crashes_on_unknown_alarm_action()),
    },
];

/// The target of the attacks, and a normal client's connection to it.
pub struct Fixture {
    target: Target,
    channel: Channel,
    /// The token of root, after auth was enabled.
    root: Option<String>,
}

/// The only allowed origin.
const ORIGIN: &str = "https://console.example:443";

impl Fixture {
    /// Starts a target with all protections against web pages, and with debug logs.
    async fn start(kind: TargetKind) -> anyhow::Result<Fixture> {
        let mut args = vec!["--cors", ORIGIN, "--host-whitelist", "127.0.0.1"];
        match kind.release() {
            // etcd 3.4 uses this logger by default.
            Some(Release::V3_4) => args.extend(["--logger", "capnslog", "--debug"]),
            _ => args.extend(["--log-level", "debug"]),
        }
        let target = Target::start(kind, &args).await?;
        let channel = session::connect(&target).await?;
        Ok(Fixture { target, channel, root: None })
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    /// Makes a request with root's token.
    fn request<M>(&self, message: M) -> Request<M> {
        grpc::request(message, self.root.as_deref(), LIMIT)
    }

    /// Sends an HTTP request of an attack.
    async fn send(&self, call: Call) -> anyhow::Result<Response> {
        Call { limit: LIMIT, ..call }.send(self.target.client).await
    }

    /// Sends a request as a normal client. Returns how long it took.
    async fn time_normal_put(&self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        self.kv().put(self.request(put("normal", 10))).await.context("a normal client's put")?;
        Ok(start.elapsed())
    }

    /// Returns true if the server still responds on a connection that was flooded.
    async fn tolerates_flood(&self, flood: Flood) -> anyhow::Result<bool> {
        let target = client::Target::at(self.target.client);
        time::timeout(LIMIT, abuse::is_tolerated(&target, flood, 200_000))
            .await
            .context("the connection neither ends nor goes on")?
    }

    /// Sends a Range in raw HTTP/2 frames, with `header_bytes` of additional headers. Returns true if it is answered.
    async fn answers_raw_range(&self, path: &str, header_bytes: usize) -> anyhow::Result<bool> {
        let stream = client::Target::at(self.target.client).dial_ready().await?;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut block = frames::call(path);
        for n in 0..header_bytes / 100 {
            // A header name of six letters and a value of a hundred, which HPACK does not index.
            block.extend(format!("\0\x06x{n:05}\x64{:100}", "").into_bytes());
        }
        let mut pieces = block.chunks(16_000).peekable();
        let first = pieces.next().context("a head is not empty")?;
        let end = |is_last: bool| if is_last { frames::END_HEADERS } else { 0 };
        let mut call = frames::preface();
        call.extend(frames::frame(frames::HEADERS, end(pieces.peek().is_none()), 1, first));
        while let Some(piece) = pieces.next() {
            call.extend(frames::frame(frames::CONTINUATION, end(pieces.peek().is_none()), 1, piece));
        }
        let range = get("normal").encode_to_vec();
        let len = u32::try_from(range.len())?.to_be_bytes();
        call.extend(frames::frame(frames::DATA, frames::END_STREAM, 1, &[&[0], &len[..], &range].concat()));
        // The server may close the connection before it has read everything.
        let sent = async { writer.write_all(&call).await.is_ok() };
        let answered = async {
            while let Some(frame) = frames::read(&mut reader).await {
                let ends = frame.kind == frames::RST_STREAM || frame.flags & frames::END_STREAM != 0;
                if frame.stream == 1 && (frame.kind == frames::DATA || ends) {
                    return frame.kind == frames::DATA;
                }
            }
            false
        };
        let both = futures::future::join(sent, answered);
        Ok(time::timeout(LIMIT, both).await.context("neither an answer nor an end")?.1)
    }

    /// Returns the highest growth of the process's memory while `meanwhile` runs.
    async fn memory_growth<T>(&self, meanwhile: impl Future<Output = T>) -> anyhow::Result<(u64, T)> {
        let before = self.target.rss()?;
        let mut peak = before;
        let sample = async {
            loop {
                peak = peak.max(self.target.rss().unwrap_or_default());
                time::sleep(Duration::from_millis(5)).await;
            }
        };
        let done = tokio::select! {
            never = sample => never,
            done = meanwhile => done,
        };
        Ok((peak - before, done))
    }

    async fn buffers_oversized_json(&self) -> anyhow::Result<bool> {
        const LEN: usize = 64 * MIB;
        let body = [br#"{"key":"YQ==","value":""#.as_slice(), &vec![b'Q'; LEN], br#""}"#].concat();
        let post = Call::post("/v3/kv/put", body);
        let (growth, _refused) = self.memory_growth(self.send(post)).await?;
        Ok(growth > LEN as u64)
    }

    async fn accepts_oversized_nested_txn(&self) -> anyhow::Result<bool> {
        let inner = always(vec![get("a").op(); 128]);
        let outer = always(vec![inner.op(); 128]);
        is_accepted(self.kv().txn(self.request(outer)).await, "etcdserver: too many operations in txn request")
    }

    async fn is_slow_on_nested_json(&self) -> anyhow::Result<bool> {
        const DEPTH: usize = 2_000;
        let body = [r#"{"success":[{"requestTxn":"#.repeat(DEPTH), "{}".to_owned(), "}]}".repeat(DEPTH)].concat();
        let before = self.target.cpu()?;
        self.send(Call::post("/v3/kv/txn", body)).await?;
        Ok(self.target.cpu()? - before > Duration::from_millis(250))
    }

    async fn buffers_unread_ranges(&self) -> anyhow::Result<bool> {
        for n in 0..32 {
            self.kv().put(self.request(put(&format!("big/{n}"), MIB))).await?;
        }
        let path = tonic::codegen::http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Range");
        let all = pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() };
        let channel = session::connect(&self.target).await?;
        let lists = (0..64).map(|_| async {
            let mut grpc = Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
            grpc.ready().await.ok()?;
            let codec = tonic_prost::ProstCodec::<pb::RangeRequest, pb::RangeResponse>::default();
            grpc.server_streaming(self.request(all.clone()), path.clone(), codec).await.ok()
        });
        let held = async {
            let held = time::timeout(Duration::from_secs(2), join_all(lists)).await;
            time::sleep(Duration::from_millis(500)).await;
            drop(held);
        };
        let (growth, ()) = self.memory_growth(held).await?;
        Ok(growth > 256 << 20)
    }

    async fn is_slow_with_many_watches(&self) -> anyhow::Result<bool> {
        const WATCHES: usize = 2_000;
        let create = pb::WatchCreateRequest { key: "normal".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let creates = futures::stream::repeat(create).take(WATCHES).chain(futures::stream::pending());
        let channel = session::connect(&self.target).await?;
        let mut watching = WatchClient::new(channel).watch(creates).await?.into_inner();
        for _ in 0..WATCHES {
            time::timeout(LIMIT, watching.message()).await.context("a watch is not created")??;
        }
        let mut longest = Duration::ZERO;
        for _ in 0..20 {
            longest = longest.max(self.time_normal_put().await?);
        }
        Ok(longest > LATENCY_MAX)
    }

    async fn accepts_cross_origin_form(&self) -> anyhow::Result<bool> {
        let form = Call::post("/v3/kv/put", r#"{"key":"YQ==","value":"YQ=="}"#);
        // A web page can send this request without a CORS preflight request.
        let form = form.header("Content-Type", "text/plain").header("Origin", "https://page.example");
        match self.send(form).await?.status {
            200 => Ok(true),
            403 => Ok(false),
            status => anyhow::bail!("a form is answered with {status}"),
        }
    }

    async fn logs_forged_line(&self) -> anyhow::Result<bool> {
        const LINE: &str = "2026-01-01 00:00:00.000000 I | auth: forged";
        let name = format!("mallory\n{LINE}");
        let add = pb::AuthUserAddRequest { name, password: "x".to_owned(), ..Default::default() };
        AuthClient::new(self.channel.clone()).user_add(self.request(add)).await?;
        Ok(self.target.logs().lines().any(|line| line.starts_with(LINE)))
    }

    async fn has_unbounded_metric_labels(&self) -> anyhow::Result<bool> {
        const VERSIONS: usize = 300;
        let lines = async || {
            let page = self.send(Call::get("/metrics")).await?;
            anyhow::Ok(page.body.iter().filter(|byte| **byte == b'\n').count())
        };
        self.time_normal_put().await?;
        let before = lines().await?;
        for n in 0..VERSIONS {
            let mut request = self.request(get(format!("said/{n}")));
            request.metadata_mut().insert("client-api-version", format!("3.9.{n}").parse()?);
            self.kv().range(request).await?;
        }
        Ok(lines().await? > before + VERSIONS / 2)
    }

    /// Returns true if the logs contain a token or password after a login. Leaves auth enabled.
    async fn logs_secrets(&mut self) -> anyhow::Result<bool> {
        let mut auth = AuthClient::new(self.channel.clone());
        let (root, password) = ("root".to_owned(), ROOT_PASSWORD.to_owned());
        let add = pb::AuthUserAddRequest { name: root.clone(), password: password.clone(), ..Default::default() };
        auth.user_add(add).await?;
        auth.role_add(pb::AuthRoleAddRequest { name: root.clone() }).await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root.clone(), role: root.clone() }).await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await?;
        let token = auth.authenticate(pb::AuthenticateRequest { name: root, password }).await?.into_inner().token;
        self.root = Some(token.clone());
        self.time_normal_put().await?;
        let logs = self.target.logs();
        Ok([token.as_str(), ROOT_PASSWORD].iter().any(|secret| logs.contains(secret)))
    }

    async fn checks_all_password_guesses(&self) -> anyhow::Result<bool> {
        let guesses = (0..100).map(|n| {
            let guess = pb::AuthenticateRequest { name: "root".to_owned(), password: format!("guess {n}") };
            let mut auth = AuthClient::new(self.channel.clone());
            async move { auth.authenticate(guess).await }
        });
        let mut tried = 0;
        for answer in join_all(guesses).await {
            match answer {
                Err(status) if status.message().contains("authentication failed") => tried += 1,
                Err(status) if status.message().contains("too many") => {}
                other => anyhow::bail!("a guess is answered with {other:?}"),
            }
        }
        ensure!(tried > 0, "no guess was tried");
        Ok(tried == 100)
    }

    async fn crashes_on_unknown_alarm_action(&self) -> anyhow::Result<bool> {
        let alarm = pb::AlarmRequest { action: 9, member_id: 0, alarm: pb::AlarmType::Nospace as i32 };
        let answer = MaintenanceClient::new(self.channel.clone()).alarm(self.request(alarm)).await;
        ensure!(answer.is_err(), "an alarm of no action is answered");
        // Ask the member directly, because a gateway in front of it may still respond.
        let mut direct = Call::get("/health").send(self.target.member).await;
        for _ in 0..10 {
            time::sleep(Duration::from_millis(20)).await;
            direct = Call::get("/health").send(self.target.member).await;
        }
        Ok(direct.is_err())
    }
}

fn put(key: &str, len: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: Bytes::from(vec![b'v'; len]), ..Default::default() }
}

/// Returns true if the call succeeded, and false if it failed with this error text. Any other failure is an error.
fn is_accepted<A>(answer: Result<A, Status>, refusal: &str) -> anyhow::Result<bool> {
    match answer {
        Ok(_) => Ok(true),
        Err(status) if status.message() == refusal => Ok(false),
        Err(status) => Err(status.into()),
    }
}

/// Tries all attacks on a target, and checks after each that a normal client is served. Returns the descriptions of the
/// attacks that worked.
pub async fn successful_attacks(kind: TargetKind) -> anyhow::Result<Vec<String>> {
    let mut worked = Vec::new();
    let mut fixture = Fixture::start(kind).await?;
    for attack in ATTEMPTS {
        let Attack { row, about, .. } = attack;
        let has_worked = (attack.run)(&mut fixture).await.with_context(|| format!("{row} ({about}) on {kind}"))?;
        if has_worked {
            worked.push(format!("{row}: {about}"));
            continue;
        }
        let waited = fixture.time_normal_put().await.with_context(|| format!("after {row} ({about}) on {kind}"))?;
        ensure!(waited < LATENCY_MAX, "after {row} ({about}) on {kind}, a put took {waited:?}");
    }
    Ok(worked)
}
