//! Shows which keys fill a database.
//!
//! Space ≈ objects × average size × uncompacted revisions. These three factors are shown for each prefix, or for each
//! kind of Kubernetes object.

mod kubernetes;

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
};

use forebay_proto::mvccpb::KeyValue;
use forebay_storage::{
    db::{Db, ReadTxn},
    schema::{self, KEY, RevisionKey},
};
use prost::Message as _;
use serde::Serialize;

use crate::{
    Error, Result, hashkv,
    prefixes::{prefix, readable},
    table,
};

/// The way in which keys are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupBy {
    /// By their first path segments.
    Prefix {
        /// The number of path segments.
        depth: usize,
    },
    /// By the kind of Kubernetes object in their values.
    Kind,
    /// By kind and namespace of the Kubernetes object.
    Namespace,
}

/// The data kept in memory for one key.
#[derive(Clone, Debug, Default)]
struct Key {
    versions: u64,
    /// The size in the file of all versions, including the revision of each.
    bytes: u64,
    /// The number of versions since the last deletion, including the tombstone.
    versions_since_deleted: u64,
    /// The size of the values of these versions, without keys and other fields.
    value_bytes_since_deleted: u64,
    /// The number of versions after the last compaction.
    recent: u64,
    is_live: bool,
    /// The index in `kinds`, from the newest value that is a Kubernetes object.
    kind: Option<usize>,
}

/// The space that each key takes in a file.
#[derive(Debug)]
pub struct Space {
    keys: BTreeMap<Vec<u8>, Key>,
    /// Pairs of kind and namespace.
    kinds: Vec<(String, String)>,
    /// The size of the versions of all keys outside the prefix.
    other_bytes: u64,
    /// The number of versions after the last compaction, also of keys outside the prefix.
    recent: u64,
    /// The size of the database in bytes.
    size: u64,
    /// The bytes in pages that are in use.
    in_use: u64,
    revision: i64,
    compacted: i64,
}

/// A group of keys in the result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    /// The prefix or the kind.
    pub name: String,
    /// The number of keys, including deleted ones that still have versions.
    pub objects: u64,
    /// The number of these keys that are not deleted.
    pub live: u64,
    /// The number of versions of all these keys.
    pub versions: u64,
    /// The size of these versions in bytes: `objects` × average size × versions for each object.
    pub bytes: u64,
    /// The number of versions that were written after the last compaction.
    pub recent: u64,
    /// The key that takes the most bytes.
    pub top_key: String,
    #[serde(skip)]
    top_bytes: u64,
}

impl Space {
    /// Reads a file. Takes memory for each key that still has versions, but not for values.
    pub fn read(db: &Db, path: &Path, under: &[u8]) -> Result<Self> {
        let txn = db.begin_read();
        let (scheduled, finished) = schema::read_compactions(&txn).map_err(Error::schema(path))?;
        let compacted = scheduled.max(finished).unwrap_or(0);
        let mut space = Self {
            keys: BTreeMap::new(),
            kinds: Vec::new(),
            other_bytes: 0,
            recent: 0,
            size: db.size(),
            in_use: db.size_in_use(),
            revision: hashkv::last_revision(&txn)?,
            compacted,
        };
        space.count(&txn, path, under)?;
        Ok(space)
    }

