//! Workers that call the Rust client library, as the tasks of an application do.

use std::sync::Arc;

use kvapi::{ClientError, Consistency, GetAnswer, GetOptions, Outcome, PutOptions};

use super::plan::{Kind, Operation, Plan};
use super::run::{RunOptions, Schedule, run};
use super::stats::{Completion, Report};
use super::worker::Client;
use crate::Error;

struct LibraryClient {
    client: kvapi::Client,
    consistency: Consistency,
    plan: Arc<Plan>,
    key: Vec<u8>,
}

/// [`run`] through [`kvapi::Client`]. The workers of a thread share one client, which `new_client`
/// creates. Latencies include the client's retries.
pub fn run_library(
    plan: &Arc<Plan>,
    schedule: Schedule,
    options: &RunOptions,
    consistency: Consistency,
    new_client: &dyn Fn() -> kvapi::Client,
) -> Result<Report, Error> {
    let threads = options.threads.min(options.connections).max(1);
    let clients: Vec<_> = (0..threads).map(|_| new_client()).collect();
    run(plan, schedule, options, |number| {
        let client = clients[number % threads].clone();
        LibraryClient { client, consistency, plan: Arc::clone(plan), key: Vec::new() }
    })
}

impl Client for LibraryClient {
    async fn perform(&mut self, index: u64, operation: Operation) -> (Completion, u64) {
        self.plan.write_key(operation.key, &mut self.key);
        let result = match operation.kind {
            Kind::Get => {
                let options = GetOptions { consistency: self.consistency, ..GetOptions::default() };
                self.client.get(&self.key, options).await.map(|answer| match answer {
                    GetAnswer::Absent(_) => Completion::Miss,
                    GetAnswer::Found(_) | GetAnswer::NotModified(_) => Completion::Done,
                })
            }
            Kind::Put => {
                let (value, options) = (self.plan.value(index), PutOptions::default());
                self.client.put(&self.key, value, &options).await.map(|_| Completion::Done)
            }
        };
        (result.unwrap_or_else(classify), 0)
    }
}

fn classify(error: ClientError) -> Completion {
    match error {
        ClientError::Problem(problem) => match (problem.status, problem.outcome) {
            (status @ (429 | 503), Outcome::NotApplied) => Completion::Retryable(status),
            (status, _) => Completion::Status(status),
        },
        ClientError::Unknown { .. } => Completion::Unknown,
        ClientError::Unreachable { .. } => Completion::Connect,
        ClientError::Unexpected { .. }
        | ClientError::OtherHash { .. }
        | ClientError::Key(_)
        | ClientError::Argument { .. } => Completion::Rejected,
    }
}
