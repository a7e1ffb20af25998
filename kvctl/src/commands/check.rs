//! `kvctl check`: prints one line per health check. Exits with code 1 only if an operator should
//! act.

use std::sync::Arc;
use std::time::Duration;

use comfy_table::Cell;
use kvadmin::check::{self, Line, Verdict};
use kvapi::claim::MIRROR_KEY;
use kvapi::overview::Overview;
use kvapi::plans::{MIGRATIONS_PATH, Migrations};
use kvapi::{Client, GetOptions};
use placement::Ring;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::{overview, survey};

/// Maximum number of status polls. Elections and epoch changes finish within a second or two.
const POLLS_MAX: usize = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs all checks. Also returns the overview that they are based on.
pub async fn check_all(client: &Client) -> Result<(Vec<Line>, Overview), Failure> {
    let overview = settled_overview(client).await?;
    let migrations: Migrations = client.ask(MIGRATIONS_PATH).await?;
    let ring = Ring::new(Arc::new(client.ring().await?.snapshot));
    Ok((check::all(&overview, &ring, &migrations), overview))
}

pub async fn run(globals: &Globals) -> Result<(), Failure> {
    let client = globals.client();
    let (checked, endpoints) = tokio::join!(check_all(&client), endpoints(globals));
    let (mut lines, overview) = checked?;
    lines.extend(overview.balance.as_ref().map(check::balance));
    // The markers are ordinary keys, which need an available cluster and a token with read access.
    if overview.cluster.availability.is_full {
        lines.extend(restore(&client).await);
        lines.extend(mirror(&client).await);
    }
    lines.extend(endpoints);

    match globals.output {
        Format::Json => output::json(&lines)?,
        Format::Table => {
            let rows = lines.iter().map(table_row).collect();
            output::text(&output::sentence_table(&["result", "check", "detail"], rows))?;
        }
    }

    let failed = lines.iter().filter(|line| line.verdict == Verdict::Fail).count();
    let message = match failed {
        0 => return Ok(()),
        1 => "1 check failed".to_owned(),
        count => format!("{count} checks failed"),
    };
    let hint = overview.cluster.hint.unwrap_or_else(|| "see the lines marked FAIL".to_owned());
    Err(Failure::new(Exit::CheckFailed, message).with_hint(hint))
}

fn table_row(line: &Line) -> Vec<Cell> {
    let verdict = match line.verdict {
        Verdict::Pass => Cell::new("PASS"),
        Verdict::Warn => output::alarming("WARN"),
        Verdict::Fail => output::alarming("FAIL"),
    };

    // The JSON names are stable; the table uses the manual's word.
    let check = line.check.replace("copies", "replicas").replace("digests", "checksums");
    vec![verdict, Cell::new(check), Cell::new(&line.detail)]
}

/// Polls the cluster status until no election or epoch change is in progress, at most `POLLS_MAX`
/// times.
async fn settled_overview(client: &Client) -> Result<Overview, Failure> {
    let mut polls = 1;
    loop {
        let overview = overview::fetch(client, true).await?;
        if check::is_settled(&overview.cluster) || polls == POLLS_MAX {
            return Ok(overview);
        }
        polls += 1;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn restore(client: &Client) -> Option<Line> {
    let unfinished = backup::unfinished_restore(client).await.ok()??;
    Some(check::restore(&unfinished.label))
}

async fn mirror(client: &Client) -> Option<Line> {
    client.get(MIRROR_KEY.as_bytes(), GetOptions::default()).await.ok()?.into_value()?;
    Some(check::mirror())
}

async fn endpoints(globals: &Globals) -> Option<Line> {
    let addresses: Vec<String> = globals.endpoints.iter().map(ToString::to_string).collect();
    if addresses.len() < 2 {
        return None;
    }
    check::endpoints(survey::query_all(globals, &addresses).await.iter().flatten())
}
