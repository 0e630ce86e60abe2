//! `utl dump-logs`, or etcd-dump-logs: prints the entries of a WAL, or which users wrote how much.

use std::{
    io::{self, Write as _},
    path::PathBuf,
    thread,
    time::Duration,
};

use forebay_proto::raftpb::Entry;
use forebay_utl::{
    Error,
    logs::{self, Decoder, Filter, Log, LogSelection, Totals},
    table::OutputFormat,
};

use super::{
    arguments::{read, single_path, warn_if_set},
    outcome::{CommandResult, Failure, Out},
};
use crate::flags::table::{Flag, Slot};

/// The pause between two reads of a log with `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct DumpLogsSettings {
    start_snap: String,
    wal_dir: String,
    /// Empty if the flag is not given, which differs from 0.
    start_index: String,
    end_index: u64,
    entry_type: String,
    stream_decoder: String,
    raw: bool,
    follow: bool,
    top: bool,
    depth: u64,
}

impl Default for DumpLogsSettings {
    fn default() -> DumpLogsSettings {
        DumpLogsSettings {
            start_snap: String::new(),
            wal_dir: String::new(),
            start_index: String::new(),
            end_index: u64::MAX,
            entry_type: Filter::DEFAULT.to_owned(),
            stream_decoder: String::new(),
            raw: false,
            follow: false,
            top: false,
            depth: 2,
        }
    }
}

/// The flags of etcd-dump-logs, and ours.
#[rustfmt::skip]
pub fn flags() -> Vec<Flag<DumpLogsSettings>> {
    use Slot::{Bool, Text, Uint};
    const GROUP: &str = "utl dump-logs DIR";
    let flag = Flag::new;
    vec![
        flag(GROUP, "start-snap", Text(|s| &mut s.start_snap), "Snapshot file from which to begin. Default: the newest."),
        flag(GROUP, "start-index", Text(|s| &mut s.start_index), "The first index."),
        flag(GROUP, "end-index", Uint(|s| &mut s.end_index), "The index at which to stop. It is not printed."),
        flag(GROUP, "wal-dir", Text(|s| &mut s.wal_dir), "Directory of the log, if it is not in the data directory."),
        flag(GROUP, "entry-type", Text(|s| &mut s.entry_type), "Which entries: Normal, ConfigChange, InternalRaftRequest, Request, IRRRange, IRRPut, IRRDeleteRange, IRRTxn, IRRCompaction, IRRLeaseGrant, IRRLeaseRevoke, IRRLeaseCheckpoint, with commas."),
        flag(GROUP, "stream-decoder", Text(|s| &mut s.stream_decoder), "A program that decodes entries: it reads lines of hex, and writes STATUS|TEXT."),
        flag(GROUP, "raw", Bool(|s| &mut s.raw), "Print every record, including entries that were replaced."),
        flag(GROUP, "follow", Bool(|s| &mut s.follow), "Continue with new entries until interrupted. The member may be running."),
        flag(GROUP, "top", Bool(|s| &mut s.top), "Print the written bytes by prefix and user instead of entries."),
        flag(GROUP, "depth", Uint(|s| &mut s.depth), "Number of segments of a key that form a prefix for --top."),
    ]
}

