//! Writes lines to one output from a thread of its own, so that a full pipe or a stalled disk stops no request.
//!
//! While the output is quick, a caller waits until its line is written, so the line survives a crash that follows.
//! Otherwise lines are queued, and those that do not fit are counted and dropped. So are lines that cannot be written.

use std::{
    io::{self, Write},
    mem,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

/// How long a caller waits for its line. An output that takes longer is slow.
const WAIT_MAX: Duration = Duration::from_millis(25);
/// Lines are dropped while this many bytes are queued.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// An output and its thread. The thread ends when this is dropped and all lines are written.
pub(super) struct QueuedOutput(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<LineQueue>,
    line_added: Condvar,
    lines_written: Condvar,
}

#[derive(Default)]
struct LineQueue {
    lines: Vec<String>,
    bytes: usize,
    /// The number of lines that were dropped after those in `lines`.
    dropped: u64,
    /// The number of lines that were ever queued, and ever written.
    added: u64,
    written: u64,
    is_slow: bool,
    is_closed: bool,
}

impl QueuedOutput {
    /// Starts the thread. `writer` must have no buffer. `gap_line` returns the line that stands for a number of dropped
    /// lines.
    pub(super) fn start(
        writer: impl Write + Send + 'static,
        gap_line: impl Fn(u64) -> String + Send + 'static,
    ) -> io::Result<QueuedOutput> {
        let output = QueuedOutput(Arc::default());
        let shared = Arc::clone(&output.0);
        thread::Builder::new().name("log".to_owned()).spawn(move || shared.write_lines(writer, gap_line))?;
        Ok(output)
    }

    pub(super) fn write(&self, line: String) {
        let mut queue = self.0.queue.lock();
        if queue.bytes >= QUEUE_BYTES_MAX {
            queue.dropped += 1;
            return;
        }
        queue.bytes += line.len();
        queue.lines.push(line);
        queue.added += 1;
        self.0.line_added.notify_one();
        if !queue.is_slow {
            let own = queue.added;
            self.0.lines_written.wait_while_for(&mut queue, |queue| queue.written < own, WAIT_MAX);
            queue.is_slow |= queue.written < own;
        }
    }

    /// Waits until all lines are written, but not longer than `limit`.
    pub(super) fn flush(&self, limit: Duration) {
        self.0.lines_written.wait_while_for(&mut self.0.queue.lock(), |queue| queue.written < queue.added, limit);
    }
}

impl Drop for QueuedOutput {
    fn drop(&mut self) {
        self.0.queue.lock().is_closed = true;
        self.0.line_added.notify_one();
    }
}

impl Shared {
    fn write_lines(&self, writer: impl Write, gap_line: impl Fn(u64) -> String) {
        let mut writer = GapWriter { writer, gap_line, lost: 0, unwritten: Vec::new() };
        loop {
            let mut queue = self.queue.lock();
            self.line_added.wait_while(&mut queue, |queue| queue.lines.is_empty() && !queue.is_closed);
            if queue.lines.is_empty() {
                return;
            }
            let (lines, dropped, added) = (mem::take(&mut queue.lines), mem::take(&mut queue.dropped), queue.added);
            queue.bytes = 0;
            drop(queue);
            let began = Instant::now();
            lines.into_iter().for_each(|line| writer.write(line));
            if dropped > 0 {
                writer.lost += dropped;
                writer.report_gap();
            }
            let mut queue = self.queue.lock();
            (queue.written, queue.is_slow) = (added, began.elapsed() > WAIT_MAX);
            self.lines_written.notify_all();
        }
    }
}

/// Writes whole lines. After a failure, such as a full disk, it reports how many were lost.
struct GapWriter<W, G> {
    writer: W,
    gap_line: G,
    lost: u64,
    /// The rest of a line whose beginning is written. It comes first, so that each line of the log can be parsed.
    unwritten: Vec<u8>,
}

impl<W: Write, G: Fn(u64) -> String> GapWriter<W, G> {
    fn write(&mut self, line: String) {
        self.report_gap();
        if self.lost > 0 || !self.begin(line) {
            self.lost += 1;
        }
    }

    fn report_gap(&mut self) {
        if self.lost > 0 && self.begin((self.gap_line)(self.lost)) {
            self.lost = 0;
        }
    }

    /// Returns true if at least the beginning of the line was written.
    fn begin(&mut self, line: String) -> bool {
        self.write_unwritten();
        if !self.unwritten.is_empty() {
            return false;
        }
        let len = line.len();
        self.unwritten = line.into_bytes();
        self.write_unwritten();
        let has_begun = self.unwritten.len() < len;
        if !has_begun {
            self.unwritten.clear();
        }
        has_begun
    }

    fn write_unwritten(&mut self) {
        while !self.unwritten.is_empty() {
            match self.writer.write(&self.unwritten) {
                Ok(len @ 1..) => drop(self.unwritten.drain(..len)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // An error while writing the log cannot be reported anywhere.
                _ => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_full_disk_the_cut_line_is_completed_and_the_lost_ones_are_counted() {
        let (mut full, mut freed) = ([0; 6], [0; 16]);
        let gap_line = |lost| format!("lost {lost}\n");
        let mut log = GapWriter { writer: &mut full[..], gap_line, lost: 0, unwritten: Vec::new() };
        ["one\n", "two\n", "three\n", "four\n"].into_iter().for_each(|line| log.write(line.to_owned()));
        log.writer = &mut freed;
        log.write("eleven\n".to_owned());
        assert_eq!([&full[..], &freed].concat(), b"one\ntwo\nlost 2\neleven\n");
    }

    #[test]
    fn a_pipe_that_nobody_reads_stops_no_caller_and_the_dropped_lines_are_counted() {
        const LINES: usize = 20_000;
        let (reader, writer) = io::pipe().expect("a pipe");
        let output = QueuedOutput::start(writer, |dropped| format!("dropped {dropped}\n")).expect("a thread");
        let began = Instant::now();
        (0..LINES).for_each(|number| output.write(format!("{number:01000}\n")));
        output.flush(WAIT_MAX);
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
        drop(output);

        let text = io::read_to_string(reader).expect("the lines");
        assert!(text.len() < 3 * QUEUE_BYTES_MAX, "{} bytes were kept", text.len());
        let mut next = 0;
        for line in text.lines() {
            match line.strip_prefix("dropped ") {
                Some(dropped) => next += dropped.parse::<usize>().expect("a number"),
                None => {
                    assert_eq!(line.parse(), Ok(next));
                    next += 1;
                }
            }
        }
        assert_eq!(next, LINES, "each line is written or counted");
    }
}
