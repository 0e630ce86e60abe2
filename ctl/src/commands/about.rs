//! Commands that need no server: completions, flags, help and the version.

use std::rc::Rc;

use super::ROOT;
use crate::{
    call::Call,
    completion, help,
    outcome::{CommandResult, Failure},
    screen,
    spec::CommandPath,
};

pub async fn completion(call: Rc<Call>) -> CommandResult {
    let words = call.given.texts();
    let [shell] = &words[..] else {
        let text = format!("accepts 1 arg(s), received {}", words.len());
        return Err(Failure::usage(text, &call.given.path));
    };
    let Some(script) = completion::script(shell, ROOT.name) else {
        let called = call.given.path.full_name(&call.host.program);
        return Err(Failure::usage(format!("invalid argument {shell:?} for {called:?}"), &call.given.path));
    };
    Ok(screen::print_line(script.trim_end())?)
}

pub async fn options(call: Rc<Call>) -> CommandResult {
    Ok(screen::print_line(help::options(&call.host.program, &call.given.path).trim_end())?)
}

pub async fn help(call: Rc<Call>) -> CommandResult {
    let (path, rest) = CommandPath::root(&ROOT).find(call.given.words.clone());
    if rest.is_empty() {
        return Ok(screen::print_line(help::page(&call.host.program, &path).trim_end())?);
    }
    Err(Failure::unknown(&call.host.program, &path, &String::from_utf8_lossy(&rest[0])))
}

pub async fn version(call: Rc<Call>) -> CommandResult {
    let [release, api] = call.host.versions;
    Ok(screen::print_line(&format!("etcdctl version: {release}\nAPI version: {api}"))?)
}
