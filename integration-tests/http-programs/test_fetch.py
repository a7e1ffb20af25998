"""Node's `fetch` resolves dot segments. With the manual's encodings, it still reaches the right key."""

import pytest

from routes import ALL, over

KEYS = {"kv": ["files/../users/ada"], "kv64": ["files/../users/ada", ".", ".."]}


@over(ALL, quick=["plain-direct", "tls-nginx"])
@pytest.mark.parametrize("encoding", KEYS)
def test_fetch_deletes_only_the_named_keys(encoding, route, shell, programs):
    keys = KEYS[encoding]
    for key in [*keys, "users/ada"]:
        route.put(key, b"value")
    if route.ca:
        shell.variables["NODE_EXTRA_CA_CERTS"] = route.ca

    statuses = shell.run(*programs.command("javascript", "fetch"), encoding, *keys)

    assert statuses.split() == ["204"] * len(keys)
    assert [key for key in keys if route.get(key)] == []
    assert route.get("users/ada") == b"value"
