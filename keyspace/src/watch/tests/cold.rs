//! Events whose values are only in the db file.

use super::{
    keyspace::{compact, write},
    *,
};
use crate::{
    Keyspace, Reader,
    cold::{ColdValues, OnRecord, PinnedRecords, ValueError, ValueStore},
    evict::{Evictor, KeptValues},
};

/// A db file that counts its reads. Clones share the records.
#[derive(Clone, Debug, Default)]
struct File {
    records: Arc<Mutex<BTreeMap<Revision, Vec<u8>>>>,
    reads: Arc<AtomicUsize>,
}

impl ValueStore for File {
    fn pin(&self) -> Arc<dyn PinnedRecords> {
        Arc::new(self.clone())
    }
}

impl PinnedRecords for File {
    fn read(&self, revisions: &[Revision], found: &mut OnRecord<'_>) -> Result<(), ValueError> {
        self.reads.fetch_add(revisions.len(), Ordering::Relaxed);
        let records = self.records.lock();
        let mut existing = revisions.iter().enumerate().filter_map(|(at, revision)| Some((at, records.get(revision)?)));
        existing.try_for_each(|(at, record)| found(at, record)).map_err(ValueError::Unreadable)
    }
}

/// A history that no longer has the revisions whose records are gone, like a mirror's window.
struct Window(Reader, File);

impl History for Window {
    fn revision(&self) -> i64 {
        self.0.revision()
    }

    fn compacted(&self) -> i64 {
        self.0.compacted()
    }

    fn retained(&self) -> i64 {
        self.1.records.lock().keys().next().map_or(0, |first| first.main)
    }

    fn changes(&self, from: i64, max_revisions: usize) -> Vec<Arc<Batch>> {
        self.0.changes(from, max_revisions)
    }

    fn cold_values(&self) -> Option<ColdValues> {
        self.0.cold_values()
    }
}

/// Three cold versions of `a` at the revisions 2 to 4, and a client whose watcher waits for memory to read them.
fn waiting(start_revision: i64, value_bytes: usize) -> (Keyspace, File, Client, usize) {
    let (mut keyspace, file) = (Keyspace::new(), File::default());
    keyspace.set_store(Arc::new(file.clone()));
    for _ in 0..3 {
        write(&mut keyspace, None, &[Op::Put("a", vec![b'v'; value_bytes].into())]);
        let version = keyspace.snapshot().get(b"a", i64::MAX).unwrap();
        file.records.lock().insert(version.revision(), version.record().to_vec());
    }
    Evictor::new(keyspace.reader(), KeptValues { shorter_than: 1, of_keys: |_| false }).evict(u64::MAX, 4);
    let mut client = Client::new(&Hub::new(Arc::new(Window(keyspace.reader(), file.clone())), 0));
    client.watch(WatchCreateRequest { start_revision, prev_kv: true, ..on_all() });
    let StreamPoll::Long(bytes) = client.stream.poll(&BASE, &mut BytesMut::new(), 1 << 20) else {
        panic!("cold values need memory")
    };
    (keyspace, file, client, bytes)
}

#[test]
fn values_are_loaded_only_when_memory_is_reserved_for_them_and_their_message() {
    let (_keyspace, file, mut client, bytes) = waiting(2, 1000);
    assert!(bytes > 2 * 5 * 1000, "{bytes}");
    assert_eq!(file.reads.load(Ordering::Relaxed), 0);
    assert_eq!(client.shown(), ["0@4 a=1000B@2 a=1000B@3(was 1000B) a=1000B@4(was 1000B)"]);
}

#[test]
fn a_compaction_during_the_wait_ends_the_watcher_only_if_it_removes_an_event() {
    for (start_revision, expected) in [(2, "0@0 canceled compacted=3"), (3, "0@4 a=1000B@3 a=1000B@4(was 1000B)")] {
        let (mut keyspace, file, mut client, _) = waiting(start_revision, 1000);
        compact(&mut keyspace, 3);
        file.records.lock().pop_first();
        assert_eq!(client.shown(), [expected]);
    }
}

#[test]
fn a_value_that_is_gone_without_a_compaction_ends_the_stream() {
    let (_keyspace, file, mut client, _) = waiting(3, 1000);
    file.records.lock().pop_first();
    assert_eq!(client.poll(&mut BytesMut::new(), 1 << 20), StreamPoll::Over);
}

#[test]
fn a_watcher_that_the_window_passes_during_the_wait_gets_a_feed() {
    // The first slice has only one revision.
    let (_keyspace, file, mut client, _) = waiting(2, 1 << 20);
    file.records.lock().pop_first();
    assert_eq!(client.poll(&mut BytesMut::new(), 1 << 20), StreamPoll::Idle);
    let Some(FeedCommand::Open(wanted)) = client.stream.take_feed_command() else { panic!("a feed is opened") };
    assert_eq!(wanted.request.start_revision, 2);
}

#[test]
fn the_values_of_a_large_revision_are_loaded_for_each_fragment() {
    let (mut keyspace, file, keys) = (Keyspace::new(), File::default(), super::large::keys(10_000));
    keyspace.set_store(Arc::new(file.clone()));
    write(&mut keyspace, None, &keys.iter().map(|key| Op::Put(key, key.repeat(20).into())).collect::<Vec<_>>());
    for key in &keys {
        let version = keyspace.snapshot().get(key.as_bytes(), i64::MAX).unwrap();
        file.records.lock().insert(version.revision(), version.record().to_vec());
    }
    Evictor::new(keyspace.reader(), KeptValues { shorter_than: 1, of_keys: |_| false }).evict(u64::MAX, 2);
    let mut client = Client::new(&Hub::new(Arc::new(Window(keyspace.reader(), file.clone())), 0));
    client.watch(WatchCreateRequest { start_revision: 2, fragment: true, ..on_all() });
    let responses = client.read();
    assert!(responses.len() > 2, "{}", responses.len());
    let values = responses.into_iter().flat_map(|response| response.events).map(|event| event.kv.unwrap().value);
    assert!(values.eq(keys.iter().map(|key| key.repeat(20))));
    assert_eq!(file.reads.load(Ordering::Relaxed), keys.len());
}
