//! The command line.

use std::path::{Path, PathBuf};

use clap::{Parser, ValueEnum};

/// Compare how servers use their files.
#[derive(Parser)]
pub(crate) struct Options {
    /// Path of etcd.
    #[arg(long, value_name = "PATH")]
    pub(crate) etcd: Option<PathBuf>,
    /// Path of the forebay binary, which also saves the snapshots of both servers.
    #[arg(long, value_name = "PATH")]
    pub(crate) forebay: PathBuf,
    /// Size of the large data directory in MiB.
    #[arg(long, default_value_t = 64)]
    pub(crate) mib: u64,
    /// Size of its values in bytes; the default is the size of a large Kubernetes object.
    #[arg(long, default_value_t = 16 << 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) value_bytes: u64,
    /// Compare reads and writes with only this much memory, page cache included. Needs root, for a cgroup.
    #[arg(long, conflicts_with = "phases")]
    pub(crate) memory_mib: Option<u64>,
    /// With --memory-mib: also compare the memory for this many keys with values of 100 bytes.
    #[arg(long, requires = "memory_mib")]
    pub(crate) small_keys: Option<u64>,
    /// With --memory-mib: the longest wait for a start. With much less memory than data, etcd reads its file again and
    /// again.
    #[arg(long, default_value_t = 600, requires = "memory_mib")]
    pub(crate) start_seconds: u64,
    /// Number of revisions to compact.
    #[arg(long, default_value_t = 20_000)]
    pub(crate) revisions: u64,
    /// Directory in which the data directories are created.
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    pub(crate) dir: PathBuf,
    /// Phases to run, on the data that earlier phases left in DIR. Their own data stays there too [default: all].
    #[arg(long, value_delimiter = ',')]
    pub(crate) phases: Vec<Phase>,
}

impl Options {
    pub(crate) fn targets(&self) -> Vec<(&'static str, &Path)> {
        let etcd = self.etcd.as_deref().map(|etcd| ("etcd", etcd));
        etcd.into_iter().chain([("forebay", &*self.forebay)]).collect()
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Phase {
    /// Fill the large data directory.
    Fill,
    /// Start the server on it, until it responds to a read.
    Open,
    /// Save a snapshot.
    Save,
    /// Write the revisions to compact.
    Churn,
    /// Compact them.
    Compact,
}
