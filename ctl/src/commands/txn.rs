//! `txn`: reads conditions and operations from standard input, one on each line.

use std::{
    io::{self, BufRead as _},
    rc::Rc,
};

use bytes::Bytes;
use forebay_proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use super::{kv, table::ROOT};
use crate::{
    arguments::ParsedArguments,
    call::{Call, without_timeout},
    client::{RetryPolicy, stubs},
    go,
    outcome::{CommandResult, Failure, status},
    screen,
    spec::CommandPath,
};

pub async fn run(call: Rc<Call>) -> CommandResult {
    if !call.given.words.is_empty() {
        return Err(Failure::arguments("txn command does not accept argument"));
    }
    let client = call.client().await?;
    let prompt = |text: &str| if call.given.is("interactive") { screen::print_line(text) } else { Ok(()) };
    prompt("compares:")?;
    let compare = part().await?.iter().map(|line| condition(line)).collect::<Result<_, Failure>>()?;
    prompt("success requests (get, put, del):")?;
    let success = operations(&part().await?).await?;
    prompt("failure requests (get, put, del):")?;
    let failure = operations(&part().await?).await?;
    let ask = TxnRequest { compare, success, failure };
    let send = async |channel, ask| stubs::kv(channel).txn(ask).await;
    call.print(&without_timeout(client.call(RetryPolicy::Never, None, ask, send)).await?)
}

fn wrong(text: String) -> Failure {
    Failure::new(status::INPUT, text)
}

/// Reads a part on another thread, so that the client notices a lost connection while a person types.
async fn part() -> Result<Vec<Vec<u8>>, Failure> {
    tokio::task::spawn_blocking(read_part).await.map_err(io::Error::other)?
}

/// Reads lines until an empty one.
fn read_part() -> Result<Vec<Vec<u8>>, Failure> {
    let mut lines = Vec::new();
    loop {
        let mut line = Vec::new();
        io::stdin().lock().read_until(b'\n', &mut line).map_err(|error| wrong(error.to_string()))?;
        if line.last() != Some(&b'\n') {
            return Err(wrong("EOF".to_owned()).hint("Each of the three parts ends with an empty line."));
        }
        match line.trim_ascii() {
            [] => return Ok(lines),
            text => lines.push(text.to_vec()),
        }
    }
}

/// Reads a string like Go's `%q` in a scan: after spaces, in double quotes or in backquotes. Also returns the rest.
fn scan_quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let text = text.trim_ascii_start();
    let Some(raw) = text.strip_prefix(b"`") else { return go::unquote(text) };
    let end = raw.iter().position(|byte| *byte == b'`')?;
    Some((raw[..end].to_vec(), &raw[end + 1..]))
}

/// Parses a condition such as `mod("key") > "0"`.
fn condition(line: &[u8]) -> Result<Compare, Failure> {
    const QUOTES: &str = "Write it as mod(\"key\") = \"5\", with both quotes.";
    let text = String::from_utf8_lossy(line);
    let malformed = |why: &str| wrong(format!("malformed comparison: {text}{why}"));
    let Some(open) = line.iter().position(|byte| *byte == b'(') else {
        return Err(malformed("").hint(QUOTES));
    };
    let (target, rest) = (String::from_utf8_lossy(&line[..open]).into_owned(), &line[open + 1..]);
    let (key, rest) = scan_quoted(rest).unwrap_or((Vec::new(), b""));
    let rest = rest.strip_prefix(b")").unwrap_or_default().trim_ascii_start();
    let (sign, rest) = rest.split_at(rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len()));
    let sign = String::from_utf8_lossy(sign).into_owned();
    let Some((value, _)) = scan_quoted(rest) else {
        let key = forebay_utl::gotext::quote(&key);
        return Err(malformed(&format!("; got {target}({key}) {sign} \"\"")).hint(QUOTES));
    };
    let result = match sign.as_str() {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(malformed(&format!(" (unknown operator {sign})")).hint("There are =, !=, > and <.")),
    };
    let number = |radix| {
        let value = String::from_utf8_lossy(&value);
        go::parse_int_radix(&value, radix).map_err(|_| wrong(format!("invalid txn compare request: {text}")))
    };
    let (target, union) = match target.as_str() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        // Lease IDs are hexadecimal, as in all other commands.
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => {
            return Err(malformed(&format!(" (unknown target {target})"))
                .hint("There are create, mod, version, value and lease."));
        }
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        range_end: Bytes::new(),
    })
}