    fn count(&mut self, txn: &ReadTxn, path: &Path, under: &[u8]) -> Result<()> {
        let Some(bucket) = txn.bucket(KEY)? else { return Ok(()) };
        let mut kinds: HashMap<(String, String), usize> = HashMap::new();
        let mut wrong = None;
        bucket.for_each(|key, value| {
            // A restore with a bumped revision writes such an empty value.
            if value.is_empty() {
                return;
            }
            let (Some((main, _, tombstone)), Ok(record)) = (RevisionKey::parse(key), KeyValue::decode(value)) else {
                wrong = wrong.take().or_else(|| Some(key.escape_ascii().to_string()));
                return;
            };
            let (bytes, recent) = ((key.len() + value.len()) as u64, u64::from(main > self.compacted));
            self.recent += recent;
            if !record.key.starts_with(under) {
                self.other_bytes += bytes;
                return;
            }
            let facts = match self.keys.get_mut(&record.key[..]) {
                Some(facts) => facts,
                None => self.keys.entry(record.key.to_vec()).or_default(),
            };
            facts.versions += 1;
            facts.bytes += bytes;
            if tombstone {
                (facts.versions_since_deleted, facts.value_bytes_since_deleted) = (0, 0);
            }
            facts.versions_since_deleted += 1;
            facts.value_bytes_since_deleted += record.value.len() as u64;
            facts.recent += recent;
            facts.is_live = !tombstone;
            if let Some(kind) = kubernetes::kind(&record.value) {
                let next = kinds.len();
                facts.kind = Some(*kinds.entry(kind).or_insert(next));
            }
        })?;
        if let Some(key) = wrong {
            return Err(Error::refused(format!("{}: bucket key, key {key}: expected a version", path.display())));
        }
        let mut kinds: Vec<_> = kinds.into_iter().collect();
        kinds.sort_unstable_by_key(|(_, number)| *number);
        self.kinds = kinds.into_iter().map(|(kind, _)| kind).collect();
        Ok(())
    }

    /// Groups the keys and returns the groups, most bytes first.
    #[must_use]
    pub fn rows(&self, by: GroupBy) -> Vec<Row> {
        let mut rows: HashMap<String, Row> = HashMap::new();
        for (key, facts) in &self.keys {
            let name = self.name(key, facts, by);
            let row = rows.entry(name.clone()).or_insert_with(|| Row { name, ..Row::default() });
            row.objects += 1;
            row.live += u64::from(facts.is_live);
            row.versions += facts.versions;
            row.bytes += facts.bytes;
            row.recent += facts.recent;
            if facts.bytes > row.top_bytes {
                (row.top_bytes, row.top_key) = (facts.bytes, readable(key));
            }
        }
        let mut rows: Vec<Row> = rows.into_values().collect();
        rows.sort_unstable_by(|one, other| other.bytes.cmp(&one.bytes).then_with(|| one.name.cmp(&other.name)));
        rows
    }

    fn name(&self, key: &[u8], facts: &Key, by: GroupBy) -> String {
        let kind = facts.kind.map(|kind| &self.kinds[kind]);
        match (by, kind) {
            (GroupBy::Prefix { depth }, _) => readable(prefix(key, depth)),
            (_, None) => "(no Kubernetes object)".to_owned(),
            (GroupBy::Kind, Some((kind, _))) => kind.clone(),
            (GroupBy::Namespace, Some((kind, namespace))) if namespace.is_empty() => kind.clone(),
            (GroupBy::Namespace, Some((kind, namespace))) => format!("{kind} in {namespace}"),
        }
    }

    /// Formats the groups as a table. The last line explains the rest of the file.
    #[must_use]
    pub fn table(&self, by: GroupBy) -> String {
        let size = |bytes: u64| table::bytes(bytes as f64);
        let rows = self.rows(by);
        let bytes: u64 = rows.iter().map(|row| row.bytes).sum();
        let cells: Vec<Vec<String>> = (rows.iter())
            .map(|row| {
                vec![
                    row.name.clone(),
                    row.objects.to_string(),
                    row.live.to_string(),
                    size(row.bytes / row.versions.max(1)),
                    format!("{:.1}", row.versions as f64 / row.objects.max(1) as f64),
                    size(row.bytes),
                    percent(row.bytes, self.in_use),
                    percent(row.recent, self.recent),
                    row.top_key.clone(),
                ]
            })
            .collect();
        let head = match by {
            GroupBy::Prefix { .. } => "PREFIX",
            GroupBy::Kind | GroupBy::Namespace => "KIND",
        };
        let head = [head, "OBJECTS", "LIVE", "AVG SIZE", "REVISIONS", "SPACE", "%DB", "CHURN", "TOP KEY"];
        let others =
            if self.other_bytes > 0 { format!(", other keys {}", size(self.other_bytes)) } else { String::new() };
        table::columns(&head, &cells)
            + &format!(
                "\nversions {}{others}, pages around them and other buckets {}, free {}: db {}; revision {}, compacted at {}\n",
                size(bytes),
                size(self.in_use.saturating_sub(bytes + self.other_bytes)),
                size(self.size - self.in_use),
                size(self.size),
                self.revision,
                self.compacted
            )
    }

