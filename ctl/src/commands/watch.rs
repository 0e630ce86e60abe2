//! `watch`: prints events, also of several watches at once, or runs a command for each event.

use std::{
    io::{self, BufRead as _},
    rc::Rc,
};

use bytes::Bytes;
use forebay_proto::{etcdserverpb::WatchCreateRequest, prefix_end};
use forebay_utl::gotext::quote;
use tokio::{
    sync::{broadcast, mpsc},
    task::spawn_blocking,
};

use super::{table::ROOT, txn};
use crate::{
    arguments::ParsedArguments,
    call::Call,
    client::{Client, WatchEvents, WatchMessage, WithoutLeader},
    outcome::{CommandResult, Failure, status},
    print::{Printer, event},
    process,
    screen::{self, Page, Style},
    spec::CommandPath,
};

const NUMBER: &str = "bad number of arguments";
const CONFLICT: &str = "bad number of arguments (found conflicting environment key)";

/// The watched keys, and the command to run for each event.
struct WatchArguments {
    create: WatchCreateRequest,
    command: Vec<Bytes>,
}

pub async fn run(call: Rc<Call>) -> CommandResult {
    let variable = |name: &str| {
        let found = call.environment.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
    };
    let keys = match (variable("ETCDCTL_WATCH_KEY"), variable("ETCDCTL_WATCH_RANGE_END")) {
        (None, Some(end)) => {
            let text = format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}");
            return Err(Failure::arguments(text));
        }
        (key, end) => key.into_iter().chain(end).map(Bytes::from).collect::<Vec<Bytes>>(),
    };
    if call.given.is("interactive") {
        return interactive(&call, &keys).await;
    }
    let asked = parse_arguments(&call.given, &keys)?;
    let client = call.client().await?;
    let (_progress, asks) = broadcast::channel(1);
    follow(client, asked, call.printer()?, asks).await?;
    Err(Failure::new(status::INTERRUPTED, "watch is canceled by the server"))
}

/// Reads the arguments. If they have no keys, the environment's are used.
fn parse_arguments(given: &ParsedArguments, from_environment: &[Bytes]) -> Result<WatchArguments, Failure> {
    let (own, command) = given.words.split_at(given.before_dashes.unwrap_or(given.words.len()));
    if given.before_dashes.is_some() && command.is_empty() {
        let text = "bad number of arguments (found separator --, but no commands)";
        return Err(Failure::arguments(text));
    }
    if !own.is_empty() && !from_environment.is_empty() {
        return Err(Failure::arguments(CONFLICT));
    }
    let keys = if own.is_empty() { from_environment } else { own };
    let Some(key) = keys.first() else { return Err(Failure::arguments(NUMBER)) };
    let is_prefix = given.is("prefix");
    let range_end = match keys {
        [_, _] if is_prefix => {
            return Err(Failure::arguments("`range_end` and `--prefix` are mutually exclusive"));
        }
        [_, end] => end.clone(),
        _ if is_prefix => prefix_end(key),
        _ => Bytes::new(),
    };
    if keys.len() > 2 {
        screen::print_hint(&format!("watching {} alone: a command stands behind --", String::from_utf8_lossy(key)));
    }
    let create = WatchCreateRequest {
        key: if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() },
        range_end,
        start_revision: given.int("rev"),
        progress_notify: given.is("progress-notify"),
        prev_kv: given.is("prev-kv"),
        ..WatchCreateRequest::default()
    };
    Ok(WatchArguments { create, command: command.to_vec() })
}

/// Prints events until the server ends the watch.
async fn follow(
    client: Rc<Client>,
    asked: WatchArguments,
    printer: Printer,
    progress: broadcast::Receiver<()>,
) -> CommandResult {
    let mut messages = WatchEvents::new(client, asked.create, WithoutLeader::End).read_ahead(progress);
    // The output of a command must follow the events that it ran for.
    let has_command = !asked.command.is_empty();
    let batch_max = if has_command { 1 } else { 256 };
    let write = if has_command { Page::print_or_warn } else { Page::print };
    let mut batch = Vec::new();
    while messages.recv_many(&mut batch, batch_max).await > 0 {
        // A full pipe must not block the thread that receives.
        let printing =
            spawn_blocking(move || batch.iter().try_for_each(|message| print(printer, message, write)).map(|()| batch));
        batch = printing.await.map_err(io::Error::other)??;
        for message in batch.drain(..) {
            execute(&asked.command, &message).await?;
        }
    }
    Ok(())
}

