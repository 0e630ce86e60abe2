//! Prints text, and protects terminals from control characters.
//!
//! In a pipe, every byte of a key or a value is printed unchanged. A terminal interprets some bytes as commands: they
//! could hide lines, change the title, or type input. So all output goes through [`Page`]. On a terminal, it escapes
//! control characters and bytes that are not text.

use std::{
    fmt::Write as _,
    io::{self, IsTerminal as _, Write as _},
    sync::Once,
    time::{Duration, Instant},
};

use rustix::io::Errno;

use crate::output_thread;

/// Settings for the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Style {
    pub is_terminal: bool,
    pub has_colour: bool,
}

impl Style {
    fn of(is_terminal: bool) -> Style {
        let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        Style { is_terminal, has_colour: is_terminal && !is_plain }
    }

    /// Returns the settings for standard output.
    pub fn stdout() -> Style {
        Style::of(io::stdout().is_terminal())
    }

    /// Returns the settings for standard error.
    pub fn stderr() -> Style {
        Style::of(io::stderr().is_terminal())
    }
}

/// Colours, named by their meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Colour {
    Key,
    Good,
    Bad,
    Quiet,
}

impl Colour {
    fn code(self) -> &'static str {
        match self {
            Colour::Key => "\x1b[36m",
            Colour::Good => "\x1b[32m",
            Colour::Bad => "\x1b[31m",
            Colour::Quiet => "\x1b[2m",
        }
    }
}

/// Text that will be printed.
#[derive(Clone, Debug, Default)]
pub struct Page {
    bytes: Vec<u8>,
    style: Style,
}

impl Page {
    pub fn new(style: Style) -> Page {
        Page { bytes: Vec::new(), style }
    }

    fn with_line(style: Style, text: &str) -> Page {
        let mut page = Page::new(style);
        page.line(text);
        page
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds any bytes. On a terminal, all control characters except line ends and tabs are escaped.
    pub fn add(&mut self, bytes: &[u8]) {
        match self.style.is_terminal {
            true => escape(bytes, &mut self.bytes),
            false => self.bytes.extend_from_slice(bytes),
        }
    }

    /// Adds any bytes in a colour.
    pub fn paint(&mut self, colour: Colour, bytes: &[u8]) {
        if self.style.has_colour {
            self.bytes.extend_from_slice(colour.code().as_bytes());
        }
        self.add(bytes);
        if self.style.has_colour {
            self.bytes.extend_from_slice(b"\x1b[0m");
        }
    }

    /// Adds text and ends the line.
    pub fn line(&mut self, text: impl AsRef<[u8]>) {
        self.add(text.as_ref());
        self.bytes.push(b'\n');
    }

    /// Prints the text to standard output, without a buffer.
    pub fn print(&self) -> io::Result<()> {
        let (out, mut rest) = (io::stdout().lock(), &self.bytes[..]);
        while !rest.is_empty() {
            match rustix::io::write(&out, rest) {
                Ok(written) => rest = &rest[written..],
                // Another process with the same pipe may have made it non-blocking.
                Err(Errno::AGAIN) => std::thread::sleep(Duration::from_millis(1)),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Like [`Page::print`], for a command whose work is more than its output. If the disk is full or the terminal is
    /// gone, it warns once and succeeds. A closed pipe is still an error.
    pub fn print_or_warn(&self) -> io::Result<()> {
        match self.print() {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| print_error(&format!("Warning: cannot write the output: {error}")));
                Ok(())
            }
            printed => printed,
        }
    }

    /// Prints the text to standard error. Errors are ignored.
    pub fn print_error(&self) {
        write_error(self.bytes.clone());
    }
}

/// Prints a line.
pub fn print_line(text: &str) -> io::Result<()> {
    Page::with_line(Style::stdout(), text).print()
}

/// Prints a line that only reports on a command's work. See [`Page::print_or_warn`].
pub fn print_report(text: &str) -> io::Result<()> {
    Page::with_line(Style::stdout(), text).print_or_warn()
}

/// Prints a line to standard error.
pub fn print_error(text: &str) {
    Page::with_line(Style::stderr(), text).print_error();
}

/// Prints a line for people to standard error. If standard error is not a terminal, nothing is printed, so scripts do
/// not see it.
pub fn print_hint(text: &str) {
    let style = Style::stderr();
    if style.is_terminal {
        let mut page = Page::new(style);
        page.paint(Colour::Quiet, text.as_bytes());
        page.line("");
        page.print_error();
    }
}

/// Writes to standard error, on the output thread if it runs. Errors are ignored.
fn write_error(bytes: Vec<u8>) {
    output_thread::run_detached(move || _ = io::stderr().lock().write_all(&bytes));
}

/// Escapes control characters and bytes that are not text.
fn escape(bytes: &[u8], out: &mut Vec<u8>) {
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if matches!(character, '\n' | '\t') || is_harmless(character) {
                out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            } else if character.is_ascii() {
                out.extend_from_slice(format!("\\x{:02x}", u32::from(character)).as_bytes());
            } else {
                out.extend_from_slice(character.escape_unicode().to_string().as_bytes());
            }
        }
        let mut hex = String::new();
        chunk.invalid().iter().for_each(|byte| write!(hex, "\\x{byte:02x}").expect("a string takes everything"));
        out.extend_from_slice(hex.as_bytes());
    }
}

