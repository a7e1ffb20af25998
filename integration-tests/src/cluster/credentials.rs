//! Credentials for a test cluster, created with `kvctl` as an operator would create them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use kvapi::{ClientCredentials, Security};

use super::{Node, find_binary};
use crate::wire;

/// A credentials directory, and an administrator's client settings.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub directory: PathBuf,
    /// TLS settings with the admin token.
    pub security: Security,
}

impl Credentials {
    /// Generates credentials for `nodes` below `root`, and configures the nodes to use them.
    pub(super) fn create(root: &Path, nodes: &mut [Node]) -> anyhow::Result<Self> {
        let credentials = Self::make(root, nodes)?;
        nodes.iter_mut().for_each(|node| credentials.configure(node));
        Ok(credentials)
    }

    /// Generates credentials for `nodes` below `root`.
    pub fn make(root: &Path, nodes: &[Node]) -> anyhow::Result<Self> {
        let directory = root.join("credentials");
        let specs: Vec<String> = nodes.iter().map(spec).collect();
        let mut arguments = vec!["init"];
        for spec in &specs {
            arguments.extend(["--node", spec]);
        }
        run(&directory, &arguments)?;
        let token = fs::read_to_string(directory.join("admin.token"))?;
        let security = client(&directory, &token)?;
        Ok(Self { directory, security })
    }

    /// Generates credentials for another node, and configures the node to use them.
    pub(super) fn add(&self, node: &mut Node) -> anyhow::Result<()> {
        run(&self.directory, &["add", &spec(node)])?;
        self.configure(node);
        Ok(())
    }

    /// Runs `kvctl credentials`.
    pub fn run(&self, arguments: &[&str]) -> anyhow::Result<()> {
        run(&self.directory, arguments)
    }

    /// Returns the security settings for a client with `token`.
    pub fn client(&self, token: &str) -> anyhow::Result<Security> {
        client(&self.directory, token)
    }

    fn configure(&self, node: &mut Node) {
        node.set_credentials(&self.directory);
        wire::set_security(node.client_address(), self.security.clone());
    }
}

fn spec(node: &Node) -> String {
    format!("{}={}", node.name, node.client_address())
}

fn client(directory: &Path, token: &str) -> anyhow::Result<Security> {
    let ca_certificates = fs::read(directory.join("ca.crt"))?;
    let credentials =
        ClientCredentials { authorities: &ca_certificates, token: Some(token), certificate: None };
    Ok(Security::new(&credentials)?)
}

fn run(directory: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let (command, others) = arguments.split_first().context("a command")?;
    let output = Command::new(find_binary("kvctl", "KVCTL")?)
        .args(["credentials", command, "--dir"])
        .arg(directory)
        .args(others)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kvctl credentials {arguments:?}: {stderr}");
    Ok(())
}
