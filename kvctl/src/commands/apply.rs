//! `kvctl apply`: makes a cluster match a file.
//!
//! The command keeps no state. It compares the file with the cluster, takes one step, and compares again,
//! so it can be repeated, interrupted, or run twice at once.

mod access;
mod converge;
mod difference;
mod discovery;
mod file;
mod observation;
mod settings;
mod waiting;

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvapi::Client;
use kvapi::access::AccessEntry;
use serde_json::json;

use self::access::DeclaredAccess;
pub(super) use self::converge::{Convergence, Drains, Options};
use self::difference::Difference;
use self::discovery::Discovery;
pub(super) use self::discovery::{Creation, find_or_create};
pub(super) use self::file::{ClusterFile, DeclaredNode};
pub(super) use self::observation::Observation;
pub(super) use self::waiting::Waiting;
use crate::commands::migrate::throttle::parse_span;
use crate::commands::plan::{self, Overrides};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::output::{self, Format, note};

/// Arguments of `apply`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The TOML file that declares the cluster, or - for standard input.
    file: Option<PathBuf>,
    /// Print the file of the running cluster.
    #[arg(long, conflicts_with_all = ["file", "dry_run", "create", "drain", "end_grace", "revoke_undeclared"])]
    print: bool,
    /// Show the difference, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Create the cluster from the nodes at --endpoints, unless it exists or the file has a cluster_id.
    #[arg(long)]
    create: bool,
    /// If the cluster is created, reject clients until `kvctl restore` or `kvctl mirror` has filled it.
    #[arg(long, requires = "create")]
    filling: bool,
    /// Drain or replace the members that are not in the file.
    #[arg(long)]
    drain: bool,
    /// End the grace period of drained nodes, and wait until they hold no replicas.
    #[arg(long)]
    end_grace: bool,
    /// If the file declares tokens, revoke all others, except the token that this command uses.
    #[arg(long)]
    revoke_undeclared: bool,
    /// How long to wait for nodes that are down or have not registered.
    #[arg(long, default_value = "1m", value_parser = parse_span, value_name = "DURATION")]
    wait_for_nodes: Duration,
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    overrides: Overrides,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match &args.file {
        Some(path) => apply(globals, path, &args).await,
        None if args.print => {
            let client = globals.client();
            let observation = Observation::fetch(&client).await?;
            let access = DeclaredAccess::of_cluster(&client).await?;
            output::text(&ClusterFile::of(&observation, access).to_toml())
        }
        None => Err(Failure::usage("missing FILE").with_hint(
            "`kvctl apply --print` prints a cluster's file, and `kvctl plan apply` applies staged \
             changes",
        )),
    }
}

async fn apply(globals: &Globals, path: &Path, args: &Args) -> Result<(), Failure> {
    let file = ClusterFile::read(path)?;
    let timeout = if args.dry_run { Duration::ZERO } else { args.wait_for_nodes };
    let mut report = Report { format: globals.output, lines: Vec::new() };

    let mut waiting = Waiting::new(timeout);
    let discovery = discovery::find(globals, &file, args.create, &mut waiting).await?;
    if let Discovery::Empty(nodes) = &discovery {
        file.access.check_for_new_cluster(globals)?;
        report.show(vec![discovery::describe_creation(&file, nodes)])?;
    }
    // A new cluster has no data to move.
    let is_confirmed = args.yes || matches!(discovery, Discovery::Empty(_));
    let globals = match discovery {
        Discovery::Empty(_) if args.dry_run => {
            report.show(file.access.describe_creation())?;
            return report.finish(None);
        }
        Discovery::Cluster { endpoints, .. } if args.dry_run || !args.create => {
            Globals { endpoints, ..globals.clone() }
        }
        Discovery::Empty(_) | Discovery::Cluster { .. } => {
            let creation =
                if args.create { Creation::permitted(args.filling) } else { Creation::Forbidden };
            find_or_create(globals, &file, creation, &mut waiting).await?
        }
    };

    let observation = waiting.retry(async || Observation::fetch(&globals.client()).await).await?;
    let difference = Difference::between(&file, &observation)?;
    let awaited = observation.plan_in_progress().map(|plan| {
        format!("wait for plan {} ({}), and compare again", plan.id, plan.changes.join(", "))
    });
    report.show(awaited.into_iter().chain(difference.describe()).collect())?;
    for remark in difference.remarks() {
        note(&format!("note: {remark}"));
    }
    let client = globals.client();
    let compared = waiting.retry(async || compare_access(&client, &file, args).await);
    let (revocations, access_changes) = compared.await?;
    report.show(access_changes.iter().map(ToString::to_string).collect())?;

    // Only the drains and revocations that were shown are permitted, even if the cluster changes meanwhile.
    let shown = difference.leaving().filter(|_| args.drain).cloned().collect();
    let options = Options {
        drains: Drains::Only(shown),
        ends_grace: args.end_grace,
        overrides: args.overrides,
    };
    let mut convergence = Convergence::new(globals, &file, options, waiting).revoking(revocations);
    convergence.warn_of_shorter_grace(&observation);
    let preview = convergence.review(&observation, &difference).await?;
    if let Some(preview) = preview.filter(|_| report.format == Format::Table) {
        output::text(&plan::summary(&preview))?;
    }
    if args.dry_run {
        return report.finish(Some(&observation.status.cluster_id));
    }

    if difference.needs_confirmation() || !access_changes.is_empty() {
        output::confirm("These changes are applied to the cluster.", is_confirmed)?;
    }
    let interrupted = || {
        Failure::interrupted("a plan that has started continues in the cluster")
            .with_hint("run the same command again to continue")
    };
    unless_interrupted(convergence.run(), interrupted).await?;

    note(&format!("Cluster {} matches the file.", observation.status.cluster_id));
    report.finish(Some(&observation.status.cluster_id))
}

/// Returns the IDs of the tokens to revoke, and all changes of the access. Reports the tokens that are left.
async fn compare_access(
    client: &Client,
    file: &ClusterFile,
    args: &Args,
) -> Result<(Vec<String>, Vec<AccessEntry>), Failure> {
    let revocations = match args.revoke_undeclared {
        true => file.access.undeclared_tokens(client).await?,
        false => Vec::new(),
    };
    let entries = file.access.preview(client, &revocations).await?;

    let (changes, left): (Vec<_>, Vec<_>) = entries.into_iter().partition(AccessEntry::is_change);
    let advice = if args.revoke_undeclared { "" } else { "; --revoke-undeclared revokes it" };
    for AccessEntry { name, detail, .. } in left {
        note(&format!("note: the token {name} stays: {detail}{advice}"));
    }
    Ok((revocations, changes))
}

/// The difference on standard output. JSON is a single document at the end.
struct Report {
    format: Format,
    lines: Vec<String>,
}

impl Report {
    fn show(&mut self, lines: Vec<String>) -> Result<(), Failure> {
        if self.format == Format::Table {
            output::text(&lines.iter().map(|line| format!("{line}\n")).collect::<String>())?;
        }
        self.lines.extend(lines);
        Ok(())
    }

    fn finish(self, cluster_id: Option<&str>) -> Result<(), Failure> {
        match self.format {
            Format::Json => output::json(&json!({"cluster_id": cluster_id, "changes": self.lines})),
            Format::Table if self.lines.is_empty() => output::text("no changes\n"),
            Format::Table => Ok(()),
        }
    }
}
