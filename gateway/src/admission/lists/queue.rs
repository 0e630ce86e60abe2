//! Queues lists of the same keys, and lets identical lists share one response.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_policies::LevelId;
use forebay_proto::KeyRange;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use parking_lot::Mutex;
use tokio::time;

use crate::{
    admission::identity::TokenId,
    own_calls::identity::{FROM_JSON, TOKEN},
};

/// What the lists of one queue have in common. A list must not wait behind one that may hang where it would not.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct QueueKey {
    pub(super) keys: KeyRange,
    /// A list of another level may wait long for its seats.
    pub(super) level: LevelId,
    /// The token, if its user is not known. etcd waits for a simple token that names a future raft index.
    pub(super) unknown_token: Option<TokenId>,
    /// A linearizable list hangs without a quorum, unless it requires a leader.
    pub(super) is_serializable: bool,
    pub(super) requires_leader: bool,
}

/// Identifies equal calls. Two calls with the same message and the same credentials get the same response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RequestIdentity {
    message: Bytes,
    credentials: [Option<HeaderValue>; 3],
}

impl RequestIdentity {
    pub(super) fn new(headers: &HeaderMap, message: &Bytes) -> RequestIdentity {
        let credentials = [TOKEN, AUTHORIZATION, FROM_JSON].map(|name| headers.get(name).cloned());
        RequestIdentity { message: message.clone(), credentials }
    }
}

/// The lists that run and those that wait, by their keys.
pub(super) struct ListQueue<T: Clone> {
    by_keys: Mutex<HashMap<QueueKey, KeyRangeQueue<T>>>,
}

struct KeyRangeQueue<T: Clone> {
    /// Locked by the list that runs.
    run_lock: Arc<tokio::sync::Mutex<()>>,
    /// Lists that have not begun. Equal calls can join them.
    waiting: Vec<QueuedList<T>>,
}

struct QueuedList<T: Clone> {
    identity: RequestIdentity,
    list: WeakShared<BoxFuture<'static, T>>,
    begun: Arc<AtomicBool>,
}

/// A list that one or more calls wait for. `begun` is set when the list starts to run.
struct JoinedList<T: Clone> {
    list: Shared<BoxFuture<'static, T>>,
    begun: Arc<AtomicBool>,
}

/// Too many lists of these keys wait, or the list could not start in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueueFull;

/// Different lists of the same keys that may wait. With auth, each client's list differs from all others.
const WAITING_MAX: usize = 1024;

