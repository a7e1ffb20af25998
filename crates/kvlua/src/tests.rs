use std::assert_matches;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use kvredis::script::{ErrorSource, Halt, Interpreter, Script};
use kvredis::{Protocol, Reply};
use test_clock::TestClock;

use crate::interpreter::CACHE_SCRIPTS_MAX;
use crate::{DURATION_MAX, Lua};

fn script(code: &str) -> Script {
    Script::parse(Bytes::from(code.to_owned())).unwrap()
}

fn host(words: &[Bytes]) -> Result<Reply, Halt> {
    Ok(match &*words[0] {
        b"ping" => Reply::status("PONG"),
        b"echo" => Reply::Bulk(words[1].clone()),
        b"count" => Reply::count(words.len()),
        b"many" => Reply::Array(vec![Reply::text("item"); 20_000]),
        b"halt" => return Err(Halt(Reply::error("halted by the host"))),
        _ => Reply::error("Unknown Redis command called from script"),
    })
}

fn run(lua: &mut Lua, code: &str) -> Result<Reply, Halt> {
    let ending = lua.run(&script(code), &["key".into()], &["argument".into()], &mut host)?;
    Ok(ending.reply)
}

fn written(reply: &Reply, protocol: Protocol) -> String {
    let mut output = BytesMut::new();
    reply.write(protocol, &mut output);
    let show = |byte: &u8| match byte {
        b' '..=b'~' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    output.iter().map(show).collect::<String>().replace("\\x0d\\x0a", "|")
}

/// Runs each script on a 2 MiB stack. Checks that it ends in time, and that its outcome contains
/// one of the `expected` texts. Unless the time limit is expected, the script's clock stands still.
fn check(scripts: &[&str], expected: &[&str]) {
    let check_all = || {
        let mut lua = Lua::new().unwrap();
        for code in scripts {
            let started = Instant::now();
            let clock = (expected != TOO_LONG).then(TestClock::idle_time);
            let outcome = format!("{:.300}", format!("{:?}", run(&mut lua, code)));
            drop(clock);

            let elapsed = started.elapsed();
            assert!(expected.iter().any(|text| outcome.contains(text)), "{code}: {outcome}");
            // The margin is for unoptimized builds on busy machines.
            assert!(elapsed < DURATION_MAX + Duration::from_secs(20), "{code}: {elapsed:?}");

            let _clock = TestClock::idle_time();
            assert_eq!(run(&mut lua, "return #('a'):rep(2^24)"), Ok(Reply::Number(1 << 24)));
        }
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(2 << 20);
        thread.spawn_scoped(scope, check_all).unwrap().join().unwrap();
    });
}

const TOO_LONG: &[&str] = &[
    "Halt(Error(\"ERR script exceeded the instruction limit",
    "Halt(Error(\"ERR script exceeded the time limit",
];

