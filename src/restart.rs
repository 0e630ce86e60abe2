//! Starts this process again, for a member that needs all its memory to install a snapshot.

use std::{
    env,
    ffi::{CStr, OsStr},
    io,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use nix::libc;

/// The variable that the new process gets.
const MARKER: &str = "RESTARTED_BY_FOREBAY";

/// Replaces this process by a new one with the same ID, name and arguments. Returns only if that fails.
pub fn exec() -> io::Error {
    // The path may be a link such as `etcd`, which gives the process its name.
    let path = Path::new(".").join(started_as());
    let mut arguments = env::args_os();
    Command::new(path).arg0(arguments.next().unwrap_or_default()).args(arguments).env(MARKER, "1").exec()
}

/// The path by which this process was started.
#[expect(unsafe_code, reason = "rustix does not find getauxval in a static binary")]
fn started_as() -> &'static OsStr {
    // SAFETY: Linux gives each process this string, which ends with a zero and lives as long as the process.
    OsStr::from_bytes(unsafe { CStr::from_ptr(libc::getauxval(libc::AT_EXECFN) as *const libc::c_char) }.to_bytes())
}

/// Returns true if [`exec`] has started this process.
pub fn has_happened() -> bool {
    env::var_os(MARKER).is_some()
}
