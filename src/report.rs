//! The output of a command, and the functions that print it.

use std::{io, io::Write as _, ops::ControlFlow, process::ExitCode};

use crate::flags::{Problem, syntax};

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
    print_part(text).break_value().unwrap_or(ExitCode::SUCCESS)
}

/// Like [`print()`], for output that goes on. Breaks with the command's exit status if no more can be written.
pub(crate) fn print_part(text: &str) -> ControlFlow<ExitCode> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ControlFlow::Break(ExitCode::SUCCESS),
        Err(error) => {
            print_error(&format!("cannot write the output: {error}\n"));
            ControlFlow::Break(ExitCode::FAILURE)
        }
    }
}

/// Prints the report of a command and returns its exit status.
pub(crate) fn print_report(name: &str, report: &Report) -> ExitCode {
    let printed = print(&report.page);
    print_problems(name, &report.problems);
    if report.status == 0 { printed } else { ExitCode::from(report.status) }
}

/// Prints one line for each problem, and its hint in the next line.
pub(crate) fn print_problems(who: &str, problems: &[Problem]) {
    print_error(&format_problems(who, problems));
}

/// Warns about flags that were given but do not apply. They are no error, because scripts may have them.
pub(crate) fn warn_about_idle_flags(who: &str, flags: &[&str]) {
    print_problems(who, &flags.iter().copied().map(idle_flag_warning).collect::<Vec<_>>());
}

pub(crate) fn idle_flag_warning(flag: &str) -> Problem {
    Problem::new(format!("warning: --{flag} has no effect here"))
}

/// Control characters in arguments and variables are escaped, so that they cannot begin a line or move the cursor.
fn format_problems(who: &str, problems: &[Problem]) -> String {
    let prefix = if who.is_empty() { String::new() } else { format!("{who}: ") };
    let mut sentences = String::new();
    for (text, hint) in problems.iter().map(Problem::shown) {
        sentences += &format!("{prefix}{}\n", syntax::one_line(&text));
        if let Some(hint) = hint {
            sentences += &format!("  {}\n", syntax::one_line(&hint));
        }
    }
    sentences
}

/// Writes to stderr. Errors are ignored, because there is no other place to report them.
pub(crate) fn print_error(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_one_line_and_its_hint_another() {
        let problem = Problem::new("no \u{1b}[31msuch\nflag: é").hint("try\r\nthis");
        assert_eq!(format_problems("up", &[problem]), "up: no \\u{1b}[31msuch\\nflag: é\n  try\\r\\nthis\n");
    }

    #[test]
    fn passwords_are_hidden_in_the_text_and_in_the_hint() {
        let problem = Problem { text: "bad htp://u:pw@a".to_owned(), hint: Some("write http://u:pw@a".to_owned()) };
        assert_eq!(format_problems("", &[problem]), "bad htp://u:***@a\n  write http://u:***@a\n");
    }
}