#[test]
fn replies_match_redis() {
    let mut lua = Lua::new().unwrap();
    let lines = include_str!("../testdata/redis.txt").lines();
    let lines: Vec<_> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let mut differences = Vec::new();
    for case in lines.chunks(2) {
        let reply = written(&run(&mut lua, case[0]).unwrap(), Protocol::Resp2);
        let reply = reply.replace(&script(case[0]).id().to_string(), "SHA");
        if reply != case[1].trim_start() {
            differences.push(format!("{}\n{}\n  {reply}", case[0], case[1]));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn command_replies_follow_the_protocol_that_the_script_selects() {
    let reply = Reply::Array(vec![
        Reply::Map(vec![(Reply::text("k"), Reply::Number(1))]),
        Reply::Set(vec![Reply::text("m")]),
        Reply::Double("1.5".to_owned()),
        Reply::BigNumber("12".to_owned()),
        Reply::Text("t".to_owned()),
        Reply::Boolean(false),
        Reply::Null,
    ]);
    let mut lua = Lua::new().unwrap();
    let mut relay = |code| {
        let reply = lua.run(&script(code), &[], &[], &mut |_| Ok(reply.clone()));
        written(&reply.unwrap().reply, Protocol::Resp3)
    };
    let resp3 = "*6|%1|$1|k|:1|~1|$1|m|,1.5|(12|=5|txt:t|#f|";
    assert_eq!(relay("redis.setresp(3) return redis.call('x')"), resp3);
    let resp2 = "*7|*2|$1|k|:1|*1|$1|m|$3|1.5|$2|12|$1|t|:0|_|";
    assert_eq!(relay("return redis.call('x')"), resp2);
}

#[test]
fn thousands_of_values_pass_in_both_directions() {
    let strings = "local t = {} for i = 1, 7999 do t[i] = '' .. i end ";
    let scripts = [
        "return redis.call('count', unpack(t))",
        "return #redis.call('many') - 12000",
        "return bit.bor(unpack(t)) - 191",
        "t[7999] = nil return select('#', cmsgpack.unpack(cmsgpack.pack(unpack(t, 10)))) + 11",
        "pcall(string.find, 'a', 'a', 1, 1, unpack(t)) pcall(cjson.encode, unpack(t)) return 8000",
    ];
    scripts.iter().for_each(|code| check(&[&format!("{strings}{code}")], &["Ok(Number(8000))"]));
}

#[test]
fn dangerous_functions_are_absent() {
    let names = "os io debug package require module dofile loadfile print newproxy getfenv setfenv";
    for name in names.split(' ') {
        let scripts = [&format!("return {name}"), &format!("return loadstring('return {name}')()")];
        check(&scripts.map(String::as_str), &["nonexistent global variable"]);
    }
    check(&["return string.dump or ('').dump"], &["Ok(Null)"]);
}

/// Checks that each script ends with an error from this source. All share one interpreter.
fn check_source(scripts: &[&str], expected: ErrorSource) {
    let mut lua = Lua::new().unwrap();
    for code in scripts {
        assert_eq!(run(&mut lua, "pcall(cjson.new)"), Ok(Reply::Null));
        let ending = lua.run(&script(code), &[], &[], &mut host).unwrap();

        assert!(ending.reply.is_error(), "{code}: {ending:?}");
        assert_eq!(ending.source, expected, "{code}");
    }
}

#[test]
fn any_use_of_a_function_that_only_redis_has_is_reported() {
    let scripts = [
        "cjson.new()",
        "return cjson.new()",
        "local create = cjson.new create()",
        "local name = 'new' cjson[name]()",
        "rawget(cjson, 'new')()",
        "assert(cjson.new)",
        "server.acl_check_cmd('get')",
        "return server.SERVER_NAME .. ''",
        "redis.call('echo', server.SERVER_NAME)",
        "string.dump(type)",
        "('a'):dump()",
        "os.clock()",
        "setfenv(1, {})",
        "loadstring('cjson.new()')()",
        "coroutine.wrap(function() cjson.new() end)()",
        "local _, text = pcall(cjson.new) error('failed: ' .. text .. '!')",
        "local _, text = pcall(function() return os.clock() end) return {err = text}",
    ];
    check_source(&scripts, ErrorSource::MissingFunction);
}

#[test]
fn other_errors_are_the_scripts_own_whatever_their_text() {
    let scripts = [
        "cjson.other()",
        "io.read()",
        "local class = {} class.new()",
        "error(\"nonexistent global variable 'os'\")",
        "if cjson.new then cjson.new() end error('own')",
        "if not rawget(_G, 'os') then return redis.error_reply('own') end",
        "return {err = redis.pcall('nope').err}",
        "local first = redis.pcall('nope') redis.pcall('nope') return first",
        "redis.call('echo', {})",
    ];
    check_source(&scripts, ErrorSource::Script);
}

#[test]
fn an_error_that_a_script_passes_on_is_its_commands() {
    let scripts = [
        "redis.call('nope')",
        "return redis.pcall('nope')",
        "local failed = redis.pcall('nope') redis.call('ping') return failed",
        "pcall(cjson.new) redis.call('nope')",
    ];
    check_source(&scripts, ErrorSource::Command);
}

#[test]
fn bytecode_is_rejected() {
    let scripts = [
        "\x1bLuaQ",
        "return select(2, loadstring('\\27LuaQ'))",
        "local t = {'\\27LuaQ'} return select(2, load(function() return table.remove(t) end))",
    ];
    check(&scripts, &["attempt to load a binary chunk"]);
}

#[test]
fn shared_tables_are_read_only() {
    let tables = "_G redis string table math cjson cmsgpack struct bit coroutine getmetatable('') \
        getmetatable('').__index getmetatable(_G) getmetatable(redis) rawget(_G,'math') \
        select(2,pairs(_G)) select(2,next(getmetatable('')))";
    let writes =
        "t.x=1 t.rep=nil rawset(t,1,1) setmetatable(t,nil) table.insert(t,1) table.sort(t)";
    for table in tables.split(' ') {
        let scripts: Vec<_> =
            writes.split(' ').map(|it| format!("local t = {table} {it}")).collect();
        let scripts: Vec<_> = scripts.iter().map(String::as_str).collect();
        check(&scripts, &["Attempt to modify a readonly table"]);
    }
    check(&["KEYS = 1", "loadstring('x = 1')()"], &["Attempt to modify a readonly table"]);
}

#[test]
fn a_run_does_not_influence_the_next() {
    let observe = "return {cjson.encode({{1/3}}), KEYS.x or 0, true, gcinfo(), \
        collectgarbage('count'), collectgarbage('setpause', 100)}";
    let disturb = "math.randomseed(5) cjson.encode_max_depth(1) cjson.encode_number_precision(2) \
        KEYS.x = 1 redis.setresp(3) collectgarbage('stop') return 1";
    let mut lua = Lua::new().unwrap();
    let first = run(&mut lua, observe);
    assert_matches!(first, Ok(Reply::Array(_)));
    assert_eq!(run(&mut lua, disturb), Ok(Reply::Number(1)));
    assert_eq!(run(&mut lua, observe), first);
    let mut random = || (run(&mut lua, disturb), run(&mut lua, "return math.random(2^31)"));
    assert_ne!([random(), random()], [random(), random()]);
}

#[test]
fn a_script_cannot_catch_a_halt() {
    let catchers = [
        "pcall(f)",
        "pcall(pcall, f)",
        "xpcall(f, function() while true do end end)",
        "xpcall(error, f)",
        "coroutine.resume(coroutine.create(f))",
        "pcall(coroutine.wrap(f))",
        "load(f)",
        "pcall(string.gsub, 'a', 'a', f)",
        "pcall(table.sort, {1, 2}, f)",
    ];
    let causes = [
        ("redis.pcall('halt')", "halted by the host"),
        ("local s = ('a'):rep(2^20) while true do s = s .. s end", "memory limit"),
        ("local s = ('a'):rep(2^26)", "memory limit"),
        ("local s = (' '):rep(2^17) while true do loadstring(s) end", " limit of "),
    ];
    let mut lua = Lua::new().unwrap();
    for (catcher, (cause, expected)) in catchers.iter().flat_map(|it| causes.map(|by| (it, by))) {
        // The endless loop may need the time limit. The other causes must not reach it first.
        let _clock = (expected != " limit of ").then(TestClock::idle_time);

        let code = format!("local function f() {cause} end {catcher} redis.call('after')");
        let outcome = lua.run(&script(&code), &[], &[], &mut |words| {
            assert_ne!(words[0], "after", "{code}");
            host(words)
        });
        assert!(format!("{:?}", outcome.unwrap_err()).contains(expected), "{code}");
    }
}

#[test]
fn a_script_that_exceeds_a_lowered_memory_limit_can_run_again_with_the_full_limit() {
    let mut lua = Lua::new().unwrap();
    let grows = "local t = {} for i = 1, 8 do t[i] = string.rep('x', 500000 + i) end";
    let catches = format!("pcall(function() {grows} end)");
    let concatenates = "local s = 'x' for i = 1, 22 do s = s .. s end";
    for code in [grows, &catches, concatenates, "string.rep('x', 4000000)"] {
        lua.limit_memory(1 << 20);
        assert!(crate::is_memory_limit(&run(&mut lua, code).unwrap_err()), "{code}");
        lua.limit_memory(usize::MAX);
        assert_eq!(run(&mut lua, code), Ok(Reply::Null), "{code}");
    }
}

#[test]
fn a_deadline_halts_scripts_until_it_is_cleared() {
    let (mut lua, code) = (Lua::new().unwrap(), "for i = 1, 1000 do end return 1");
    lua.limit_time(Some(Instant::now()));
    assert!(run(&mut lua, code).is_err());
    lua.limit_time(None);
    assert_eq!(run(&mut lua, code), Ok(Reply::Number(1)));
}

#[test]
fn endless_loops_are_halted() {
    let scripts = [
        "while true do end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "coroutine.wrap(function() while true do end end)()",
    ];
    check(&scripts, TOO_LONG);
    check(&["while true do redis.sha1hex(('a'):rep(2^22)) end"], TOO_LONG);
}

#[test]
fn work_in_library_functions_is_bounded() {
    // Lua's binary search for the length finds 2^29.
    let sparse: String = (0..=29).map(|power| format!("[{}] = 1, ", 1 << power)).collect();
    let sparse = format!("{{{sparse}}}");
    let scripts = [
        "('a'):rep(40):find(('a?'):rep(40) .. ('a'):rep(40) .. 'b')",
        "('a'):rep(1e4):match('.-.-.-.-b')",
        "for _ in ('('):rep(1e6):gmatch('%b()') do end",
        "('a'):rep(1e6):gsub('a*b', '')",
        "('a'):rep(1e6):gsub('(b*)', ('%1'):rep(1e6))",
        "table.insert({}, -2^31 + 1, 1)",
        &format!("table.insert({sparse}, 1, 1)"),
        &format!("table.remove({sparse}, 1)"),
        "local s = ('a'):rep(2^22) while true do s:upper() end",
        "local s = ('\\0'):rep(2^22) while s <= s do end",
        "local s, t = ('a'):rep(2^24), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
        "local s, t = ('0'):rep(2^24), {} for i = 1, 7000 do t[i] = s end math.max(unpack(t))",
        "local t = {} for i = 1, 1e5 do t[i] = {} end while true do collectgarbage() end",
    ];
    check(&scripts, TOO_LONG);
    let scripts = [
        "return #(''):rep(2^31 - 1)",
        "return ('a'):rep(2^22):find(('a'):rep(2^21) .. 'b', 1, true) or 0",
        "return select('#', unpack({}, 2^31 - 2, 2^31 - 1)) - 2",
    ];
    check(&scripts, &["Ok(Number(0))"]);
    check(&["unpack({}, -2^31, 2^31 - 1)", "unpack({}, 1, 1e8)"], &["too many results"]);
}

#[test]
fn memory_is_limited() {
    let scripts = [
        "local t = {} for i = 1, 1e9 do t[i] = {i, i, i, i, i, i, i, i, i, i, i, i, i, i, i, i} end",
        "('ab'):rep(2^40)",
        "('a'):rep(2^20):gsub('.+', ('%0'):rep(1e4))",
        "local s, t = ('a'):rep(2^24), {} for i = 1, 99 do t[i] = s end redis.call(unpack(t))",
        "local s, t = ('a'):rep(2^24), {} for i = 1, 99 do t[i] = s end table.concat(t)",
    ];
    check(&scripts, &["Halt(Error(\"ERR script exceeded the memory limit"]);
}

#[test]
fn any_failed_allocation_halts_the_script() {
    let _clock = TestClock::idle_time();

    let work = "local deep = cjson.decode(('['):rep(250) .. (']'):rep(250)) \
        while true do deep = {deep, cjson.encode({1}), pcall(string.rep), redis.pcall('nope'), \
        coroutine.wrap(function() return ('ab'):match('(a)(b)') end)(), {pcall(redis.call)}} end";
    let mut lua = Lua::new().unwrap();
    for free in (0..60_000).step_by(1499) {
        let code = format!("local held = ('a'):rep(2^26 - {free}) {work}");
        let outcome = format!("{:?}", run(&mut lua, &code));
        assert!(outcome.starts_with("Err(Halt(") && outcome.contains("memory limit"), "{outcome}");
    }
}

#[test]
fn replies_are_limited_in_depth_and_size() {
    let cycles = ["local t = {} t[1] = t return t", "local t = {} t.map = {t} return t"];
    check(&cycles, &["Halt(Error(\"ERR reached lua stack limit"]);
    let graph = "local t = ('a'):rep(2000) for i = 1, 14 do t = {t, t, t, t} end ";
    for end in ["return t", "cjson.encode(t)", "pcall(cmsgpack.pack, t)"] {
        let expected = "Halt(Error(\"ERR script exceeded the reply size limit";
        check(&[&format!("{graph}{end}")], &[expected]);
    }
}

#[test]
fn deep_recursion_is_an_ordinary_error() {
    let scripts = [
        "local function f() return 1 + f() end f()",
        "local function f() ('a'):gsub('a', f) end f()",
        "local function f() coroutine.wrap(f)() end f()",
        "local function f() table.sort({1, 2}, f) end f()",
        "local t = setmetatable({}, {__tostring = tostring}) tostring(t)",
        "('a'):rep(1e5):find(('a?'):rep(1e5))",
        "assert(loadstring('return ' .. ('('):rep(1e5)))",
        &format!("return {}", "{".repeat(100_000)),
        "cmsgpack.unpack(('\\145'):rep(1e5))",
    ];
    check(&scripts, &["stack overflow", "too complex", "too many syntax levels", "nested tables"]);
    let deepest = "local t = {} t.t = t cjson.encode_max_depth(1e9) cjson.decode_max_depth(1e9) \
        local function g(n) if n == 0 then pcall(cjson.encode, t) cjson.decode(('['):rep(1e5)) end \
        local _, e = pcall(g, n - 1) error(e, 0) end g(190)";
    check(&[deepest], &["too many nested data structures (1001)"]);
}

#[test]
fn the_cache_and_garbage_stay_bounded() {
    let mut lua = Lua::new().unwrap();
    for number in 0..10_000 {
        assert_eq!(run(&mut lua, &format!("return {number}")), Ok(Reply::Number(number)));
    }
    run(&mut lua, "local s = ('a'):rep(2^23) return #(s .. s)").unwrap();
    let (scripts, bytes) = lua.usage();
    assert!(scripts <= CACHE_SCRIPTS_MAX && bytes < 2 << 20, "{scripts} scripts, {bytes} bytes");
}

#[test]
fn compiling_reports_syntax_errors_and_runs_nothing() {
    fn require_send(lua: impl Interpreter + Send) -> impl Interpreter {
        lua
    }
    let mut lua = require_send(Lua::new().unwrap());
    assert_eq!(lua.compile(&script("while true do end")), Ok(()));
    let text = "Error compiling script (new function): user_script:2: unexpected symbol near '+'";
    assert_eq!(lua.compile(&script("#!lua\n+")), Err(Reply::error(text)));
}

#[test]
fn patterns_match_as_in_the_c_library() {
    let code = "
        local items = {'a', 'b', '.', '%a', '%S', '[ab]', '[^a]', '[a-]', '[]a]', '*', '+', '-', '?', '(', ')',
            '()', '(a*)', '(.)', '%1', '^', '$', '%bab', '%f[a]', '%', '[', ' '}
        local seed, lines = SEED, {}
        local function random(n) seed = seed * 16807 % 2147483647 return seed % n + 1 end
        local function record(is_ok, ...)
            local values = is_ok and {...} or {'error'}
            lines[#lines + 1] = table.concat(values, ',')
        end
        for _ = 1, 100 do
            local pattern, subject = '', ''
            for _ = 1, random(5) do pattern = pattern .. items[random(#items)] end
            for _ = 2, random(8) do local i = random(5) subject = subject .. ('aab ]'):sub(i, i) end
            lines[#lines + 1] = '\\n' .. subject .. '~' .. pattern
            record(pcall(string.find, subject, pattern, random(9) - 4))
            record(pcall(string.match, subject, pattern))
            record(pcall(string.gsub, subject, pattern, '<%1>'))
            record(pcall(string.gsub, subject, pattern, function(a) return a .. '!' end))
            record(pcall(function() local s = '' for a in subject:gmatch(pattern) do s = s .. a .. ';' end return s end))
        end
        return table.concat(lines, '|')";
    let (mut lua, control) = (Lua::new().unwrap(), mlua::Lua::new());
    for seed in 1..=100 {
        let code = code.replace("SEED", &seed.to_string());
        let expected: String = control.load(&code).eval().unwrap();
        let Ok(Reply::Bulk(actual)) = run(&mut lua, &code) else { panic!("seed {seed} failed") };
        for (actual, expected) in str::from_utf8(&actual).unwrap().lines().zip(expected.lines()) {
            assert_eq!(actual, expected);
        }
    }
}
