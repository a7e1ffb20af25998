"""OpenTofu keeps its state in a key, without locking."""

import json
from pathlib import Path

from routes import ALL, over
from shell import build_tool

# Without providers, OpenTofu downloads nothing.
CONFIGURATION = """
terraform {
  backend "http" {
    update_method = "PUT"
  }
}

variable "greeting" {}

output "greeting" {
  value = var.greeting
}
"""


@over(ALL)
def test_opentofu_writes_and_reads_its_state(route, shell, key):
    tofu = build_tool("tofu")
    shell.write("main.tf", CONFIGURATION)
    shell.variables["TF_HTTP_ADDRESS"] = route.url(key)
    if route.ca:
        shell.variables["TF_HTTP_USERNAME"] = "tofu"
        shell.variables["TF_HTTP_PASSWORD"] = route.token
        shell.variables["TF_HTTP_CLIENT_CA_CERTIFICATE_PEM"] = Path(route.ca).read_text()

    shell.run(tofu, "init")
    for greeting in ("hello", "goodbye"):
        shell.run(tofu, "apply", "-auto-approve", "-var", f"greeting={greeting}")

        assert shell.run(tofu, "output", "-raw", "greeting") == greeting
        assert json.loads(route.get(key))["outputs"]["greeting"]["value"] == greeting
