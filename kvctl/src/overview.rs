//! Fetches the cluster's overview and its warnings.

use kvadmin::status::phrases::{advice_if_rejected, may_be_rejected};
use kvapi::overview::{OVERVIEW_PATH, Overview};
use kvapi::warnings::{WARNINGS_PATH, Warning, Warnings};
use kvapi::{Client, ClientError};

pub async fn fetch(client: &Client, with_replicas: bool) -> Result<Overview, ClientError> {
    let query = if with_replicas { "?replicas=true" } else { "" };
    let path = format!("{OVERVIEW_PATH}{query}");
    let is_reliable = |overview: &Overview| !may_be_rejected(&overview.cluster);

    let mut overview = client.ask_preferring(&path, is_reliable).await?;
    if !is_reliable(&overview) {
        overview.cluster.hint = Some(advice_if_rejected(&overview.cluster));
    }
    Ok(overview)
}

/// A failure to get the warnings is a warning itself.
pub async fn fetch_warnings(client: &Client) -> Vec<Warning> {
    match client.ask::<Warnings>(WARNINGS_PATH).await {
        Ok(response) => response.warnings,
        Err(error) => {
            let unchecked =
                |check| Warning::new(check, format!("{check} were not checked: {error}"));
            ["settings", "tokens", "backups"].map(unchecked).into()
        }
    }
}
