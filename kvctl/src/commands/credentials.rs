//! `kvctl credentials`: certificates and the first token of a secure cluster.

use std::path::PathBuf;

use placement::NodeName;

use crate::credentials::{Credentials, NodeSpec, parse_host};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, note};

/// Arguments of `credentials`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a CA, an admin token and node certificates for a new cluster.
    Init {
        #[command(flatten)]
        place: DirArg,
        /// A node, as NAME=HOST[:PORT][,HOST...]: its name, its host, its client port if not 7400,
        /// and any other names of the host. Repeat for each node.
        #[arg(long = "node", required = true, value_name = "NAME=HOST")]
        nodes: Vec<NodeSpec>,
    },
    /// Create credentials for an additional node.
    Add {
        #[command(flatten)]
        place: DirArg,
        /// The node, as NAME=HOST[:PORT][,HOST...].
        #[arg(value_name = "NAME=HOST")]
        node: NodeSpec,
    },
    /// Add a name, such as a load balancer's, to the certificates of all current and future nodes.
    AddHost(HostArgs),
    /// Remove a name that `add-host` has added.
    RemoveHost(HostArgs),
    /// Renew node certificates, or rotate the CA.
    Renew {
        #[command(flatten)]
        place: DirArg,
        /// Nodes whose certificates to renew [default: all nodes].
        #[arg(value_name = "NAME")]
        names: Vec<NodeName>,
        /// Create a new CA and trust it alongside the old CA.
        #[arg(long = "new-ca", conflicts_with_all = ["names", "retire_authority"])]
        new_authority: bool,
        /// Stop trusting all CAs except the newest.
        #[arg(long = "retire-ca", conflicts_with = "names")]
        retire_authority: bool,
    },
}

#[derive(Debug, clap::Args)]
struct HostArgs {
    #[command(flatten)]
    place: DirArg,
    /// Host names or IP addresses.
    #[arg(value_name = "HOST", required = true, value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<String>,
}

/// Location of the credentials.
#[derive(Debug, clap::Args)]
struct DirArg {
    /// Credentials directory [default: the value of --credentials, or ./creds].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl DirArg {
    fn path(self, globals: &Globals) -> PathBuf {
        self.dir.or_else(|| globals.credentials.clone()).unwrap_or_else(|| "./creds".into())
    }
}

pub fn run(globals: &Globals, Args { command }: Args) -> Result<(), Failure> {
    match command {
        Command::Init { place, nodes } => {
            let dir = place.path(globals);
            let credentials = Credentials::create(&dir, &nodes)?;

            let dir = dir.display();
            note(&format!(
                "Copy each node's subdirectory of {dir} to that node's server, and start the node with \
                 `--credentials PATH_OF_COPY`. Then run: kvctl --credentials {dir} init\n{dir}/ca.key and \
                 {dir}/admin.token grant full access: do not copy them to the nodes.\nThe cluster's endpoints are:"
            ));
            print_endpoints(&credentials)
        }
        Command::Add { place, node } => {
            let (credentials, _lock) = Credentials::lock(&place.path(globals));
            credentials.add(node)?;

            note(
                "Copy the new node's subdirectory to its server, and start the node with \
                 `--credentials PATH_OF_COPY`.\nThe cluster's endpoints are now:",
            );
            print_endpoints(&credentials)
        }
        Command::AddHost(args) => change_hosts(globals, args, true),
        Command::RemoveHost(args) => change_hosts(globals, args, false),
        Command::Renew { place, names, new_authority: new_ca, retire_authority: retire_ca } => {
            let (credentials, _lock) = Credentials::lock(&place.path(globals));
            if new_ca {
                add_ca(&credentials)
            } else if retire_ca {
                retire_old_cas(&credentials)
            } else {
                renew(&credentials, &names)
            }
        }
    }
}

/// What an operator must do for changed certificates to take effect.
const COPY_ADVICE: &str = "copy each directory to its node, which reloads it within ten seconds";

fn add_ca(credentials: &Credentials) -> Result<(), Failure> {
    credentials.add_ca()?;
    note(&format!(
        "Created a new CA, trusted alongside the old CA. Now {COPY_ADVICE}, and give \
         clients the new ca.crt. Then run: kvctl credentials renew"
    ));
    Ok(())
}

fn retire_old_cas(credentials: &Credentials) -> Result<(), Failure> {
    credentials.retire_old_cas()?;
    note(&format!("Retired the old CAs. To reject their certificates, {COPY_ADVICE}."));
    Ok(())
}

fn renew(credentials: &Credentials, names: &[NodeName]) -> Result<(), Failure> {
    let renewed = credentials.renew(names)?;

    let names: Vec<&str> = renewed.iter().map(|name| name.as_str()).collect();
    output::text(&format!("{}\n", names.join(" ")))?;
    note(&format!("Renewed the certificates. Now {COPY_ADVICE}."));

    if let Some(days) = credentials.ca_days_left() {
        note(&format!(
            "warning: the CA expires in {}: rotate it before then",
            output::count(days, "day")
        ));
    }
    Ok(())
}

fn change_hosts(globals: &Globals, args: HostArgs, is_added: bool) -> Result<(), Failure> {
    let (credentials, _lock) = Credentials::lock(&args.place.path(globals));
    let mut shared = credentials.shared_hosts()?;
    for host in args.hosts {
        if is_added {
            shared.insert(host);
        } else if !shared.remove(&host) {
            return Err(Failure::new(
                Exit::NotFound,
                format!("{host} was not added with `add-host`: nothing was changed"),
            ));
        }
    }
    credentials.set_shared_hosts(&shared)?;
    note(
        "Reissued the certificates. Now copy each directory to its node, which reloads it within ten seconds.",
    );
    shared.iter().try_for_each(|host| output::text(&format!("{host}\n")))
}

fn print_endpoints(credentials: &Credentials) -> Result<(), Failure> {
    let endpoints: Vec<String> = credentials.endpoints()?.iter().map(ToString::to_string).collect();
    output::text(&format!("{}\n", endpoints.join(",")))
}
