"""Lua scripts: some call commands, and others pass random values to the libraries."""

from random import Random

from differential.wire import Command

SCALARS = [
    *["0", "1", "-1", "3", "2.5", "-2.5", "1e15", "2^53", "255", "65536", "true", "false"],
    *[
        "''",
        "'a'",
        "'a b'",
        "'10'",
        "'a\\r\\n'",
        "'0x1f'",
        "'\\0\\255'",
        "'\"/\\n'",
        "('ab'):rep(40)",
    ],
]
NAMES = ["a", "b", "ok", "err", "double", "map", "set", "a_name_that_is_longer_than_32_bytes"]
TEXTS = ["''", "'a'", "'hello world'", "'a=1, b=22'", "'(a(b))'", "'\\0\\255'", "12"]
PATTERNS = ["''", "'.'", "'%a+'", "'(%w)=(%d+)'", "'^a'", "'o-'", "'%b()'", "'()'", "'[^%s]*$'"]
INTEGERS = ["0", "1", "2", "-1", "-3", "31", "100", "'4'"]
JSON = ["[]", "{}", "null", "[1,null,2]", '{"a":{"b":1e3}}', '"\\u00e9"', "[1,]", "{1:2}", "-", ""]
# Each letter after `$` is replaced with a random expression.
EXPRESSIONS = [
    "$v",
    "$v",
    "cjson.encode($v)",
    "cjson.decode(cjson.encode($v))",
    "cjson.encode(cjson.decode($j))",
    "#cjson.encode(cjson.decode(('['):rep($d) .. (']'):rep($d)))",
    "cmsgpack.pack($v)",
    "cmsgpack.unpack(cmsgpack.pack($v))",
    "{struct.unpack('>i2<I4s', struct.pack('>i2<I4s', $i, $i, 'a'))}",
    "{bit.band($i, $i), bit.bxor($i, $i), bit.lshift($i, $i), bit.arshift($i, $i), bit.tohex($i)}",
    "{string.find($t, $p, $i)}",
    "{string.match($t, $p)}",
    "{string.gsub($t, $p, '<%0>', $i)}",
    "{string.sub($t, $i, $i), string.rep($t, $i), string.byte($t, $i)}",
    "{tostring($s), tonumber($s)}",
    "redis.sha1hex($t)",
    "redis.pcall('ECHO', $s)",
]


def expression_script(random: Random) -> str:
    """A script that returns a random expression."""
    pools = {"s": SCALARS, "t": TEXTS, "p": PATTERNS, "i": INTEGERS}
    pools |= {"j": [f"[=[{text}]=]" for text in JSON], "d": [random.choice(["1000", "1001"])]}
    script, *parts = random.choice(EXPRESSIONS).split("$")
    for part in parts:
        script += (value(random) if part[0] == "v" else random.choice(pools[part[0]])) + part[1:]
    return f"redis.setresp({random.choice([2, 3])}) local result = {script} return result"


def value(random: Random, depth: int = 0) -> str:
    match random.randrange(4) if depth < 3 else 0:
        case 2:
            return (
                "{" + ", ".join(value(random, depth + 1) for _ in range(random.randrange(4))) + "}"
            )
        case 3:
            names = random.sample(NAMES, random.randrange(1, 3))
            return "{" + ", ".join(f"{name} = {value(random, depth + 1)}" for name in names) + "}"
        case _:
            return random.choice(SCALARS)


def calling_script(random: Random, commands: list[Command]) -> tuple[str, list[bytes]]:
    """A script that returns an array with the reply to each command, and its `ARGV`."""
    lines = [f"redis.setresp({random.choice([2, 3])}) local replies = {{}}"]
    arguments: list[bytes] = []
    for index, words in enumerate(commands, 1):
        function = random.choice(["call", "pcall", "pcall"])
        bounds = f"{len(arguments) + 1}, {len(arguments) + len(words)}"
        lines.append(f"replies[{index}] = redis.{function}(unpack(ARGV, {bounds})) or false")
        arguments += words
    return "\n".join([*lines, "return replies"]), arguments