impl<T: Clone> Default for ListQueue<T> {
    fn default() -> ListQueue<T> {
        ListQueue { by_keys: Mutex::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> ListQueue<T> {
    /// Runs `work` after the earlier lists of the same keys. An equal call that still waits is joined instead; then
    /// `joined` is called, and both get the same response.
    ///
    /// Returns [`QueueFull`] if the list cannot start within `wait_max`. The callers that wait for the list drive it,
    /// so it ends when all of them are gone.
    pub(super) async fn take(
        self: &Arc<Self>,
        keys: QueueKey,
        identity: RequestIdentity,
        work: BoxFuture<'static, T>,
        wait_max: Duration,
        joined: impl FnOnce(),
    ) -> Result<T, QueueFull> {
        let _cleanup = QueueCleanup { list_queue: self, keys: &keys };
        let JoinedList { list, begun } = self.join(&keys, identity, work, joined)?;
        match time::timeout(wait_max, list.clone()).await {
            Ok(answer) => Ok(answer),
            // A list that has begun will end, so the caller keeps waiting.
            Err(_elapsed) if begun.load(Ordering::Relaxed) => Ok(list.await),
            Err(_elapsed) => Err(QueueFull),
        }
    }

    fn join(
        self: &Arc<Self>,
        keys: &QueueKey,
        identity: RequestIdentity,
        work: BoxFuture<'static, T>,
        joined: impl FnOnce(),
    ) -> Result<JoinedList<T>, QueueFull> {
        let mut by_keys = self.by_keys.lock();
        let queue = by_keys
            .entry(keys.clone())
            .or_insert_with(|| KeyRangeQueue { run_lock: Arc::default(), waiting: Vec::new() });
        queue.waiting.retain(|waiting| waiting.list.upgrade().is_some());
        let waiting = queue.waiting.iter().find(|waiting| waiting.identity == identity);
        if let Some((list, begun)) = waiting.and_then(|waiting| Some((waiting.list.upgrade()?, &waiting.begun))) {
            joined();
            return Ok(JoinedList { list, begun: Arc::clone(begun) });
        }
        if queue.waiting.len() >= WAITING_MAX {
            return Err(QueueFull);
        }
        let (run_lock, list_queue, own, keys) =
            (Arc::clone(&queue.run_lock), Arc::clone(self), identity.clone(), keys.clone());
        let begun = Arc::new(AtomicBool::new(false));
        let begins = Arc::clone(&begun);
        let list = async move {
            let _running = run_lock.lock().await;
            begins.store(true, Ordering::Relaxed);
            list_queue.begin(&keys, &own);
            work.await
        }
        .boxed()
        .shared();
        let weak = list.downgrade().expect("the list has not been polled yet");
        queue.waiting.push(QueuedList { identity, list: weak, begun: Arc::clone(&begun) });
        Ok(JoinedList { list, begun })
    }

    /// Removes a list from those that can be joined, because it begins now.
    fn begin(&self, keys: &QueueKey, identity: &RequestIdentity) {
        if let Some(queue) = self.by_keys.lock().get_mut(keys) {
            queue.waiting.retain(|waiting| waiting.identity != *identity);
        }
    }
}

/// Removes the queue of some keys if no list uses it any more.
struct QueueCleanup<'a, T: Clone> {
    list_queue: &'a ListQueue<T>,
    keys: &'a QueueKey,
}

impl<T: Clone> Drop for QueueCleanup<'_, T> {
    fn drop(&mut self) {
        let mut by_keys = self.list_queue.by_keys.lock();
        // Every list that waits or runs has a clone of the lock.
        if by_keys.get(self.keys).is_some_and(|queue| Arc::strong_count(&queue.run_lock) == 1) {
            by_keys.remove(self.keys);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::future::join_all;

    use super::*;

    fn identity(message: &'static str, token: Option<&'static str>) -> RequestIdentity {
        let mut headers = HeaderMap::new();
        headers.extend(token.map(|token| (http::HeaderName::from_static("token"), HeaderValue::from_static(token))));
        RequestIdentity::new(&headers, &message.into())
    }

    fn keys() -> QueueKey {
        let (keys, level) =
            (KeyRange::Range("a".into(), "b".into()), forebay_policies::Policy::builtin().rules[0].level);
        QueueKey { keys, level, unknown_token: None, is_serializable: false, requires_leader: false }
    }

    struct Lists {
        list_queue: Arc<ListQueue<usize>>,
        begun: Arc<AtomicUsize>,
    }

    impl Lists {
        fn new() -> Lists {
            Lists { list_queue: Arc::default(), begun: Arc::default() }
        }

        /// Runs a list that takes a second. Returns its number, counted from 0.
        async fn list(&self, identity: RequestIdentity) -> usize {
            self.within(identity, Duration::from_secs(3600)).await.expect("there is time")
        }

        async fn within(&self, identity: RequestIdentity, wait_max: Duration) -> Result<usize, QueueFull> {
            let begun = Arc::clone(&self.begun);
            let work = async move {
                let number = begun.fetch_add(1, Ordering::SeqCst);
                time::sleep(Duration::from_secs(1)).await;
                number
            };
            self.list_queue.take(keys(), identity, work.boxed(), wait_max, || {}).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn equal_requests_share_two_lists_and_never_join_a_running_one() {
        let lists = Lists::new();
        let first = lists.list(identity("all", None));
        let crowd = join_all((0..1000).map(|_| async {
            time::sleep(Duration::from_millis(1)).await;
            lists.list(identity("all", None)).await
        }));
        let (first, crowd) = tokio::join!(first, crowd);
        assert_eq!(first, 0);
        assert!(crowd.iter().all(|number| *number == 1));
        assert_eq!(lists.begun.load(Ordering::SeqCst), 2);
        assert!(lists.list_queue.by_keys.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn different_requests_and_credentials_do_not_share_a_list() {
        let lists = Lists::new();
        let began = time::Instant::now();
        let (a, b, c) = tokio::join!(
            lists.list(identity("all", None)),
            lists.list(identity("all", Some("alice"))),
            lists.list(identity("keys", None)),
        );
        assert_eq!((a, b, c), (0, 1, 2));
        assert_eq!(began.elapsed(), Duration::from_secs(3), "one after the other");
    }

    #[test]
    fn a_json_call_does_not_share_the_list_of_a_certificates_user() {
        let json = HeaderMap::from_iter([(FROM_JSON, HeaderValue::from_static("*/*"))]);
        assert_ne!(RequestIdentity::new(&json, &"all".into()), identity("all", None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_queued_list_times_out_and_a_running_one_does_not() {
        let lists = Lists::new();
        let soon = Duration::from_millis(500);
        let (first, second, third) = tokio::join!(
            lists.within(identity("all", None), soon),
            lists.within(identity("keys", None), soon),
            lists.within(identity("some", None), Duration::from_millis(1_500)),
        );
        assert_eq!((first, second, third), (Ok(0), Err(QueueFull), Ok(1)));
        assert_eq!(lists.begun.load(Ordering::SeqCst), 2, "the upstream never heard of the second");
        assert!(lists.list_queue.by_keys.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_of_lists_for_the_same_keys_is_bounded() {
        let lists = Lists::new();
        let summary = (0..WAITING_MAX + 10).map(|number| {
            let message = Bytes::from(number.to_string());
            lists.within(RequestIdentity::new(&HeaderMap::new(), &message), Duration::from_secs(3600))
        });
        let answers = join_all(summary).await;
        let refused = answers.iter().filter(|answer| answer.is_err()).count();
        // The first list has already begun when the second one arrives, so it does not wait.
        assert_eq!(refused, 9);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_without_waiters_is_dropped() {
        let lists = Lists::new();
        let running = lists.list(identity("all", None));
        let impatient = time::timeout(Duration::from_millis(10), lists.list(identity("all", None)));
        let (_, gone) = tokio::join!(running, impatient);
        assert!(gone.is_err());
        assert_eq!(lists.begun.load(Ordering::SeqCst), 1);
        assert!(lists.list_queue.by_keys.lock().is_empty());
        assert_eq!(lists.list(identity("all", None)).await, 1, "the next one is not held up");
    }
}
