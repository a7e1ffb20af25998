"""One round: random episodes on two connections, with a comparison of all data in between."""

from collections import deque
from random import Random

from differential import commands, lua
from differential.commands import ALONE, DATA, QUEUED, TTL_STEP, draw
from differential.differences import DIFFERENCES, Place, Trial, keys_of
from differential.replies import agree
from differential.wire import Command, Connection, Reply, command, name_of

DATABASES = (0, 1)
# Replaces the scratch database with a copy of the database ARGV[1].
COPY_TO_SCRATCH = """
redis.call('SELECT', ARGV[1])
for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('COPY', key, key, 'DB', 15) end
"""
ALL_KEYS = command(
    *commands.KEYS, *commands.HASHES, *commands.OTHER_TAGS, *commands.INVALID_KEYS, "extra"
)


class Round:
    """`scratch` is another connection to Redis. It tries each command first, to recognize documented differences."""

    def __init__(
        self, random: Random, redis: Connection, ringkv: Connection, scratch: Connection
    ) -> None:
        self.random, self.redis, self.ringkv, self.scratch = random, redis, ringkv, scratch
        self.database = 0
        self.history: deque[str] = deque(maxlen=25)

    def run(self, episodes: int) -> None:
        self.send([command("FLUSHALL"), command("SCRIPT", "FLUSH")])
        self.send([command("HELLO", self.random.choice([2, 3]))])
        kinds = [self.pipeline, self.alone, self.transaction, self.script, self.expression]
        for number in range(1, episodes + 1):
            self.random.choices(kinds, [4, 2, 3, 3, 2])[0]()
            if number % 50 == 0 or number == episodes:
                self.compare_data()

    def pipeline(self) -> None:
        count = self.random.choice([1, 1, 4, 8])
        self.send(self.draw(DATA + QUEUED, count, Place.PIPELINE if count > 1 else Place.PLAIN))

    def alone(self) -> None:
        for words in self.draw(ALONE, 1):
            if name_of(words) in {"DBSIZE", "INFO"}:
                self.remove_expired_keys()
            [reply] = self.send([words])
            if reply.kind == "+" and name_of(words) in {"SELECT", "RESET"}:
                self.database = int(words[1]) if words[1:] else 0

    def transaction(self) -> None:
        """`MULTI`, sometimes with a command between `WATCH` and `MULTI`, or with a script."""
        is_watching, has_script = self.random.random() < 0.4, self.random.random() < 0.2
        if is_watching:
            watched = self.random.sample(command(*commands.KEYS[:3], *commands.HASHES, "plain"), 2)
            self.remove_expired_keys()
            self.send([command("WATCH", *watched)])
            self.send(self.draw(DATA, 1, Place.AFTER_WATCH))
        count = self.random.randrange(6)
        place = Place.SCRIPT if has_script else Place.PLAIN
        queued = self.draw(DATA * 2 + QUEUED, count, place)
        if has_script:
            self.send_transaction([self.call_from_script(queued)], [queued])
            return
        if self.random.random() < 0.1:
            misplaced = self.random.choice([command("MULTI"), command("WATCH", "{t}a")])
            queued.insert(self.random.randint(0, len(queued)), misplaced)
        self.send_transaction(queued, [None] * len(queued))

    def send_transaction(self, queued: list[Command], called: list[list[Command] | None]) -> None:
        self.send([command("MULTI")])
        replies = zip(queued, called, self.send(queued), strict=True)
        accepted = [(words, calls) for words, calls, reply in replies if reply.kind == "+"]
        if self.random.random() < 0.1:
            self.send([command("DISCARD")])
            return
        [(redis, ringkv)] = self.exchange([command("EXEC")])
        for (words, calls), pair in zip(accepted, self.items(redis, ringkv), strict=False):
            self.compare(words, *pair, calls)

    def script(self) -> None:
        calls = self.draw(DATA * 2 + QUEUED, self.random.randint(1, 5), Place.SCRIPT)
        words = self.call_from_script(calls)
        self.compare(words, *self.exchange([words])[0], calls)

    def call_from_script(self, calls: list[Command]) -> Command:
        text, arguments = lua.calling_script(self.random, calls)
        keys = self.random.choice([["{t}a"], ["{t}a", "{t}h"], ["{t}a", "plain"], []])
        name = self.random.choice(["EVAL", "EVAL", "EVAL", "EVAL_RO"])
        if name == "EVAL_RO" and not all(map(self.is_comparable_now, calls)):
            name = "EVAL"
        return command(name, text, len(keys), *keys, *arguments)

    def is_comparable_now(self, words: Command) -> bool:
        """A read-only script skips the writes, so each command sees the current data."""
        self.reset_scratch()
        return self.is_comparable(words, Place.SCRIPT)

    def expression(self) -> None:
        words = command("EVAL", lua.expression_script(self.random), 0)
        if self.is_comparable(words, Place.PLAIN):
            self.send([words])

    def draw(self, templates: list[str], count: int, place: Place = Place.PLAIN) -> list[Command]:
        """Commands that meet no documented difference if they run next, in this order."""
        chosen: list[Command] = []
        self.reset_scratch()
        while len(chosen) < count:
            words = draw(self.random, templates)
            if self.is_comparable(words, place):
                chosen.append(words)
            else:
                self.reset_scratch()
                self.scratch.pipeline([for_scratch(it) for it in chosen if keys_of(it)])
        return chosen

    def reset_scratch(self) -> None:
        copy = command("EVAL", COPY_TO_SCRATCH, 0, self.database)
        self.scratch.pipeline([command("SELECT", 15), command("FLUSHDB"), copy])

    def is_comparable(self, words: Command, place: Place) -> bool:
        name, trial = name_of(words), Trial(words, self.database, place, Reply("_"))
        if words[1:] and not any(it.startswith(f"{name} ") for it in ALONE + QUEUED):
            key = words[1]
            number = command("HGET", *words[1:3]) if name[0] == "H" else command("GET", key)
            probes = [command("TYPE", key), number, command("TTL", key), for_scratch(words)]
            kind, value, ttl, trial.reply = self.scratch.pipeline(probes)
            trial.kind, trial.number = kind.text, value.text if value.kind == "$" else b""
            trial.ttl = int(ttl.text)
            if races_with_clock(words, trial.ttl):
                return False
        return not any(difference.applies(trial) for difference in DIFFERENCES)

    def remove_expired_keys(self) -> None:
        """Redis counts expired keys until it happens to remove them."""
        self.scratch.call("FLUSHDB")
        for database in DATABASES:
            self.scratch.pipeline([command("SELECT", database), command("EXISTS", *ALL_KEYS)])
        self.scratch.call("SELECT", 15)

    def compare_data(self) -> None:
        for database in DATABASES:
            keys = self.send([command("SELECT", database), command("KEYS", "*")])[1].items
            reads = ("TYPE", "GET", "HGETALL", "PEXPIRETIME")
            self.send([command(name, key.text) for key in sorted(keys) for name in reads])
        self.send([command("SELECT", self.database)])

    def send(self, batch: list[Command]) -> list[Reply]:
        pairs = self.exchange(batch)
        for words, pair in zip(batch, pairs, strict=True):
            self.compare(words, *pair)
        return [redis for redis, _ in pairs]

    def exchange(self, batch: list[Command]) -> list[tuple[Reply, Reply]]:
        pairs = list(zip(self.redis.pipeline(batch), self.ringkv.pipeline(batch), strict=True))
        for words, (redis, _) in zip(batch, pairs, strict=True):
            self.history.append(f"{show(words)} -> {redis!r:.200}")
        return pairs

    def compare(
        self, words: Command, redis: Reply, ringkv: Reply, calls: list[Command] | None = None
    ) -> None:
        """`calls` are the commands whose replies a script returns."""
        if calls is not None:
            for call, pair in zip(calls, self.items(redis, ringkv), strict=False):
                self.compare(call, *pair)
        elif not agree(words, redis, ringkv):
            raise self.mismatch(show(words), redis, ringkv)

    def items(self, redis: Reply, ringkv: Reply) -> list[tuple[Reply, Reply]]:
        """Pairs the items of two arrays. Other replies must be equal."""
        if (redis.kind, redis.text, len(redis.items)) != (
            ringkv.kind,
            ringkv.text,
            len(ringkv.items),
        ):
            raise self.mismatch("the last command", redis, ringkv)
        return list(zip(redis.items, ringkv.items, strict=True))

    def mismatch(self, what: str, redis: Reply, ringkv: Reply) -> AssertionError:
        lines = [f"replies differ for {what}", f"Redis:  {redis}", f"ringkv: {ringkv}"]
        lines += [
            f"recent commands in database {self.database}, with Redis' replies:",
            *self.history,
        ]
        return AssertionError("\n".join(lines))


def for_scratch(words: Command) -> Command:
    """Keeps a `COPY` with the option `DB` within the scratch database."""
    if name_of(words) != "COPY":
        return words
    return (*words[:3], *(b"15" if word in {b"0", b"1"} else word for word in words[3:]))


def races_with_clock(words: Command, ttl: int) -> bool:
    """Whether `GT` or `LT` compares a relative expiry with the same expiry from a moment ago."""
    unit = {"EXPIRE": 1, "PEXPIRE": 1000}.get(name_of(words))
    if unit is None or not {b"GT", b"LT"} & {word.upper() for word in words[3:]}:
        return False
    return words[2].isdigit() and ttl > 0 and abs(int(words[2]) / unit - ttl) < TTL_STEP / 2


def show(words: Command) -> str:
    limit = 600 if name_of(words).startswith("EVAL") else 40
    return " ".join(repr(it)[1:] if len(it) <= limit else f"<{len(it)} bytes>" for it in words)
