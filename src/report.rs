//! The output of a command, and the function that prints it.

use std::{io, io::Write as _, process::ExitCode};

use crate::flags::Problem;

/// The output of a command.
#[derive(Debug, Default)]
pub struct Report {
    /// The text for stdout.
    pub page: String,
    /// The errors for stderr.
    pub problems: Vec<Problem>,
    pub status: u8,
}

impl Report {
    pub(crate) fn page(page: impl Into<String>) -> Report {
        Report { page: page.into(), ..Report::default() }
    }

    pub(crate) fn failed(status: u8, problems: Vec<Problem>) -> Report {
        Report { problems, status, ..Report::default() }
    }
}

/// Writes to stdout. It is no error if the reader closes the pipe early, as `head` does.
pub(crate) fn print(text: &str) -> ExitCode {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}
