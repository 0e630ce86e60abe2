//! Runs an external program that decodes the data of entries. It reads one line of hex and prints one line for each
//! entry.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    thread,
};

use crate::error::{Context as _, Error, Result};

/// Every pipe takes this much without a reader.
const PIPE_BYTES_MIN: usize = 4096;

/// A running decoder. When this is dropped, the program's input is closed and its end is awaited.
#[derive(Debug)]
pub struct Decoder {
    name: String,
    child: Child,
    /// `None` after the input was closed.
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

impl Decoder {
    /// Starts a program. `command` is its name and its arguments, separated by spaces.
    pub fn start(command: &str) -> Result<Self> {
        let mut words = command.split_whitespace();
        let name = words.next().ok_or_else(|| Error::refused("a stream decoder has a name"))?.to_owned();
        let mut command = Command::new(&name);
        let mut child = command
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("run the decoder", Path::new(&name))?;
        let (input, output) = (child.stdin.take(), child.stdout.take().expect("invariant: the output is piped"));
        Ok(Self { name, child, input, output: BufReader::new(output) })
    }

    /// Sends the data of an entry to the program. Returns the status and the text that it prints.
    pub fn decode(&mut self, data: &[u8]) -> Result<(String, String)> {
        let path = Path::new(&self.name);
        let hex: String = data.iter().map(|byte| format!("{byte:02x}")).chain(["\n".to_owned()]).collect();
        let input = self.input.as_mut().expect("invariant: the input is open until the decoder goes");
        let mut line = String::new();
        let read = if hex.len() <= PIPE_BYTES_MIN {
            input.write_all(hex.as_bytes()).context("write to the decoder", path)?;
            self.output.read_line(&mut line)
        } else {
            // A program that prints while it reads would wait for us, and we for it.
            thread::scope(|scope| {
                let reading = scope.spawn(|| self.output.read_line(&mut line));
                input.write_all(hex.as_bytes()).context("write to the decoder", path)?;
                Ok::<_, Error>(reading.join().expect("invariant: reading a line does not panic"))
            })?
        };
        if read.context("read from the decoder", path)? == 0 {
            return Err(Error::refused(format!("the decoder {} ended", self.name)));
        }
        let line = line.trim_end_matches('\n');
        Ok(match line.split('|').collect::<Vec<_>>()[..] {
            [whole] => ("decoder output format is not right, print output anyway".to_owned(), whole.to_owned()),
            [status, data] => (status.to_owned(), data.to_owned()),
            [status, ref rest @ ..] => {
                let warning = "(*WARNING: data might contain deliminator used by etcd-dump-logs)";
                (format!("{status}{warning}"), rest.concat())
            }
            [] => unreachable!("a split has at least one part"),
        })
    }
}

impl Drop for Decoder {
    fn drop(&mut self) {
        // Closing the input tells the program to end. Its remaining output is not needed.
        drop(self.input.take());
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decoder_gets_hex_and_answers_with_a_status() {
        let mut cat = Decoder::start("cat").unwrap();
        let wrong = "decoder output format is not right, print output anyway".to_owned();
        assert_eq!(cat.decode(b"\x01\xff").unwrap(), (wrong, "01ff".to_owned()));
        assert_eq!(cat.decode(&vec![0; 1 << 20]).unwrap().1.len(), 2 << 20, "more than the pipes hold");
        let mut sed = Decoder::start("sed -u s/^/OK|/").unwrap();
        assert_eq!(sed.decode(b"a").unwrap(), ("OK".to_owned(), "61".to_owned()));
        assert!(Decoder::start("/nonexistent/decoder").is_err());
        assert!(Decoder::start("true").unwrap().decode(b"a").is_err());
    }
}