async fn operations(lines: &[Vec<u8>]) -> Result<Vec<RequestOp>, Failure> {
    let mut operations = Vec::new();
    for line in lines {
        operations.push(RequestOp { request: Some(operation(line).await?) });
    }
    Ok(operations)
}

/// Parses an operation such as `put key value`, with the flags of that command.
async fn operation(line: &[u8]) -> Result<Request, Failure> {
    let text = String::from_utf8_lossy(line);
    let words = words(line)?;
    if words.len() < 2 {
        return Err(wrong(format!("invalid txn compare request: {text}")));
    }
    let unknown =
        || wrong(format!("invalid txn request: {text}")).hint("There are get, put and del, with their flags.");
    let (path, rest) = CommandPath::root(&ROOT).find(words);
    let given = ParsedArguments::read(path, &rest).map_err(|_| unknown())?;
    match given.path.names()[..] {
        [_, "get"] => Ok(Request::RequestRange(kv::range(&given)?)),
        // The rest of standard input belongs to the transaction, so it cannot be the value.
        [_, "put"] => Ok(Request::RequestPut(kv::put_request(&given, io::empty())?)),
        [_, "del"] => Ok(Request::RequestDeleteRange(kv::delete_request(&given).await?)),
        _ => Err(unknown()),
    }
}

/// Splits a line into words. Words in quotes may contain spaces.
pub fn words(line: &[u8]) -> Result<Vec<Bytes>, Failure> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.first() {
        let closing = |rest: &[u8]| rest[1..].iter().position(|byte| *byte == b'\'');
        match first {
            byte if byte.is_ascii_whitespace() => rest = &rest[1..],
            b'\'' => match closing(rest) {
                Some(end) => {
                    words.push(Bytes::copy_from_slice(&rest[1..=end]));
                    rest = &rest[end + 2..];
                }
                None => rest = &rest[1..],
            },
            b'"' => match quoted_len(rest) {
                Some(len) => {
                    let (word, _) = go::unquote(&rest[..len]).ok_or_else(|| wrong("invalid syntax".to_owned()))?;
                    words.push(word.into());
                    rest = &rest[len..];
                }
                None => rest = &rest[1..],
            },
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                words.push(Bytes::copy_from_slice(&rest[..end]));
                rest = &rest[end..];
            }
        }
    }
    Ok(words)
}

/// Returns the length of a string in double quotes, including the quotes.
fn quoted_len(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    while let Some(byte) = text.get(at) {
        match byte {
            b'\\' => at += 2,
            b'"' => return Some(at + 1),
            _ => at += 1,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_into_words_as_in_etcdctl() {
        let words = |line: &str| -> Vec<String> {
            let words = words(line.as_bytes()).unwrap_or_else(|_| panic!("{line}"));
            words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect()
        };
        assert_eq!(
            words(r#"put key1 "overwrote \"it\"" 'a b' c"d"#),
            ["put", "key1", "overwrote \"it\"", "a b", "c\"d"]
        );
        assert_eq!(words(r#"  a "open b"#), ["a", "open", "b"]);
        assert_eq!(words("''"), [""]);
    }

    #[test]
    fn conditions_name_a_target_an_operator_and_a_value() {
        let compare = condition(br#"mod("k\x00") > "0""#).unwrap_or_else(|_| panic!("a condition"));
        assert_eq!((&compare.key[..], compare.target_union), (&b"k\0"[..], Some(TargetUnion::ModRevision(0))));
        let compare = condition(br#"value( `k\n`) = `{"a":1}`"#).unwrap_or_else(|_| panic!("a condition"));
        let value = TargetUnion::Value(Bytes::from_static(br#"{"a":1}"#));
        assert_eq!((&compare.key[..], compare.target_union), (&br"k\n"[..], Some(value)));
        for (line, text) in [
            (r#"mod"k""#, r#"malformed comparison: mod"k""#),
            (r#"mod("k") > 0"#, r#"malformed comparison: mod("k") > 0; got mod("k") > """#),
            (r#"foo("k") = "0""#, r#"malformed comparison: foo("k") = "0" (unknown target foo)"#),
            (r#"ver("k") = "x""#, r#"invalid txn compare request: ver("k") = "x""#),
        ] {
            let Err(Failure::Failed { status: 3, text: found, .. }) = condition(line.as_bytes()) else {
                panic!("{line}");
            };
            assert_eq!(found, text);
        }
    }
}
