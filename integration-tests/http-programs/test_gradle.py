"""Gradle, with the recipe's settings."""

import os
import shutil

import pytest

from languages import JVM_OPTIONS
from routes import ALL, over
from shell import Shell, build_tool

BUILD = """
[large: 2000000, small: 100].each { name, size ->
    tasks.register(name) {
        def output = file("build/$name")
        outputs.file(output)
        outputs.cacheIf { true }
        inputs.property('size', size)
        doLast {
            def noise = new byte[size]
            new Random().nextBytes(noise)
            output.bytes = noise
        }
    }
}
"""
NO_LOCAL_CACHE = "buildCache { local { enabled = false } }\n"


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """All cases share one project and Gradle's daemon, which starts slowly."""
    variables = {
        "GRADLE_USER_HOME": str(tmp_path_factory.mktemp("gradle-home")),
        "JAVA_HOME": f"{os.environ['BUILD_TOOLS']}/lib/jvm",
        "JAVA_TOOL_OPTIONS": " ".join(JVM_OPTIONS),
    }
    project = Shell(tmp_path_factory.mktemp("gradle"), variables)
    project.write("build.gradle", BUILD)

    yield project
    project.run(build_tool("gradle"), "--stop")


def configure(project, recipe, edit=lambda settings: settings):
    settings, create_trust_store, properties = recipe.settings("Gradle")
    project.write("settings.gradle", edit(settings) + NO_LOCAL_CACHE)
    project.write("gradle.properties", properties + "org.gradle.daemon.idletimeout=120000\n")
    project.run("sh", "-ec", create_trust_store)
    project.variables["KV_TOKEN"] = recipe.token


def clean_build(project):
    shutil.rmtree(project.home / "build", ignore_errors=True)

    # `--offline` would disable the remote cache. The project has no plugins or repositories.
    return project.run(build_tool("gradle"), "--console=plain", "large", "small", with_stderr=True)


def check_second_build_hits(project):
    output = project.home / "build" / "large"

    assert "2 executed" in clean_build(project)
    built = output.read_bytes()

    assert "2 from cache" in clean_build(project)
    assert output.read_bytes() == built


@over(ALL)
def test_a_clean_build_gets_a_2_mb_output_from_the_cache(project, recipe):
    configure(project, recipe)

    check_second_build_hits(project)


@over(["tls-direct"])
def test_the_local_proxy_makes_entries_expire(route, project, recipe):
    with recipe.local_proxy() as proxy:
        configure(project, recipe, lambda settings: settings.replace(route.endpoints[0], proxy))

        check_second_build_hits(project)

    recipe.check_entries_expire()


@over(["plain-direct"])
@pytest.mark.own_cluster
def test_one_output_over_the_default_limit_switches_the_cache_off(route, project, recipe, key):
    configure(project, recipe)

    output = clean_build(project)

    assert "status 413" in output
    assert "The remote build cache was disabled during the build" in output
    assert route.scan(key) == []
