//! Golden tests in `testdata/http/*.txt`: requests follow `>`, and responses follow `<`.
//!
//! A request has a request line without the protocol version, headers, and a body after an empty
//! line. The runner adds `Host` and `Content-Length`. `{a*30}` stands for thirty times `a`, and
//! `\xNN` for a byte. Set `REWRITE=1` to regenerate the responses, then review them.
//! HTTP/1.1 and HTTP/2 must give the same responses.

use std::fmt::Write as _;
use std::path::Path;

use http::Version;

use super::fake::FakeNode;
use super::http2_client::Http2Client;
use super::raw::RawResponse;
use super::{ClientLimits, TestServer};

/// A longer body is written to the file as `...`.
const BODY_SHOWN_MAX: usize = 1000;

#[tokio::test]
async fn responses_match_the_golden_files() {
    check_golden_files(Version::HTTP_11).await;
    check_golden_files(Version::HTTP_2).await;
}

async fn check_golden_files(version: Version) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/http");
    let mut names: Vec<_> =
        std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.sort();
    assert!(!names.is_empty(), "no golden files in {}", dir.display());
    for path in names {
        let text = std::fs::read_to_string(&path).unwrap();
        let fake = if path.ends_with("uninitialised.txt") {
            FakeNode::uninitialised()
        } else {
            FakeNode::bootstrapped()
        };
        let server = TestServer::start(fake, ClientLimits::default()).await;
        let got = run_requests(&server, version, &text).await;
        if version == Version::HTTP_11 && std::env::var_os("REWRITE").is_some() {
            std::fs::write(&path, &got).unwrap();
            continue;
        }
        for (number, (got, want)) in got.lines().zip(text.lines()).enumerate() {
            assert_eq!(got, want, "{}:{} over {version:?}", path.display(), number + 1);
        }
        assert_eq!(got, text, "{} has a different length", path.display());
    }
}

/// Runs the requests in `text`, and returns the text with the actual responses.
async fn run_requests(server: &TestServer, version: Version, text: &str) -> String {
    let mut out = String::new();
    let mut request: Vec<&str> = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('<')).chain([""]) {
        if let Some(part) = line.strip_prefix('>') {
            request.push(part.strip_prefix(' ').unwrap_or(part));
            writeln!(out, "{line}").unwrap();
            continue;
        }
        if !request.is_empty() {
            let response = exchange(server, version, &request).await;
            show(&response, &mut out);
            request.clear();
        }
        writeln!(out, "{line}").unwrap();
    }
    let kept = out.trim_end_matches('\n').len();
    out.truncate(kept);
    out.push('\n');
    out
}

async fn exchange(server: &TestServer, version: Version, request: &[&str]) -> RawResponse {
    let mut parts = request.splitn(2, |line| line.is_empty());
    let head = parts.next().unwrap();
    let body: Vec<Vec<u8>> =
        parts.next().unwrap_or_default().iter().map(|line| expand(line)).collect();
    let body = body.join(&b'\n');
    let (line, headers) = head.split_first().unwrap();

    // An HTTP/2 client cannot send a target with a fragment or with raw bytes.
    let text = String::from_utf8_lossy(&expand(line)).into_owned();
    if version == Version::HTTP_2 && text.is_ascii() && !text.contains('#') {
        let mut headers: Vec<Vec<u8>> = headers.iter().map(|header| expand(header)).collect();
        headers.push(format!("content-length: {}", body.len()).into_bytes());
        let headers: Vec<&[u8]> = headers.iter().map(Vec::as_slice).collect();

        let client = Http2Client::connect(server).await;
        return client.begin(&text, &headers).finish(&body).response().await;
    }

    let mut bytes = expand(line);
    bytes.extend_from_slice(b" HTTP/1.1\r\nHost: t\r\n");
    for header in headers {
        bytes.extend(expand(header));
        bytes.extend_from_slice(b"\r\n");
    }
    if !body.is_empty() {
        bytes.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
    }
    bytes.extend_from_slice(b"\r\n");
    bytes.extend(body);

    let mut connection = server.connect().await;
    connection.send(bytes).await;
    connection.response(line.starts_with("HEAD")).await
}

fn expand(line: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = line;
    while let Some(character) = rest.chars().next() {
        if let Some((text, count, after)) = repetition(rest) {
            bytes.extend(text.repeat(count).into_bytes());
            rest = after;
        } else if let Some(digits) = rest.strip_prefix("\\x") {
            bytes.push(u8::from_str_radix(&digits[..2], 16).unwrap());
            rest = &digits[2..];
        } else {
            bytes.extend(character.to_string().into_bytes());
            rest = &rest[character.len_utf8()..];
        }
    }
    bytes
}

/// Parses a leading `{text*count}`.
fn repetition(rest: &str) -> Option<(&str, usize, &str)> {
    let (inside, after) = rest.strip_prefix('{')?.split_once('}')?;
    let (text, count) = inside.split_once('*')?;
    Some((text, count.parse().ok()?, after))
}

fn show(response: &RawResponse, out: &mut String) {
    writeln!(out, "< {}", response.status).unwrap();
    let mut headers = response.headers.clone();
    headers.sort();
    let is_long = response.body.len() > BODY_SHOWN_MAX;
    for (name, value) in headers {
        let is_variable = name == "date" || (is_long && name == "content-length");
        if !is_variable {
            writeln!(out, "< {name}: {value}").unwrap();
        }
    }
    if is_long {
        writeln!(out, "<\n< ...").unwrap();
    } else if !response.body.is_empty() {
        writeln!(out, "<").unwrap();
        for line in String::from_utf8_lossy(&response.body).lines() {
            writeln!(out, "< {line}").unwrap();
        }
    }
}
