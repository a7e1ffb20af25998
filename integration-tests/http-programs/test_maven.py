"""Maven deploys to a repository of keys. It sends credentials for reads only after a Basic challenge."""

import shutil
from pathlib import Path

from languages import JVM_OPTIONS
from routes import ALL, over

SYSTEM_REPOSITORY = Path("/usr/share/maven-repo")
SETTINGS = """<settings>
  <localRepository>{home}/repository</localRepository>
  <mirrors>
    <mirror><id>system</id><mirrorOf>*,!ringkv</mirrorOf><url>file://{system}</url></mirror>
  </mirrors>
  <servers>
    <server><id>ringkv</id><username>maven</username><password>{token}</password></server>
  </servers>
</settings>
"""


def deploy(shell, url, version):
    plugin = max(SYSTEM_REPOSITORY.glob("org/apache/maven/plugins/maven-deploy-plugin/[0-9]*"))
    command = ["mvn", "--batch-mode", "--quiet", "--settings", "settings.xml"]
    command += [f"org.apache.maven.plugins:maven-deploy-plugin:{plugin.name}:deploy-file"]
    command += ["-DrepositoryId=ringkv", f"-Durl={url}", "-Dfile=notes.txt", "-Dpackaging=txt"]
    command += ["-DgroupId=example", "-DartifactId=notes", f"-Dversion={version}"]
    shell.run(*command)


@over(ALL)
def test_maven_adds_a_version_to_a_repository(route, shell, key):
    settings = SETTINGS.format(home=shell.home, system=SYSTEM_REPOSITORY, token=route.token)
    shell.write("settings.xml", settings)
    shell.write("notes.txt", "release notes")

    options = list(JVM_OPTIONS)
    if route.ca:
        store = ["-keystore", "trust", "-storetype", "JKS", "-storepass", "changeit"]
        shell.run("keytool", "-importcert", "-noprompt", "-file", route.ca, *store)
        options.append("-Djavax.net.ssl.trustStore=trust")
    shell.variables["MAVEN_OPTS"] = " ".join(options)

    deploy(shell, route.url(key), "1.0")
    shutil.rmtree(shell.home / "repository" / "example")
    deploy(shell, route.url(key), "2.0")

    metadata = route.get(f"{key}/example/notes/maven-metadata.xml")
    assert b"<version>1.0</version>" in metadata
    assert b"<version>2.0</version>" in metadata
    assert route.get(f"{key}/example/notes/2.0/notes-2.0.txt") == b"release notes"
