//! `snapshot status`: prints the status of a snapshot or db file.

use std::path::Path;

use forebay_storage::schema::{self, Status};
use serde::Serialize;

use crate::{Error, Result, files, gotext, table::Summary};

/// The JSON that etcdutl prints.
#[derive(Serialize)]
struct Json<'s> {
    hash: u32,
    revision: i64,
    #[serde(rename = "totalKey")]
    total_key: usize,
    #[serde(rename = "totalSize")]
    total_size: u64,
    version: &'s str,
}

/// Reads a snapshot, or a db file that no member is using, and checks every page. Takes memory for each live key.
pub fn status(path: &Path) -> Result<Status> {
    files::must_be_plain_file(path)?;
    files::open_read_only(path, std::time::Duration::from_millis(1))
        .and_then(|db| schema::read_status(&db.begin_read()).map_err(Error::schema(path)))
        .map_err(|error| error.in_backup(path))
}

/// Returns the status in etcdutl's output formats.
#[must_use]
pub fn facts(status: &Status) -> Summary {
    let version = status.version.clone().unwrap_or_default();
    let json = Json {
        hash: status.hash,
        revision: status.revision,
        total_key: status.total_keys,
        total_size: status.total_size,
        version: &version,
    };
    Summary {
        json: serde_json::to_string(&json).expect("five fields always serialize"),
        head: vec!["hash", "revision", "total keys", "total size", "version"],
        row: vec![
            format!("{:x}", status.hash),
            status.revision.to_string(),
            status.total_keys.to_string(),
            gotext::humane_bytes(status.total_size),
            version.clone(),
        ],
        fields: vec![
            ("Hash", status.hash.to_string()),
            ("Revision", status.revision.to_string()),
            ("Keys", status.total_keys.to_string()),
            ("Size", status.total_size.to_string()),
            ("Version", version),
        ],
    }
}
