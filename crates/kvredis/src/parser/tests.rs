use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const LIMITS: ParserLimits =
    ParserLimits { argument_bytes_max: 1000, request_bytes_max: 3 * (1000 + ARGUMENT_OVERHEAD) };

fn command(words: &[&str]) -> Request {
    Request::Command(words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect())
}

fn encode(arguments: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        bytes.extend(format!("${}\r\n", argument.len()).bytes());
        bytes.extend(argument);
        bytes.extend(b"\r\n");
    }
    bytes
}

/// Parses all requests from input that arrives in pieces.
fn read<'a>(
    pieces: impl IntoIterator<Item = &'a [u8]>,
    mut parser: Parser,
) -> Result<Vec<Request>, ProtocolError> {
    let (mut input, mut requests) = (BytesMut::new(), Vec::new());
    for piece in pieces {
        input.extend_from_slice(piece);
        while let Some(request) = parser.next(&mut input)? {
            requests.push(request);
        }
        let held = parser.held_bytes();
        assert!(held <= LIMITS.request_bytes_max, "{held} bytes are held");
    }
    Ok(requests)
}

fn read_all(input: &str) -> Result<Vec<Request>, ProtocolError> {
    read([input.as_bytes()], Parser::new(LIMITS))
}

#[test]
fn dropped_requests_are_counted_and_hold_no_memory() {
    let (mut parser, mut input) =
        (Parser::new(LIMITS), BytesMut::from("*2\r\n$3\r\nGET\r\n$3\r\nk"));
    assert_eq!((parser.next(&mut input), parser.held_bytes() > 0), (Ok(None), true));
    parser.drop_all_requests();
    assert_eq!(parser.held_bytes(), 0);
    let rest = [&input[..], b"ey\r\n\r\nPING\r\n*0\r\n*1\r\n$4\r\nPING\r\n"];
    assert_eq!(read(rest, parser).unwrap(), vec![Request::Dropped; 3]);
}

#[test]
fn inline_requests_are_parsed() {
    let input = "\r\nSET a 'b c'\r\n  get \"\\x41\\n\\\"\" 'it\\'s'  \nPING";
    let expected = [command(&["SET", "a", "b c"]), command(&["get", "A\n\"", "it's"])];
    assert_eq!(read_all(input).unwrap(), expected);
    for input in ["set \"a\n", "set 'a\n", "set \"a\"b\n"] {
        assert_eq!(read_all(input), Err(ProtocolError::Quotes), "{input}");
    }
}

#[test]
fn protocol_errors_match_redis() {
    let cases = [
        ("*3000000000\r\n", "invalid multibulk length"),
        ("*x\r\n", "invalid multibulk length"),
        ("*1\r\nfoo\r\n", "expected '$', got 'f'"),
        ("*1\r\n$-10\r\n", "invalid bulk length"),
        ("*1\r\n$2000000000\r\n", "invalid bulk length"),
        ("*1\r\n$blabla\r\n", "invalid bulk length"),
    ];
    for (input, expected) in cases {
        let error = read_all(input).unwrap_err().to_string();
        assert_eq!(error, format!("Protocol error: {expected}"));
    }
    assert_eq!(read_all("*-10\r\n*0\r\nPING\r\n"), Ok(vec![command(&["PING"])]));
    let endless = "x".repeat(LINE_BYTES_MAX + 1);
    for (start, expected) in [
        ("", ProtocolError::LongInline),
        ("*", ProtocolError::LongCount),
        ("*1\r\n$", ProtocolError::LongLength),
    ] {
        assert_eq!(read_all(&format!("{start}{endless}")), Err(expected));
    }
}

#[test]
fn unauthenticated_clients_are_limited_to_short_requests() {
    let unauthenticated = || {
        let mut parser =
            Parser::new(ParserLimits { argument_bytes_max: 1 << 20, request_bytes_max: 1 << 20 });
        parser.set_unauthenticated(true);
        parser
    };
    let read = |input: &str| read([input.as_bytes()], unauthenticated());
    assert_eq!(read("*11\r\n"), Err(ProtocolError::UnauthenticatedCount));
    assert_eq!(read("*2\r\n$16385\r\n"), Err(ProtocolError::UnauthenticatedLength));
    assert_eq!(read("*1\r\n$4\r\nPING\r\n"), Ok(vec![command(&["PING"])]));
}

#[test]
fn a_request_that_is_too_large_does_not_end_the_connection() {
    let large = vec![b"SET".to_vec(), b"a".to_vec(), vec![b'x'; 1001]];
    let many = vec![vec![b'x'; 1000]; 4];
    let input = [encode(&large), encode(&many), b"PING\r\n".to_vec()].concat();
    let expected = [Request::ArgumentTooLarge, Request::TooLarge, command(&["PING"])];
    assert_eq!(read(input.chunks(7), Parser::new(LIMITS)).unwrap(), expected);
}

#[test]
fn a_request_without_memory_does_not_end_the_connection() {
    let mut parser = Parser::new(LIMITS);
    let mut input = BytesMut::from("*2\r\n$3\r\nGET\r\n$5\r\nab");
    assert_eq!(parser.next(&mut input), Ok(None));
    assert_eq!(parser.next_bytes(), 7);
    parser.drop_request();
    input.extend_from_slice(b"cde\r\nPING\r\n");
    assert_eq!(parser.next(&mut input), Ok(Some(Request::Dropped)));
    assert_eq!(parser.next(&mut input), Ok(Some(command(&["PING"]))));
}

proptest! {
    #[test]
    fn requests_are_the_same_whatever_pieces_they_arrive_in(
        requests in vec(vec(vec(any::<u8>(), 0..40), 1..5), 1..5),
        piece in 1_usize..50,
    ) {
        let input: Vec<u8> = requests.iter().flat_map(|request| encode(request)).collect();
        let expected = requests.into_iter().map(|arguments| {
            Request::Command(arguments.into_iter().map(Bytes::from).collect())
        });
        let read = read(input.chunks(piece), Parser::new(LIMITS));
        prop_assert_eq!(read, Ok(expected.collect()));
    }

    #[test]
    fn arbitrary_bytes_parse_the_same_whole_or_in_pieces(
        input in vec(prop_oneof![Just(b'*'), Just(b'$'), Just(b'1'), Just(b'\r'), Just(b'\n'), any::<u8>()], 0..200),
        piece in 1_usize..50,
    ) {
        let whole = read([&input[..]], Parser::new(LIMITS));
        prop_assert_eq!(read(input.chunks(piece), Parser::new(LIMITS)), whole);
    }
}
