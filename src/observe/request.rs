//! Sends one HTTP request to a gateway. HTTP/1.0 is enough, because there the response ends with the connection.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpStream, ToSocketAddrs as _},
    time::Duration,
};

use serde::Deserialize;

use crate::flags::Problem;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a GET and returns the whole response.
pub(super) fn get(endpoint: &str, page: &str) -> Result<String, Problem> {
    let mut reader = exchange(endpoint, "GET", page, "", CONNECT_TIMEOUT)?;
    let mut text = String::new();
    reader.read_to_string(&mut text).map_err(|error| failed(endpoint, &error.to_string()))?;
    Ok(text)
}

/// How long a gateway may take to try a policy.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a POST and returns the whole response.
pub(super) fn post(endpoint: &str, page: &str, text: &str) -> Result<String, Problem> {
    let mut reader = exchange(endpoint, "POST", page, text, TRIAL_TIMEOUT)?;
    let mut answer = String::new();
    reader.read_to_string(&mut answer).map_err(|error| failed(endpoint, &error.to_string()))?;
    Ok(answer)
}

/// Sends a GET and returns the response as a stream.
pub(super) fn stream(endpoint: &str, page: &str) -> Result<BufReader<TcpStream>, Problem> {
    let reader = exchange(endpoint, "GET", page, "", CONNECT_TIMEOUT)?;
    reader.get_ref().set_read_timeout(None).map_err(|error| failed(endpoint, &error.to_string()))?;
    Ok(reader)
}

fn exchange(
    endpoint: &str,
    method: &str,
    page: &str,
    body: &str,
    timeout: Duration,
) -> Result<BufReader<TcpStream>, Problem> {
    let mut addresses = endpoint.to_socket_addrs().map_err(|error| failed(endpoint, &error.to_string()))?;
    let address = addresses.next().ok_or_else(|| failed(endpoint, "the host name has no address"))?;
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(timeout))?;
        let length = body.len();
        write!(stream, "{method} /forebay/v1/{page} HTTP/1.0\r\nHost: {address}\r\n")?;
        write!(stream, "Content-Length: {length}\r\n{}\r\n{body}", authorization())?;
        let mut reader = BufReader::new(stream);
        let mut status = String::new();
        reader.read_line(&mut status)?;
        let mut header = String::from("-");
        while !header.trim().is_empty() {
            header.clear();
            reader.read_line(&mut header)?;
        }
        Ok((status, reader))
    };
    let (status, mut reader) = exchange().map_err(|error: std::io::Error| failed(endpoint, &error.to_string()))?;
    if status.split(' ').nth(1) == Some("200") {
        return Ok(reader);
    }
    let mut text = String::new();
    let _ = reader.read_to_string(&mut text);
    Err(with_hint(format!("{endpoint} answered {} {}", status.trim(), text.trim())))
}

/// Returns the header with the admin token, or nothing if `FOREBAY_ADMIN_TOKEN` is not set.
pub(crate) fn authorization() -> String {
    let token = std::env::var("FOREBAY_ADMIN_TOKEN").unwrap_or_default();
    if token.is_empty() { token } else { format!("Authorization: Bearer {}\r\n", token.trim()) }
}

fn failed(endpoint: &str, error: &str) -> Problem {
    with_hint(format!("no answer from {endpoint}: {error}"))
}

fn with_hint(text: String) -> Problem {
    Problem::new(text).hint(
        "give the client or metrics port of a local gateway, without TLS: --endpoint=127.0.0.1:2379. For a \
             remote gateway, or one with --admin-token-file, set FOREBAY_ADMIN_TOKEN to its admin token",
    )
}

/// Parses a gateway's response.
pub(super) fn parse_json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, Problem> {
    serde_json::from_str(text).map_err(|error| {
        Problem::new(format!("cannot parse the gateway's response: {error}"))
            .hint("check that the gateway is not older than this command")
    })
}