fn print(printer: Printer, message: &WatchMessage, write: fn(&Page) -> io::Result<()>) -> CommandResult {
    match &message.error {
        Some(error) => screen::print_error(&format!("watch was canceled ({error})")),
        None if message.response.events.is_empty() => {
            let mut page = Page::new(Style::stdout());
            page.line(format!("progress notify: {}", revision(message)));
            write(&page)?;
        }
        None => {}
    }
    Ok(write(&printer.page(message, Style::stdout())?)?)
}

fn revision(message: &WatchMessage) -> i64 {
    message.response.header.map_or(0, |header| header.revision)
}

/// Runs the command for each event, one after another.
async fn execute(command: &[Bytes], message: &WatchMessage) -> CommandResult {
    if command.is_empty() {
        return Ok(());
    }
    for happened in &message.response.events {
        let kv = happened.kv.clone().unwrap_or_default();
        let variables = vec![
            ("ETCD_WATCH_REVISION", revision(message).to_string().into()),
            ("ETCD_WATCH_EVENT_TYPE", format!("\"{}\"", event(happened)).into()),
            ("ETCD_WATCH_KEY", quote(&kv.key).into()),
            ("ETCD_WATCH_VALUE", quote(&kv.value).into()),
        ];
        if let Err(ended) = process::run(command, variables).await {
            let command: Vec<String> = command.iter().map(|word| quote(word)).collect();
            screen::print_error(&format!("command [{}] error ({})", command.join(" "), ended.text));
            return Err(Failure::already_printed());
        }
    }
    Ok(())
}

/// Reads watches from standard input, one on each line.
async fn interactive(call: &Rc<Call>, keys: &[Bytes]) -> CommandResult {
    let client = call.client().await?;
    let printer = call.printer()?;
    let (progress, _) = broadcast::channel(1);
    let (sender, mut lines) = mpsc::unbounded_channel();
    // This needs a separate thread, because a thread that reads from a terminal cannot be stopped.
    std::thread::spawn(move || {
        let mut input = io::stdin().lock();
        loop {
            let mut line = Vec::new();
            match input.read_until(b'\n', &mut line) {
                Ok(_) if line.last() == Some(&b'\n') => {
                    line.pop();
                    if sender.send(line).is_err() {
                        return;
                    }
                }
                _ => return,
            }
        }
    });
    let (failed, mut failures) = mpsc::unbounded_channel();
    loop {
        let line = tokio::select! {
            Some(failure) = failures.recv() => return Err(failure),
            line = lines.recv() => line,
        };
        let Some(line) = line else {
            return Err(Failure::new(status::INPUT, "error reading watch request line: EOF"));
        };
        let text = String::from_utf8_lossy(&line).into_owned();
        let words = txn::words(&line)?;
        match words.first().map(|word| &word[..]) {
            None => screen::print_error(&format!("Invalid command: {text} (watch and progress supported)")),
            Some(b"watch") if words.len() < 2 && keys.is_empty() => {
                screen::print_error(&format!("Invalid command {text} (command type or key is not provided)"));
            }
            Some(b"watch") => {
                let (path, rest) = CommandPath::root(&ROOT).find(words);
                let asked = match ParsedArguments::read(path, &rest) {
                    Ok(given) => parse_arguments(&given, keys)?,
                    Err(Failure::Usage { text, .. }) => return Err(Failure::arguments(text)),
                    Err(failure) => return Err(failure),
                };
                let following = follow(client.clone(), asked, printer, progress.subscribe());
                let failed = failed.clone();
                tokio::task::spawn_local(async move {
                    if let Err(failure) = following.await {
                        // This fails if another failure has already ended the command.
                        let _ = failed.send(failure);
                    }
                });
            }
            Some(b"progress") => {
                // This fails if there is no watch. Then there is no progress to request.
                let _ = progress.send(());
            }
            Some(_) => screen::print_error(&format!("Invalid command {text} (only support watch)")),
        }
    }
}
