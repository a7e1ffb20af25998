//! Reads the metrics of a cluster's nodes.

use anyhow::Context;

use crate::cluster::Cluster;

/// Returns the sum of a series over all started nodes. `series` includes its labels, if it has any.
///
/// # Errors
/// Fails if a node does not respond or does not have the series.
pub async fn total(cluster: &Cluster, series: &str) -> anyhow::Result<f64> {
    let [total] = totals(cluster, [series]).await?;
    Ok(total)
}

/// Like [`total`], for several series from one scrape.
pub async fn totals<const N: usize>(cluster: &Cluster, all: [&str; N]) -> anyhow::Result<[f64; N]> {
    let mut totals = [0.0; N];
    for node in cluster.running() {
        let text = String::from_utf8(cluster.http_get(node, "/metrics").await?)?;
        for (series, total) in all.iter().zip(&mut totals) {
            let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
            let value =
                value.with_context(|| format!("{} has no {series}", cluster.node(node).name))?;
            *total += value.parse::<f64>()?;
        }
    }
    Ok(totals)
}