    /// Formats the whole result as JSON.
    #[must_use]
    pub fn json(&self, by: GroupBy) -> String {
        let answer = serde_json::json!({
            "dbSize": self.size,
            "dbSizeInUse": self.in_use,
            "revision": self.revision,
            "compactRevision": self.compacted,
            "rows": self.rows(by),
        });
        format!("{answer}\n")
    }

    /// Formats one line for each key: the bytes of all its values, the number of its versions, and the key.
    ///
    /// `auger extract --fields all-versions-value-size,version-count,key` prints the same. As in auger, counting starts
    /// again when a key is deleted.
    #[must_use]
    pub fn auger(&self) -> String {
        let line = |(key, facts): (&Vec<u8>, &Key)| {
            let key = String::from_utf8_lossy(key);
            format!("{} {} {key}\n", facts.value_bytes_since_deleted, facts.versions_since_deleted)
        };
        self.keys.iter().map(line).collect()
    }
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.1}%", part as f64 * 100.0 / whole.max(1) as f64)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_storage::{
        db::{Db, Options},
        schema::Value,
    };

    use super::*;
    use crate::files;

    /// Each write is a key, the size of the value, and the number of versions to write. A size of 0 deletes the key.
    fn file(writes: &[(&str, usize, usize)]) -> (tempfile::TempDir, Db, std::path::PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let db = Db::open(&path, Options::default()).unwrap();
        let mut txn = db.begin_write().unwrap();
        schema::create(&mut txn).unwrap();
        let mut revision = 1;
        for (key, size, count) in writes {
            for _ in 0..*count {
                revision += 1;
                let record = KeyValue {
                    key: key.as_bytes().to_vec().into(),
                    value: vec![b'x'; *size].into(),
                    ..Default::default()
                };
                let at = RevisionKey::new(revision, 0, *size == 0);
                Value { bucket: KEY, key: at.to_vec(), value: record.encode_to_vec() }.put(&mut txn).unwrap();
            }
        }
        schema::finished_compaction(5).put(&mut txn).unwrap();
        txn.commit().unwrap();
        drop(db);
        let db = files::open_read_only(&path, Duration::from_secs(1)).unwrap();
        (dir, db, path)
    }

    #[test]
    fn space_is_attributed_to_prefixes_with_its_factors() {
        let (_dir, db, path) = file(&[("/a/x", 1000, 4), ("/a/y", 10, 1), ("/b/z", 50, 1), ("/b/z", 0, 1)]);
        let space = Space::read(&db, &path, b"").unwrap();
        let rows = space.rows(GroupBy::Prefix { depth: 1 });
        let facts: Vec<_> =
            rows.iter().map(|row| (&row.name[..], row.objects, row.live, row.versions, row.recent)).collect();
        assert_eq!(facts, [("/a/", 2, 2, 5, 1), ("/b/", 1, 0, 2, 2)]);
        assert_eq!(rows[0].top_key, "/a/x");
        // Each version has a revision of 17 bytes, a key of 6, at least 3 bytes of lengths and tags, and the value.
        assert_eq!(rows[0].bytes, 4 * (17 + 6 + 3 + 1000) + 17 + 6 + 2 + 10);
        assert_eq!(space.auger(), "4000 4 /a/x\n10 1 /a/y\n0 1 /b/z\n");
        assert!(space.table(GroupBy::Prefix { depth: 1 }).starts_with("PREFIX  OBJECTS  LIVE  AVG SIZE  REVISIONS"));
        let json: serde_json::Value = serde_json::from_str(&space.json(GroupBy::Kind)).unwrap();
        assert_eq!(json["rows"][0]["name"], "(no Kubernetes object)");
        assert_eq!((json["revision"].as_i64(), json["compactRevision"].as_i64()), (Some(8), Some(5)));
        let under = Space::read(&db, &path, b"/b/").unwrap();
        assert_eq!(under.auger(), "0 1 /b/z\n");
        let [whole, part] = [space, under].map(|space| space.table(GroupBy::Prefix { depth: 1 }));
        let overhead = |table: &str| table.split_once("pages around").unwrap().1.to_owned();
        assert_eq!(overhead(&part), overhead(&whole));
        assert!(part.contains("66.7%") && part.contains("other keys 4.0KiB"), "{part}");
    }
}
