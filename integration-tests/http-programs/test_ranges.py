"""Programs that read a part of a value get that part."""

import ssl
import sys

import fsspec
import pytest

from routes import ALL, DIRECT, over
from shell import build_tool

VALUE = "".join(f"{number:07}," for number in range(10_000))
OFFSET = 40_000
PART = VALUE[OFFSET : OFFSET + 16]

# OpenDAL reads its CAs once, so each case needs its own process.
OPENDAL_SEEK = """
import os, sys, opendal

endpoint, key, offset, length = sys.argv[1:]
token = {"token": os.environ["KV_TOKEN"]} if "KV_TOKEN" in os.environ else {}
operator = opendal.Operator("http", endpoint=endpoint, root="/v1/kv", **token)

with operator.open(key, "rb") as file:
    file.seek(int(offset))
    sys.stdout.buffer.write(file.read(int(length)))
"""


@pytest.fixture(autouse=True)
def stored_value(route, key):
    route.put(key, VALUE.encode())


@over(ALL, quick=DIRECT)
def test_opendal_seeks(route, shell, key):
    if route.ca:
        shell.variables["SSL_CERT_FILE"] = route.ca

    arguments = [route.endpoints[0], key, str(OFFSET), str(len(PART))]
    assert shell.run(sys.executable, "-c", OPENDAL_SEEK, *arguments) == PART


@over(ALL, quick=ALL)
def test_fsspec_reads_ranges_and_seeks(route, key):
    tls = {"ssl": ssl.create_default_context(cafile=route.ca)} if route.ca else {}
    files = fsspec.filesystem("http", headers=route.headers, skip_instance_cache=True, **tls)

    assert files.cat_file(route.url(key), OFFSET, OFFSET + len(PART)) == PART.encode()
    assert files.cat_file(route.url(key), -8) == VALUE[-8:].encode()

    with files.open(route.url(key), block_size=1024) as file:
        file.seek(OFFSET)
        assert file.read(len(PART)) == PART.encode()


@over(ALL)
def test_rclone_reads_from_an_offset(route, shell, key):
    # Without a list of files, rclone looks for the key in an HTML index.
    shell.write("files", key)
    cat = [build_tool("rclone"), "cat", "--http-url", route.url(""), ":http:"]
    cat += ["--files-from", "files", "--no-traverse"]
    if route.ca:
        cat += ["--ca-cert", route.ca, "--http-headers", f"Authorization,Bearer {route.token}"]

    assert shell.run(*cat, "--offset", str(OFFSET), "--count", str(len(PART))) == PART


@over(ALL, quick=ALL)
def test_curl_resumes_a_download(route, shell, key):
    shell.write("download", VALUE[:OFFSET])

    shell.run(*route.curl, "--fail", "--continue-at", "-", "--output", "download", route.url(key))

    assert (shell.home / "download").read_bytes() == VALUE.encode()
