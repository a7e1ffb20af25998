//! The cases `cleanup` and `cleanup-one-tag`: idempotent puts of new keys with a TTL, at full speed.

use anyhow::Result;
use bytes::Bytes;
use kvapi::{PutOptions, Ttl};
use loadgen::{Client, Completion, Operation, Schedule};

use super::{NODES, failures};
use crate::cases::{FIXED_MEMORY, Run};
use crate::cluster::{Cluster, metric};
use crate::session::Load;

const CALLS: usize = 256;

pub fn run(run: &mut Run, tag: &str) -> Result<()> {
    // A small block cache fills early, so that it does not look like a leak.
    let cluster = Cluster::ringkv(&run.session.config, &FIXED_MEMORY)?;
    let mut rates = Vec::new();
    for quarter in 1..=4 {
        let (client, ttl) = (cluster.client()?, Ttl::Millis(run.sizes.ttl.as_millis().try_into()?));
        let writer = |_| Writer { client: client.clone(), prefix: format!("{tag}{quarter}"), ttl };
        let (plan, options) =
            (Load::small("put", 0.0, CALLS, 1).plan(0), run.session.run_options(CALLS));
        let report =
            loadgen::run(&plan, Schedule::Closed(run.sizes.overwrite / 2), &options, writer)?;
        run.session.check_interrupted()?;
        let lags =
            cluster.addresses().iter().filter_map(|it| metric(it, "ringkv_expiry_lag_seconds"));
        let text = format!(
            "{:.0} puts/s, {} failed, expiry {:.0} s behind, {} MiB of memory, {} MiB on disk",
            report.per_second,
            failures(&report),
            lags.fold(0.0, f64::max),
            cluster.usage().resident_bytes >> 20,
            NODES.iter().map(|it| cluster.disk_bytes_of(it)).sum::<u64>() >> 20,
        );
        run.record(&format!("quarter {quarter}"), text);
        rates.push(report.per_second);
    }
    run.record_share("the last quarter's rate against the second's", (rates[3], rates[1]), 80.0);
    Ok(())
}

struct Writer {
    client: kvapi::Client,
    prefix: String,
    ttl: Ttl,
}

impl Client for Writer {
    async fn perform(&mut self, index: u64, _: Operation) -> (Completion, u64) {
        let key = format!("{}-{index}", self.prefix);
        let options = PutOptions { ttl: Some(self.ttl), once: true, ..PutOptions::default() };
        let result = self.client.put(key.as_bytes(), Bytes::from_static(&[0; 100]), &options).await;
        (result.map_or(Completion::Rejected, |_| Completion::Done), 0)
    }
}
