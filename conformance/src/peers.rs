//! Finds the binaries under test and the reference, and reports the ones that are missing.

use std::{
    env, fmt,
    path::{Path, PathBuf},
};

/// Returns a tool by its folder and name under `install-peers.sh`, such as `3.7/etcdutl`, if it is installed.
pub use forebay_loadtest::process::etcd_binary as tool;

/// A release of etcd that `install-peers.sh` installs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Release {
    /// 3.4.23, from Debian.
    V3_4,
    /// 3.5.1, from PyPI.
    V3_5,
    /// 3.5.33, from the Go modules.
    V3_5_33,
    /// 3.6.14, from the Go modules.
    V3_6_14,
    /// 3.7.1, from the Go modules: the reference.
    V3_7,
}

impl Release {
    /// One release of each series, oldest first.
    pub const ALL: [Release; 3] = [Release::V3_4, Release::V3_5, Release::V3_7];

    /// The release that targets are compared with.
    pub const REFERENCE: Release = Release::V3_7;

    /// Returns the server's binary, if it is installed.
    pub fn etcd(self) -> Option<PathBuf> {
        tool(&format!("{self}/etcd"))
    }

    /// Returns the binary of etcdutl, if it is installed.
    pub fn etcdutl(self) -> Option<PathBuf> {
        tool(&format!("{self}/etcdutl"))
    }

    /// Returns the binary of etcdctl, if it is installed.
    pub fn etcdctl(self) -> Option<PathBuf> {
        tool(&format!("{self}/etcdctl"))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Release::V3_4 => "3.4",
            Release::V3_5 => "3.5",
            Release::V3_5_33 => "3.5.33",
            Release::V3_6_14 => "3.6.14",
            Release::V3_7 => "3.7",
        })
    }
}

/// Returns a tool from the folder `monitoring`: Prometheus, promtool, Grafana's linter, or a file of etcd's mixin.
pub fn monitoring(name: &str) -> Result<PathBuf, Missing> {
    tool(&format!("monitoring/{name}")).ok_or_else(|| Missing::optional(INSTALL_MONITORING))
}

/// Returns the binary under test: `$FOREBAY_BIN`, or the one that cargo built beside this test.
pub fn forebay() -> Result<PathBuf, Missing> {
    if let Some(named) = env::var_os("FOREBAY_BIN") {
        let named = PathBuf::from(named);
        assert!(named.is_file(), "FOREBAY_BIN names {}, which is no file", named.display());
        return Ok(named);
    }
    built("forebay").or_else(|| built("../release/forebay")).ok_or_else(|| Missing::required(BUILD))
}

/// Returns a program that cargo built with the same profile as this test, such as `examples/tonic`.
pub fn built(name: &str) -> Option<PathBuf> {
    let test = env::current_exe().ok()?;
    // Cargo puts a test at PROFILE/build/PACKAGE/HASH/out/TEST.
    let beside = test.ancestors().find(|dir| dir.ends_with("build"))?.parent()?;
    // With a separate build directory, tests run from there, and programs are in the target directory.
    let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(target).join(beside.file_name()?);
    [beside, &target].into_iter().map(|dir| dir.join(name)).find(|path| path.is_file())
}

/// Returns the folder of this crate, which contains the scripts of clients in other languages.
pub fn scripts() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients"))
}

/// The error of a test that cannot run on this machine. The harness reports the test as ignored.
#[derive(Debug)]
pub struct Missing {
    /// Names the missing program, and says how to install it.
    pub reason: String,
    /// If false, `CONFORMANCE_REQUIRE=1` makes the test fail instead.
    pub is_optional: bool,
}

impl Missing {
    /// Something that CI must have.
    pub fn required(reason: impl Into<String>) -> Missing {
        Missing { reason: reason.into(), is_optional: false }
    }

    /// Something that even CI may lack, such as a browser or a tool that takes minutes to install.
    pub fn optional(reason: impl Into<String>) -> Missing {
        Missing { reason: reason.into(), is_optional: true }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for Missing {}

/// Like [`tool`], for a test that cannot run without it.
pub fn require_tool(name: &str) -> Result<PathBuf, Missing> {
    tool(name).ok_or_else(|| Missing::required(format!("{name} is {INSTALL}")))
}

/// The message if etcd's binaries are missing.
pub const INSTALL: &str = "not installed; run conformance/install-peers.sh";

/// The message if Prometheus is missing.
const INSTALL_MONITORING: &str = "not installed; run conformance/install-peers.sh monitoring";

/// The message if auger is missing.
pub const INSTALL_AUGER: &str = "not installed; run conformance/install-peers.sh auger";

/// The message if the binary under test is missing.
const BUILD: &str = "no forebay binary; run `cargo build` first or name one with FOREBAY_BIN";
