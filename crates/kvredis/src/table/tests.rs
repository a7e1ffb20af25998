use bytes::Bytes;

use crate::call::Call;
use crate::operation::{Expiry, OperationKind};
use crate::reply::Reply;

const NOW_MS: u64 = 1_700_000_000_000;

fn parse_line(line: &str) -> Result<Call, Reply> {
    let words: Vec<Bytes> =
        line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    super::parse(&words, super::Origin { now_ms: NOW_MS, database: Default::default() })
}

#[test]
fn errors_match_redis() {
    let cases = [
        ("foo a b", "ERR unknown command 'foo', with args beginning with: 'a' 'b' "),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        ("ping a b", "ERR wrong number of arguments for 'ping' command"),
        ("mset a 1 b", "ERR wrong number of arguments for 'mset' command"),
        ("hset a f 1 g", "ERR wrong number of arguments for 'hset' command"),
        ("hrandfield a -9223372036854775807", "ERR value is out of range"),
        ("incrbyfloat a x", "ERR value is not a valid float"),
        ("hincrbyfloat a f +inf", "ERR value is NaN or Infinity"),
        ("eval x -1", "ERR Number of keys can't be negative"),
        ("eval x 2 a", "ERR Number of keys can't be greater than number of args"),
        ("evalsha x 0", "NOSCRIPT No matching script. Please use EVAL."),
        ("copy a a", "ERR source and destination objects are the same"),
        ("set a b foo", "ERR syntax error"),
        ("set a b nx xx", "ERR syntax error"),
        ("set a b ex", "ERR syntax error"),
        ("set a b ex 1 px 1", "ERR syntax error"),
        ("set a b ex 1 keepttl", "ERR syntax error"),
        ("set a b ex x", "ERR value is not an integer or out of range"),
        ("set a b ex 0", "ERR invalid expire time in 'set' command"),
        ("SET a b EX 10000000000000000", "ERR invalid expire time in 'set' command"),
        ("set a b pxat -1", "ERR invalid expire time in 'set' command"),
        ("setex a -10 b", "ERR invalid expire time in 'setex' command"),
        ("getex a ex -9999999999999999", "ERR invalid expire time in 'getex' command"),
        ("getex a foo", "ERR syntax error"),
        ("expire a 9223370399119966", "ERR invalid expire time in 'expire' command"),
        ("pexpire a 9223372036854770000", "ERR invalid expire time in 'pexpire' command"),
        ("expire a 1 AB", "ERR Unsupported option AB"),
        ("expire a 1 lt gt", "ERR GT and LT options at the same time are not compatible"),
        ("expire a 1 nx xx", "ERR NX and XX, GT or LT options at the same time are not compatible"),
        ("incrby a 1.5", "ERR value is not an integer or out of range"),
        ("decrby a -9223372036854775808", "ERR decrement would overflow"),
        ("setrange a -1 b", "ERR offset is out of range"),
        ("scan x", "ERR invalid cursor"),
        ("scan 0 count 0", "ERR syntax error"),
        ("select 16", "ERR DB index is out of range"),
        ("hello 4", "NOPROTO unsupported protocol version"),
        ("hello 3 foo", "ERR Syntax error in HELLO option 'foo'"),
        ("client foo", "ERR unknown subcommand 'foo'. Try CLIENT HELP."),
        ("script help", "ERR unknown subcommand 'help'. Supported: LOAD, EXISTS, FLUSH, KILL."),
        ("client setname", "ERR wrong number of arguments for 'client|setname' command"),
    ];
    for (line, expected) in cases {
        assert_eq!(parse_line(line), Err(Reply::Error(expected.to_owned())), "{line}");
    }
}

#[test]
fn expiry_times_far_in_the_future_or_past_are_accepted() {
    for line in ["pexpireat a 9223372036854770000", "pexpireat a -9223372036854770000"] {
        assert!(parse_line(line).is_ok(), "{line}");
    }
}

#[test]
fn the_name_of_a_command_or_option_gives_the_unit_and_the_origin_of_its_time() {
    let after = |millis: u64| Expiry::FromTtl((NOW_MS + millis).cast_signed());
    let cases = [
        (["expire a 7", "setex a 7 v", "set a v EX 7"], after(7000)),
        (["pexpire a 7", "psetex a 7 v", "set a v PX 7"], after(7)),
        (["expireat a 7", "EXPIREAT a 7 nx", "set a v EXAT 7"], Expiry::Absolute(7000)),
        (["pexpireat a 7", "PEXPIREAT a 7 nx", "set a v PXAT 7"], Expiry::Absolute(7)),
    ];
    for (lines, expected) in cases {
        for line in lines {
            let Ok(Call::Key(operation)) = parse_line(line) else { panic!("{line}") };
            let (OperationKind::Expire(expiry, _) | OperationKind::Put { expiry, .. }) =
                operation.kind
            else {
                panic!("{line}")
            };
            assert_eq!(expiry, expected, "{line}");
        }
    }
}

#[test]
fn mset_keeps_the_last_value_of_a_repeated_key() {
    let Ok(Call::MultiSet(multi_set)) = parse_line("mset a{t} 1 b{t} 2 a{t} 3") else { panic!() };
    let pair = |key: &'static str, value: &'static str| (Bytes::from(key), Bytes::from(value));
    assert_eq!(Vec::from_iter(multi_set.pairs), [pair("a{t}", "3"), pair("b{t}", "2")]);
}

#[test]
fn command_getkeys_returns_the_keys() {
    let keys = |line: &str| match parse_line(line).unwrap() {
        Call::Immediate(Reply::Array(keys)) => keys.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(keys("command getkeys mset a 1 b 2"), 2);
    assert_eq!(keys("command getkeys get a"), 1);
    assert_eq!(keys("command getkeys evalsha x 2 a b c"), 2);
    assert!(parse_line("command getkeys ping a").is_err());
}

#[test]
fn only_a_command_that_can_create_an_invalid_key_keeps_it() {
    let key = "k".repeat(5000);
    let uses = |line: &str| parse_line(&line.replace('K', &key)).unwrap().key_uses().len();
    for line in ["get K", "getdel K", "set K v xx", "expire K 1", "hdel K f", "rename K a"] {
        assert_eq!(uses(line), 0, "{line}");
    }
    for line in ["set K v", "append K v", "incr K", "setrange K 0 v", "hset K f v", "del K a"] {
        assert_eq!(uses(line), 1, "{line}");
    }
}

#[test]
fn a_command_treats_an_invalid_key_as_missing() {
    let key = "k".repeat(5000);
    let call = |line: &str| parse_line(&line.replace('K', &key)).unwrap();
    for line in ["get K", "hget K f", "set K v xx get", "set K v ifeq w", "getex K persist"] {
        assert_eq!(call(line), Call::Immediate(Reply::Null), "{line}");
    }
    for line in ["strlen K", "persist K", "delifeq K v", "setrange K 1 ", "hdel K f"] {
        assert_eq!(call(line), Call::Immediate(Reply::Number(0)), "{line}");
    }
}
