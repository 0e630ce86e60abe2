//! `make-mirror`: copies keys to another cluster, and then all later changes.

use std::{cell::Cell, rc::Rc, time::Duration};

use bytes::Bytes;
use forebay_proto::{
    Error as Known,
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest,
        WatchCreateRequest, WatchResponse, request_op::Request,
    },
    key_after,
    mvccpb::{Event, KeyValue, event::EventType},
    own_keys::is_own_key,
    prefix_end,
};
use tokio::sync::mpsc::{self, UnboundedReceiver};

use crate::{
    call::{Call, connect, login, without_timeout},
    client::{Client, Error, RetryPolicy, WatchEvents, WatchMessage, WithoutLeader, stubs},
    host::TlsFiles,
    outcome::{CommandResult, Failure},
    output_thread,
    screen::{self, Progress},
};

/// Number of keys that are read at once.
const PAGE: i64 = 1000;
/// Number of pages that may wait to be written, as in etcdctl.
const PAGES_AHEAD: usize = 1024;
/// Interval at which the number of copied keys is printed.
const REPORT: Duration = Duration::from_secs(30);
/// Pause before a call is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a refused call is repeated. A request that is too large for a member's memory is refused for ever.
const REFUSED_MAX: Duration = Duration::from_mins(10);

/// Repeats a call while it is refused with "too many requests", for [`REFUSED_MAX`] at most. Such a call has had no
/// effect, and a new copy would only get as far again.
async fn repeat_while_refused<A>(call: impl AsyncFn() -> Result<A, Error>, on_refusal: impl Fn()) -> Result<A, Error> {
    let began = tokio::time::Instant::now();
    loop {
        match call().await {
            Err(error) if error.is(Known::TooManyRequests) && began.elapsed() < REFUSED_MAX => on_refusal(),
            result => return result,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The source or the destination.
struct MirrorEnd {
    name: &'static str,
    client: Rc<Client>,
    /// The cluster ID of its responses; 0 before the first one.
    cluster_id: Cell<u64>,
    /// The highest revision of its responses.
    revision: Cell<i64>,
    /// True once the user was told that it refuses requests.
    has_refused: Cell<bool>,
}

impl MirrorEnd {
    fn new(name: &'static str, client: Rc<Client>) -> MirrorEnd {
        MirrorEnd { name, client, cluster_id: Cell::new(0), revision: Cell::new(0), has_refused: Cell::new(false) }
    }

    /// Calls [`repeat_while_refused`], and tells the user of the first refusal.
    async fn call_until_admitted<A>(&self, call: impl AsyncFn(&Client) -> Result<A, Error>) -> Result<A, Error> {
        let on_refusal = || {
            if !self.has_refused.replace(true) {
                screen::print_error(&format!("the {} limits requests, so the copy slows down", self.name));
            }
        };
        repeat_while_refused(async || call(&self.client).await, on_refusal).await
    }

    /// Fails if the header of a linearizable response shows that the cluster was replaced or restored. The copy would
    /// silently lack keys then.
    fn check(&self, header: Option<ResponseHeader>) -> Result<(), Error> {
        let Some(ResponseHeader { cluster_id, revision, .. }) = header.filter(|header| header.cluster_id != 0) else {
            return Ok(());
        };
        let (known_id, highest) = (self.cluster_id.replace(cluster_id), self.revision.replace(revision));
        let change = if known_id != 0 && known_id != cluster_id {
            format!("is now the cluster {cluster_id:x} instead of {known_id:x}")
        } else if revision < highest {
            format!("has gone back from revision {highest} to {revision}")
        } else {
            return Ok(());
        };
        Err(Error::Local(format!(
            "the {} {change}; save the writes that only one side has, before you copy again into an empty prefix",
            self.name
        )))
    }
}

/// A copy from one cluster to another.
struct Mirror {
    source: MirrorEnd,
    destination: MirrorEnd,
    prefix: Bytes,
    /// The prefix of the keys in the destination. It replaces `prefix`.
    new_prefix: Bytes,
    txn_ops_max: usize,
    /// The number of copied keys and changes.
    total: Cell<u64>,
}

pub async fn run(call: Rc<Call>) -> CommandResult {
    let given = &call.given;
    let [destination] = &given.texts()[..] else {
        return Err(Failure::arguments("make-mirror takes one destination argument"));
    };
    let has_no_prefix = given.is("no-dest-prefix");
    if has_no_prefix && !given.bytes("dest-prefix").is_empty() {
        let text = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
        return Err(Failure::arguments(text));
    }
    let [cert, key, cacert] = ["dest-cert", "dest-key", "dest-cacert"].map(|name| given.text(name));
    let files = TlsFiles { cert, key, cacert, discovery_domain: String::new(), is_insecure: false };
    let login = login(&given.text("dest-user"), &given.text("dest-password"), "", "Destination Password: ")?;
    let is_plain = given.is("dest-insecure-transport");
    let there = call.settings_with(vec![destination.clone()], &files, is_plain, login, "h2")?;
    let prefix = Bytes::copy_from_slice(given.bytes("prefix"));
    let new_prefix = match given.bytes("dest-prefix") {
        _ if has_no_prefix => Bytes::new(),
        [] => prefix.clone(),
        given => Bytes::copy_from_slice(given),
    };
    let mirror = Mirror {
        destination: MirrorEnd::new("destination", connect(there).await?),
        source: MirrorEnd::new("source", call.client().await?),
        prefix,
        new_prefix,
        txn_ops_max: usize::try_from(given.uint("max-txn-ops")).ok().filter(|ops| *ops > 0).unwrap_or(usize::MAX),
        total: Cell::new(0),
    };
    output_thread::start()?;
    let copying = async {
        let (revision, changes) = match given.int("rev") {
            revision if revision > 1 => (revision, mirror.watch(revision)),
            _ => without_timeout(mirror.copy()).await?,
        };
        Ok::<(), Failure>(mirror.follow(revision, changes).await?)
    };
    tokio::select! {
        done = copying => done,
        done = mirror.report() => done,
    }
}

impl Mirror {
    /// Prints the number of copied keys at each interval.
    async fn report(&self) -> CommandResult {
        loop {
            tokio::time::sleep(REPORT).await;
            let total = self.total.get().to_string();
            output_thread::run(move || screen::print_report(&total)).await?;
        }
    }

    fn copied(&self, progress: &mut Progress) {
        self.total.set(self.total.get() + 1);
        progress.step(|| format!("{} keys copied", self.total.get()));
    }

    /// Returns the name of a key in the destination, or `None` if the key is not copied.
    fn renamed(&self, key: &Bytes) -> Option<Bytes> {
        let renamed: Bytes = match key.strip_prefix(&self.prefix[..]) {
            Some(rest) => [&self.new_prefix[..], rest].concat().into(),
            None => key.clone(),
        };
        // Forebay's own keys describe one cluster. Stored quotas would apply to the copy itself.
        (!is_own_key(&renamed) || self.new_prefix.starts_with(b"forebay/")).then_some(renamed)
    }

    /// Returns the first key and the end of the copied range.
    fn range(&self) -> (Bytes, Bytes) {
        let key = if self.prefix.is_empty() { Bytes::from_static(b"\0") } else { self.prefix.clone() };
        (key, prefix_end(&self.prefix))
    }

    /// Copies all keys at one revision, and returns the next revision with the changes from there on.
    ///
    /// Writing takes much longer than reading. Pages and changes are read ahead, because the source may compact them.
    async fn copy(&self) -> Result<(i64, UnboundedReceiver<WatchMessage>), Error> {
        let (queue, mut pages) = mpsc::channel(PAGES_AHEAD);
        let writing = async {
            let mut progress = Progress::new();
            while let Some(page) = pages.recv().await {
                for KeyValue { key, value, .. } in page {
                    let Some(key) = self.renamed(&key) else { continue };
                    let put = PutRequest { key, value, ..PutRequest::default() };
                    let send = async |channel, ask| stubs::kv(channel).put(ask).await;
                    let call = async |client: &Client| client.call(RetryPolicy::Never, None, put.clone(), send).await;
                    let written = self.destination.call_until_admitted(call).await?;
                    self.destination.check(written.header)?;
                    self.copied(&mut progress);
                }
            }
            Ok(())
        };
        Ok(tokio::try_join!(self.read_pages(queue), writing)?.0)
    }

    /// Reads all keys at one revision, and then begins to watch after it.
    async fn read_pages(
        &self,
        queue: mpsc::Sender<Vec<KeyValue>>,
    ) -> Result<(i64, UnboundedReceiver<WatchMessage>), Error> {
        let (key, range_end) = self.range();
        let mut ask = RangeRequest { key, range_end, limit: PAGE, ..RangeRequest::default() };
        loop {
            let page = self.read(ask.clone()).await?;
            if ask.revision == 0 {
                ask.revision = page.header.map_or(0, |header| header.revision);
            }
            let next = page.kvs.last().filter(|_| page.more).map(|kv| key_after(&kv.key));
            queue.send(page.kvs).await.expect("invariant: the writer ends this future when it fails");
            match next {
                Some(next) => ask.key = next,
                None => return Ok((ask.revision + 1, self.watch(ask.revision + 1))),
            }
        }
    }

    async fn read(&self, ask: RangeRequest) -> Result<RangeResponse, Error> {
        let send = async |channel, ask| stubs::kv(channel).range(ask).await;
        let call = async |client: &Client| client.call(RetryPolicy::Safe, None, ask.clone(), send).await;
        let response = self.source.call_until_admitted(call).await?;
        self.source.check(response.header).map(|()| response)
    }

    /// Checks a message of the watch. If a new stream begins at a lower revision, its member may only lag, so a
    /// linearizable read decides.
    async fn check_source(&self, message: &WatchResponse) -> Result<(), Error> {
        if message.header.is_none_or(|header| header.revision >= self.source.revision.get()) {
            self.source.check(message.header)?;
        } else if message.created {
            let ask = RangeRequest { key: self.range().0, count_only: true, ..RangeRequest::default() };
            while let Err(error) = self.read(ask.clone()).await {
                // Like the watch, this read outlasts an outage of the source.
                if !error.is_unavailable() {
                    return Err(error);
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Begins to receive the changes from a revision on.
    fn watch(&self, start_revision: i64) -> UnboundedReceiver<WatchMessage> {
        let (key, range_end) = self.range();
        // Without progress notifications, the watch of a quiet prefix would resume at a compacted revision.
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let (_, no_requests) = tokio::sync::broadcast::channel(1);
        WatchEvents::new(self.source.client.clone(), create, WithoutLeader::Wait)
            .reporting_streams()
            .read_ahead(no_requests)
    }

    /// Copies the changes from revision `next` on. Each revision is one txn, unless it has too many operations.
    async fn follow(&self, mut next: i64, mut messages: UnboundedReceiver<WatchMessage>) -> Result<(), Error> {
        let mut progress = Progress::new();
        let watch_error = loop {
            let Some(message) = messages.recv().await else {
                break Error::Local("watch is canceled by the server".to_owned());
            };
            if let Some(error) = message.error {
                break error;
            }
            match self.check_source(&message.response).await {
                Err(error) if error.is(Known::TooManyRequests) => break error,
                checked => checked?,
            }
            if let WatchResponse { header: Some(header), created: false, events, .. } = &message.response
                && events.is_empty()
            {
                next = next.max(header.revision + 1);
            }
            let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            for same in message.response.events.chunk_by(|a, b| revision(a) == revision(b)) {
                next = revision(&same[0]);
                let all: Vec<RequestOp> = same.iter().filter_map(|event| self.operation(event)).collect();
                for operations in all.chunks(self.txn_ops_max) {
                    let ask = TxnRequest { success: operations.to_vec(), ..TxnRequest::default() };
                    let send = async |channel, ask| stubs::kv(channel).txn(ask).await;
                    let call = async |client: &Client| client.call(RetryPolicy::Never, None, ask.clone(), send).await;
                    let written = self.destination.call_until_admitted(call).await;
                    let written = written.inspect_err(|_| {
                        screen::print_error(&format!(
                            "a write to the destination failed; unless it is restored, continue with --rev {next}"
                        ));
                    })?;
                    self.destination.check(written.header)?;
                    operations.iter().for_each(|_| self.copied(&mut progress));
                }
                next += 1;
            }
        };
        if !watch_error.is(Known::Compacted) {
            screen::print_error(&format!(
                "the watch of the source failed; unless it is restored, continue with --rev {next}"
            ));
        }
        Err(watch_error)
    }

    fn operation(&self, event: &Event) -> Option<RequestOp> {
        let KeyValue { key, value, .. } = event.kv.clone().unwrap_or_default();
        let key = self.renamed(&key)?;
        let request = match event.r#type() {
            EventType::Put => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
            EventType::Delete => {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
            }
        };
        Some(RequestOp { request: Some(request) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_that_is_always_refused_fails_in_the_end() {
        let (known, began) = (Known::TooManyRequests, tokio::time::Instant::now());
        let refused =
            repeat_while_refused(async || Err::<(), _>(Error::answered(known.code(), known.message())), || ());
        let result = tokio::time::timeout(2 * REFUSED_MAX, refused).await.expect("it ends");
        assert!(result.is_err_and(|error| error.is(Known::TooManyRequests)) && began.elapsed() >= REFUSED_MAX);
    }
}
