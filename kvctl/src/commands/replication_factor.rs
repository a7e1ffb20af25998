//! `kvctl replication-factor`: changes the number of replicas.

use kvapi::balance::{
    PLAN_REPLICATION_FACTOR_PATH, REDUCE_REDUNDANCY_QUERY, ReplicationFactorRequest,
};
use placement::ReplicationFactor;

use crate::commands::change::{ApplyArgs, proceed, request_at};
use crate::commands::plan::with_query;
use crate::exit::Failure;
use crate::globals::Globals;

/// Arguments of `replication-factor`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The new number of replicas per partition, from 1 to 7.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=i64::from(ReplicationFactor::MAX)))]
    replicas: u8,
    /// Permit a lower number, which tolerates fewer failures.
    #[arg(long)]
    reduce_redundancy: bool,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let path = with_query(
        PLAN_REPLICATION_FACTOR_PATH,
        args.reduce_redundancy.then_some(REDUCE_REDUNDANCY_QUERY),
    );
    let draft =
        request_at(globals, &path, &ReplicationFactorRequest::new(args.replicas), args.when)
            .await??;
    proceed(globals, &draft, 1, args.when).await
}
