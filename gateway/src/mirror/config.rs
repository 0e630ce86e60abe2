//! The configuration of a mirror.

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use forebay_keyspace::mirror::{Ranges, WindowLimits};
use forebay_policies::prefix;

pub use crate::own_calls::credentials::Credentials;

/// The configuration of a mirror.
#[derive(Clone, Debug)]
pub struct MirrorConfig {
    /// If all keys do not fit into the mirror, only keys with these prefixes are mirrored.
    pub prefixes: Vec<Bytes>,
    /// True if only the keys with `prefixes` are mirrored, even if all would fit. An old upstream cannot do that.
    pub is_confined: bool,
    /// Approximate memory limit for the mirror, including its history. If it is too small, the upstream must answer
    /// everything.
    pub max_bytes: u64,
    /// The memory that the whole process may use. A watcher is cancelled, and a list in JSON is refused, if its
    /// message would exceed this.
    pub process_bytes_max: u64,
    /// The memory for gets that wait for the upstream; further ones are passed on. Lists have as much again, and
    /// further ones are refused.
    pub waiting_bytes_max: usize,
    /// The directory for the mirror's file. With a file, only the keys must fit into memory.
    pub dir: Option<PathBuf>,
    /// Upstream user that lists and watches the keys. It must be allowed to read the mirrored keys. Without a
    /// user, there is no mirror while the upstream has auth enabled.
    pub user: Option<Credentials>,
    /// True if the gateway's client certificate has a common name. The upstream may then treat calls without a token as
    /// calls of that user. So permissions are also checked for clients without a token.
    pub has_common_name: bool,
    /// True if a stream ends when its client loses a permission. Otherwise, as in etcd, permissions are checked only
    /// when a watcher is created.
    pub rechecks_watches: bool,
    /// Revisions of history to load at the start, if the upstream still has them. With more history, more clients can
    /// resume their watches without the upstream after a restart of the gateway. But the upstream must send all of it
    /// once.
    pub past_revisions: u64,
    /// The upstream's `--max-request-bytes`. Watch responses above this size are split if the client asks for
    /// fragments.
    pub max_request_bytes: usize,
    /// The upstream's `--watch-progress-notify-interval`.
    pub progress_interval: Duration,
}

/// The default of [`MirrorConfig::max_bytes`].
pub const MAX_BYTES: u64 = 1 << 30;

/// Most revisions of history to keep. With more history, more clients can resume watches and read past revisions
/// without the upstream.
const WINDOW_REVISIONS: u64 = 100_000;

impl Default for MirrorConfig {
    fn default() -> MirrorConfig {
        MirrorConfig {
            prefixes: Vec::new(),
            is_confined: false,
            max_bytes: MAX_BYTES,
            process_bytes_max: u64::MAX,
            waiting_bytes_max: 512 << 20,
            dir: None,
            user: None,
            has_common_name: false,
            rechecks_watches: true,
            past_revisions: 5_000,
            max_request_bytes: 1536 << 10,
            progress_interval: Duration::from_secs(600),
        }
    }
}

impl MirrorConfig {
    /// Returns the keys under `prefixes`.
    pub(super) fn ranges(&self) -> Ranges {
        Ranges::new(self.prefixes.iter().map(|prefix| prefix::range(prefix)))
    }

    /// Returns how much memory the history may use.
    pub(super) fn window_bytes(&self) -> u64 {
        self.max_bytes / 4
    }

    /// Returns the limits of the history.
    pub(super) fn window(&self) -> WindowLimits {
        WindowLimits { bytes: self.window_bytes(), revisions: WINDOW_REVISIONS }
    }
}
