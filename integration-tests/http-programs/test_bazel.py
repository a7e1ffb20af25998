"""Bazel, with the recipe's settings."""

import os

import pytest

from languages import JVM_OPTIONS
from routes import ALL, over
from shell import Shell, build_tool

# The built-in rules would download their toolchains.
RULE = """
def _noise(ctx):
    output = ctx.actions.declare_file("noise.bin")
    ctx.actions.run_shell(outputs = [output], command = "head -c 2000000 /dev/urandom >" + output.path)
    return DefaultInfo(files = depset([output]))

noise = rule(_noise)
"""
OFFLINE = ["--noenable_bzlmod", "--repository_disable_download"]


def bazel(workspace, *arguments):
    startup = ["--nosystem_rc", "--nohome_rc", "--max_idle_secs=120"]
    startup += [f"--output_base={workspace.home}-output"]
    startup += [f"--host_jvm_args={option}" for option in JVM_OPTIONS]
    return workspace.run(build_tool("bazel"), *startup, *arguments, *OFFLINE, with_stderr=True)


@pytest.fixture(scope="module")
def workspace(tmp_path_factory):
    """All cases share one workspace, because Bazel's server starts slowly."""
    java = {"JAVA_HOME": f"{os.environ['BUILD_TOOLS']}/lib/jvm"}
    workspace = Shell(tmp_path_factory.mktemp("bazel"), java)
    workspace.write("WORKSPACE", "")
    workspace.write("noise.bzl", RULE)
    workspace.write("BUILD", 'load(":noise.bzl", "noise")\nnoise(name = "noise")\n')

    yield workspace
    bazel(workspace, "shutdown")


@over(ALL)
def test_a_clean_build_gets_a_2_mb_output_from_the_cache(workspace, recipe):
    workspace.write(".bazelrc", recipe.settings("Bazel")[0])
    output = workspace.home / "bazel-bin" / "noise.bin"

    bazel(workspace, "clean")
    assert "remote cache hit" not in bazel(workspace, "build", ":noise")
    built = output.read_bytes()

    bazel(workspace, "clean")
    assert "1 remote cache hit" in bazel(workspace, "build", ":noise")
    assert output.read_bytes() == built
    recipe.check_entries_expire()