pub(super) fn run(args: &[String], shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let mut settings = DumpLogsSettings::default();
    let data_dir = single_path("dump-logs", read(&flags(), &mut settings, args)?)?;
    let start_index = match &settings.start_index[..] {
        "" => None,
        text => {
            Some(text.parse().map_err(|_| Failure::usage(format!("--start-index: {text:?} is not a valid index")))?)
        }
    };
    let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let part = LogSelection {
        data_dir,
        wal_dir: given(&settings.wal_dir).map(PathBuf::from),
        start_index,
        end_index: settings.end_index,
        start_snap: given(&settings.start_snap),
    };
    logs::check(&part)?;
    if settings.raw {
        if part.start_snap.is_some() || settings.entry_type != Filter::DEFAULT || !settings.stream_decoder.is_empty() {
            return Err(Failure::usage("--start-snap, --entry-type and --stream-decoder are not supported with --raw"));
        }
        warn_if_set(&[("follow", settings.follow), ("top", settings.top), ("end-index", part.end_index != u64::MAX)]);
        let from = part.start_index.unwrap_or(0);
        return Ok(logs::raw(&part.wal_dir(), from, &mut |line| Ok(writeln!(out, "{line}")?))?);
    }
    let filter = Filter::read(&settings.entry_type)?;
    let log = Log::open(&part)?;
    if settings.top { top(log, &filter, &settings, shape, out) } else { entries(log, &filter, &settings, out) }
}

/// Prints how much each prefix and user wrote.
fn top(mut log: Log, filter: &Filter, settings: &DumpLogsSettings, shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let mut totals = Totals::new(usize::try_from(settings.depth).unwrap_or(usize::MAX));
    let print = |totals: &Totals, out: Out<'_>| {
        let text = if shape == OutputFormat::Json { totals.json() } else { totals.table() };
        out.write_all(text.as_bytes()).and_then(|()| out.flush())
    };
    log.entries(&mut |entry| {
        if filter.wants(entry) {
            totals.count(entry);
        }
        Ok(())
    })?;
    print(&totals, out)?;
    if !settings.follow {
        return Ok(());
    }
    loop {
        let mut counted = false;
        poll_new_entries(&mut log, &mut |entry| {
            if filter.wants(entry) {
                totals.count(entry);
                counted = true;
            }
            Ok(())
        })?;
        if counted {
            out.write_all(b"\n")?;
            print(&totals, out)?;
        }
    }
}

/// Prints entries as etcd-dump-logs does.
fn entries(mut log: Log, filter: &Filter, settings: &DumpLogsSettings, out: Out<'_>) -> CommandResult {
    let command = &settings.stream_decoder;
    let mut decoder = (!command.is_empty()).then(|| Decoder::start(command)).transpose()?;
    out.write_all(log.head(decoder.is_some()).as_bytes())?;
    let mut count = 0;
    let mut print = |entry: &Entry, out: Out<'_>| -> Result<(), Error> {
        if !filter.wants(entry) {
            return Ok(());
        }
        count += 1;
        write!(out, "{}", logs::line(entry))?;
        if let Some(decoder) = &mut decoder {
            let (status, data) = decoder.decode(entry.data.as_deref().unwrap_or_default())?;
            write!(out, "\t{status}\t{data}")?;
        }
        Ok(writeln!(out)?)
    };
    log.entries(&mut |entry| print(entry, out))?;
    if settings.follow {
        loop {
            out.flush()?;
            poll_new_entries(&mut log, &mut |entry| print(entry, out))?;
        }
    }
    if log.is_torn() {
        // etcd reports this as an unexpected end of file. Both servers repair it at the next start.
        let _ = writeln!(io::stderr(), "the log ends with an incomplete record: it is torn, or still being written");
    }
    Ok(out.write_all(logs::foot(&settings.entry_type, count).as_bytes())?)
}

/// Reads entries that were written since the last read. A record that is still being written may look damaged, so a
/// failed read is repeated once.
fn poll_new_entries(log: &mut Log, visit: &mut dyn FnMut(&Entry) -> Result<(), Error>) -> CommandResult {
    thread::sleep(POLL_INTERVAL);
    let mut seen = 0u64;
    let looked = log.more(&mut |entry| {
        seen += 1;
        visit(entry)
    });
    let Err(Error::Wal(_)) = looked else { return Ok(looked?) };
    thread::sleep(POLL_INTERVAL);
    let mut again = 0u64;
    Ok(log.more(&mut |entry| {
        again += 1;
        if again > seen { visit(entry) } else { Ok(()) }
    })?)
}
