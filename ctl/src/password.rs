//! Reads passwords without showing them.

use std::io::{self, BufRead as _, Read as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};

use crate::outcome::Failure;

/// The character that Ctrl-C sends.
const INTERRUPT: u8 = 3;

/// Hides the input of a terminal until the value is dropped.
struct EchoGuard(Termios);

impl EchoGuard {
    /// Hides the input. Returns `None` if standard input is not a terminal, because there is nothing to hide.
    fn begin() -> Option<EchoGuard> {
        let shown = tcgetattr(io::stdin()).ok()?;
        let mut hidden = shown.clone();
        // Ctrl-C would end the process, and the terminal would stay in this mode. So it only ends the line.
        hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
        hidden.special_codes[SpecialCodeIndex::VEOL] = INTERRUPT;
        tcsetattr(io::stdin(), OptionalActions::Now, &hidden).ok()?;
        Some(EchoGuard(shown))
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // Ignore an error, because nothing can be done about it here.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Asks for a password, and reads it from the next line of standard input.
pub fn ask(prompt: &str) -> io::Result<String> {
    let mut out = io::stdout();
    out.write_all(prompt.as_bytes())?;
    out.flush()?;
    let hidden = EchoGuard::begin();
    let mut line = Vec::new();
    for byte in io::stdin().lock().bytes() {
        match byte? {
            b'\n' => break,
            INTERRUPT if hidden.is_some() => {
                drop(hidden);
                out.write_all(b"\n")?;
                return Err(io::Error::new(io::ErrorKind::Interrupted, "interrupted"));
            }
            byte => line.push(byte),
        }
    }
    drop(hidden);
    out.write_all(b"\n")?;
    Ok(String::from_utf8_lossy(&line).trim().to_owned())
}

/// Asks for a new password of a user twice, and compares both.
pub fn choose(user: &str) -> Result<String, Failure> {
    let ask =
        |prompt: &str| ask(prompt).map_err(|error| Failure::arguments(format!("failed to ask password: {error}")));
    let password = ask(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    if ask(&format!("Type password of {user} again for confirmation: "))? != password {
        return Err(Failure::arguments("given passwords are different"));
    }
    Ok(password)
}

/// Reads a password for scripts: the first word of standard input.
pub fn read() -> String {
    let mut line = String::new();
    // If there is no word, the password is empty, and the server refuses it.
    let _ = io::stdin().lock().read_line(&mut line);
    line.split_whitespace().next().unwrap_or_default().to_owned()
}