/// Returns true if the character is neither a control character nor one that changes the text direction.
fn is_harmless(character: char) -> bool {
    !character.is_control()
        && !matches!(character, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Shows the progress of a long operation, in one line on standard error that is overwritten. It is only shown on a
/// terminal.
pub struct Progress {
    is_terminal: bool,
    is_drawn: bool,
    /// The time of the last update, or of the start.
    last: Instant,
}

/// Minimum time between two updates for small steps.
const REDRAW: Duration = Duration::from_millis(100);

impl Progress {
    pub fn new() -> Progress {
        Progress { is_terminal: io::stderr().is_terminal(), is_drawn: false, last: Instant::now() }
    }

    pub fn show(&mut self, text: &str) {
        if self.is_terminal {
            self.is_drawn = true;
            let mut page = Page::new(Style::stderr());
            page.add(text.as_bytes());
            write_error([b"\r\x1b[K", page.bytes()].concat());
        }
    }

    /// Shows a small step, unless the last update was just now.
    pub fn step(&mut self, text: impl FnOnce() -> String) {
        if self.is_terminal && self.last.elapsed() >= REDRAW {
            self.last = Instant::now();
            self.show(&text());
        }
    }

    /// Shows a progress bar with a text.
    pub fn part(&mut self, done: u64, all: u64, what: impl FnOnce() -> String) {
        const WIDTH: u64 = 30;
        let filled = (done.min(all) * WIDTH).checked_div(all).unwrap_or(0);
        let bar = "#".repeat(filled as usize) + &".".repeat((WIDTH - filled) as usize);
        self.step(|| format!("[{bar}] {}", what()));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_drawn {
            self.show("");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &[u8] = b"\x1b]0;title\x07 a\tb\r\n\xff\xc2\x9b31m\xe2\x80\xae \xc3\xa9 \x7f";

    #[test]
    fn a_pipe_gets_every_byte_as_it_is() {
        let mut page = Page::new(Style::default());
        page.paint(Colour::Key, HOSTILE);
        assert_eq!(page.bytes(), HOSTILE);
    }

    #[test]
    fn a_terminal_gets_no_control_character_but_line_ends_and_tabs() {
        let mut page = Page::new(Style { is_terminal: true, has_colour: false });
        page.add(HOSTILE);
        let shown = std::str::from_utf8(page.bytes()).expect("text");
        assert_eq!(shown, "\\x1b]0;title\\x07 a\tb\\x0d\n\\xff\\u{9b}31m\\u{202e} é \\x7f");
    }

    #[test]
    fn coloured_text_is_escaped() {
        let mut page = Page::new(Style { is_terminal: true, has_colour: true });
        page.paint(Colour::Bad, b"\x1b[0m");
        assert_eq!(page.bytes(), b"\x1b[31m\\x1b[0m\x1b[0m");
    }
}
