//! `kvctl rebalance`: evens out bytes and requests.

use kvadmin::status::phrases::balance_with_key;
use kvapi::balance::{Measure, PLAN_REBALANCE_PATH, RebalanceRequest};
use kvapi::plans::{MIGRATIONS_PATH, Migrations};
use serde_json::json;

use crate::commands::change::{ApplyArgs, proceed, request_at, unstage};
use crate::commands::status::fetch_balance;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::parse_amount;
use crate::output::{self, Format};

/// Arguments of `rebalance`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Even out only this measure [default: both].
    #[arg(long)]
    by: Option<By>,
    /// Move at most this much data, such as 500GiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_amount)]
    max_data: Option<u64>,
    /// With --now, proceed even if that ends the grace period of the previous plan.
    #[arg(long, requires = "now")]
    end_grace: bool,
    #[command(flatten)]
    when: ApplyArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum By {
    /// Move replicas.
    Bytes,
    /// Change primaries, and move no data.
    Requests,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let mut request = RebalanceRequest::default();
    request.max_data_bytes = args.max_data;
    request.by = args.by.map(|by| match by {
        By::Bytes => Measure::Bytes,
        By::Requests => Measure::Requests,
    });

    args.when.check()?;
    let keeps_grace = args.when.now && !args.end_grace;
    let in_grace = if keeps_grace { plan_in_grace(globals).await? } else { None };

    let draft = match request_at(globals, PLAN_REBALANCE_PATH, &request, args.when).await? {
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| problem.rule.as_deref() == Some("nothing-to-do")) =>
        {
            return nothing_to_do(globals, &args).await;
        }
        draft => draft?,
    };

    let ended_plan = draft.preview.as_ref().and_then(|preview| preview.ends_rollback_of);
    let in_grace = in_grace.or(ended_plan.filter(|_| keeps_grace));
    // If somebody else has staged a change meanwhile, `proceed` stops without discarding it.
    if let Some(plan) = in_grace.filter(|_| draft.changes.len() == 1) {
        let message = format!(
            "plan {plan} is in its grace period, and could not be rolled back after a rebalance"
        );
        let failure = Failure::new(Exit::Conflict, message)
            .with_hint("wait until it has finished, or pass --end-grace");
        return Err(unstage(&globals.client(), &draft, failure).await);
    }

    proceed(globals, &draft, 1, args.when).await
}

/// Unlike the preview, this also finds a plan whose rollback is only waiting for a node to return.
async fn plan_in_grace(globals: &Globals) -> Result<Option<u64>, Failure> {
    let plans = globals.client().ask::<Migrations>(MIGRATIONS_PATH).await?.plans;
    Ok(plans.iter().find(|it| it.grace_ends_at.is_some()).map(|it| it.id))
}

async fn nothing_to_do(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let balance = fetch_balance(&globals.client()).await;
    if globals.output == Format::Json {
        return output::json(&json!({ "nothing_to_do": true, "balance": balance }));
    }
    let limit =
        args.max_data.map(|it| format!(" within {}", output::bytes(it))).unwrap_or_default();
    let balance =
        balance.map(|it| output::entry("balance", &balance_with_key(&it))).unwrap_or_default();
    output::text(&format!("nothing to do{limit}\n{balance}"))
}
