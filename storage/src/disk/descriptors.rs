//! Waits for a free file descriptor.
//!
//! Connections and files share one limit. A member ends if it cannot create its next file, so a burst of connections
//! must only delay that.

use std::{io, thread, time::Duration};

use rustix::io::Errno;

/// The time between two attempts.
const PAUSE: Duration = Duration::from_millis(2);
/// The attempts after the first. They take ten seconds, which is longer than a forwarded request keeps its connection.
const RETRIES: u32 = 5_000;

/// Calls `open` until it finds a free descriptor, or for ten seconds.
pub(super) fn with_descriptor<T>(open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    retry(RETRIES, open)
}

fn retry<T>(retries: u32, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for attempt in 0..retries {
        match open() {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
                if attempt == 0 {
                    tracing::warn!(%error, "waiting for a free file descriptor; raise the limit of open files");
                }
                thread::sleep(PAUSE);
            }
            result => return result,
        }
    }
    open()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result if the attempts fail with these errors and then succeed.
    fn after(errors: &[Errno]) -> Result<(), Option<Errno>> {
        let mut errors = errors.iter();
        let open = || errors.next().map_or(Ok(()), |errno| Err((*errno).into()));
        retry(2, open).map_err(|error| Errno::from_io_error(&error))
    }

    #[test]
    fn only_a_lack_of_descriptors_is_tried_again_and_not_forever() {
        assert_eq!(after(&[Errno::MFILE, Errno::NFILE]), Ok(()));
        assert_eq!(after(&[Errno::MFILE; 3]), Err(Some(Errno::MFILE)));
        assert_eq!(after(&[Errno::NOENT]), Err(Some(Errno::NOENT)));
    }
}
