//! Every operation, with its conditions and TTLs.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::wait::wait_for;
use integration_tests::wire::{Reply, Request};
use kvapi::ProblemCode;
use kvapi::batch::{BATCH_PATH, OpResult};
use kvapi::txn::TXN_PATH;
use serde_json::{Value, json};

use super::session::{Session, increments, key, results_of, txn};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// The partitions of the keys. The first two layouts swap the home and the participants.
const LAYOUTS: [[u32; 5]; 4] = [[1, 4, 7, 10, 13], [13, 10, 7, 4, 1], [2, 9, 2, 9, 2], [5; 5]];

/// Operations on the keys in [`NAMES`], and their error with the index of its operation. In
/// `if_match`, `current` stands for the key's version.
type Scenario = (Value, Option<(ProblemCode, u32)>);

/// Returns scenarios that build on each other.
fn successes() -> Vec<Scenario> {
    let all = [
        json!([
            {"op": "put", "key": "a", "value": "1", "if_none_match": "*", "content_type": "a/b"},
            {"op": "put", "key": "b", "value_b64": "/wA=", "ttl": 600},
            {"op": "incr", "key": "c", "by": 5, "ttl": 600},
            {"op": "append", "key": "d", "value": "x", "if_none_match": "*"},
            {"op": "delete", "key": "e"},
        ]),
        json!([
            {"op": "get", "key": "e"},
            {"op": "get", "key": "a"},
            {"op": "check", "key": "d", "if_match": "current", "if_expires_at_ms": 0},
            {"op": "get", "key": "b"},
            {"op": "check", "key": "e", "if_none_match": "*"},
        ]),
        json!([
            {"op": "touch", "key": "a", "ttl": 600, "if_match": "current"},
            {"op": "put", "key": "b", "value": "2", "ttl": "keep", "if_match": "*"},
            {"op": "incr", "key": "c", "by": -2, "if_match": "current"},
            {"op": "get", "key": "d"},
            {"op": "append", "key": "d", "value": "y", "if_match": "current"},
            {"op": "get", "key": "d"},
            {"op": "check", "key": "e", "if_none_match": "*"},
        ]),
        json!([
            {"op": "put", "key": "e", "value": "7"},
            {"op": "incr", "key": "e"},
            {"op": "touch", "key": "b", "ttl": "none"},
            {"op": "touch", "key": "e", "ttl": 600},
            {"op": "get", "key": "e"},
            {"op": "delete", "key": "a", "if_match": "current"},
            {"op": "get", "key": "a"},
            {"op": "put", "key": "a", "value": "3", "if_none_match": "*"},
        ]),
        json!([{"op": "delete", "key": "e", "if_match": "*"}, {"op": "get", "key": "c"}]),
    ];
    all.into_iter().map(|ops| (ops, None)).collect()
}

/// Returns scenarios for the state after the [`successes`].
fn failures() -> Vec<Scenario> {
    use ProblemCode::{NotANumber, NotFound, Overflow, PreconditionFailed};
    let put = |key: &str| json!({"op": "put", "key": key, "value": "never"});
    let outdated = |key: &str| json!({"op": "check", "key": key, "if_match": 999_999});
    let create = json!({"op": "put", "key": "b", "value": "never", "if_none_match": "*"});
    let swap = json!({"op": "put", "key": "a", "value": "never", "if_match": "current"});
    let lasting = json!({"op": "check", "key": "c", "if_match": "current", "if_expires_at_ms": 0});
    let all = [
        (json!([put("a"), put("e"), outdated("c")]), PreconditionFailed, 2),
        (json!([put("a"), outdated("e")]), PreconditionFailed, 1),
        (json!([put("e"), create, put("a")]), PreconditionFailed, 1),
        (json!([put("a"), put("e"), swap]), PreconditionFailed, 2),
        (json!([put("a"), lasting]), PreconditionFailed, 1),
        (json!([put("a"), {"op": "touch", "key": "e", "ttl": 5}]), NotFound, 1),
        (json!([put("e"), {"op": "incr", "key": "c", "by": i64::MAX}]), Overflow, 1),
        // Several operations fail, and the error names the first.
        (json!([outdated("a"), outdated("c"), outdated("e"), put("b")]), PreconditionFailed, 0),
        (
            json!([put("e"), {"op": "incr", "key": "d"}, outdated("b"), outdated("e")]),
            NotANumber,
            1,
        ),
        (json!([{"op": "get", "key": "b"}, outdated("e"), outdated("a")]), PreconditionFailed, 1),
    ];
    all.into_iter().map(|(ops, code, index)| (ops, Some((code, index)))).collect()
}

/// Runs the same scenarios as atomic batches on one tag, and as transactions in each layout.
pub async fn check_equal_to_batches(cluster: &Cluster) -> anyhow::Result<()> {
    let mut batches = Subject::new(Session::new(cluster, 0), BATCH_PATH, "batch", [0; 5]);
    let mut subjects = Vec::new();
    for (number, layout) in LAYOUTS.into_iter().enumerate() {
        let session = Session::new(cluster, number % cluster.nodes().len());
        subjects.push(Subject::new(session, TXN_PATH, &format!("layout{number}"), layout));
    }
    for scenario in successes().into_iter().chain(failures()) {
        let expected = batches.run(&scenario).await.with_context(|| scenario.0.to_string())?;
        for (subject, layout) in subjects.iter_mut().zip(LAYOUTS) {
            let what = || format!("{} in the partitions {layout:?}", scenario.0);
            let found = subject.run(&scenario).await.with_context(what)?;
            ensure!(found == expected, "{}: {found:#?}, but a batch has {expected:#?}", what());
        }
    }
    // A change of leaders can cost a transaction its new versions.
    let complete = subjects.iter().filter(|it| it.versions == batches.versions).count();
    ensure!(complete + 1 >= subjects.len(), "only {complete} layouts have returned all versions");
    Ok(())
}

/// An endpoint with its own keys.
struct Subject {
    session: Session,
    path: &'static str,
    /// The real key of each name.
    keys: BTreeMap<&'static str, String>,
    /// The last read of each name.
    state: BTreeMap<&'static str, Reply>,
    /// Number of results that had a version.
    versions: usize,
}

impl Subject {
    fn new(session: Session, path: &'static str, prefix: &str, layout: [u32; 5]) -> Self {
        let keys = NAMES.into_iter().zip(layout);
        let keys = keys.map(|(name, it)| (name, key(it, &format!("{prefix}/{name}")))).collect();
        Self { session, path, keys, state: BTreeMap::new(), versions: 0 }
    }

    /// Runs a scenario. Describes its response and the keys afterwards, without versions and times.
    async fn run(&mut self, (ops, error): &Scenario) -> anyhow::Result<Vec<String>> {
        let ops = ops.as_array().context("the operations are not an array")?;
        let reply = self.session.call(&self.request(ops)).await?;
        let before = std::mem::take(&mut self.state);
        for (name, key) in &self.keys {
            self.state.insert(*name, self.session.get(key).await?);
        }
        let mut lines = Vec::new();
        if let Some((code, index)) = *error {
            let problem = reply.problem().with_context(|| format!("no error: {reply}"))?;
            ensure!((problem.code, problem.operation) == (code, Some(index)), "{reply}");
            let is_unchanged = |name: &str| before[name].version() == self.state[name].version();
            ensure!(NAMES.into_iter().all(is_unchanged), "a key has changed");
            let current = self.state[name_of(&ops[index as usize])].version();
            ensure!(reply.version().is_none_or(|it| Some(it) == current), "{reply}");
            lines.push(format!("{:?}, ETag: {}", problem.outcome, problem.etag.is_some()));
        } else {
            let results = results_of(&reply)?;
            ensure!(results.len() == ops.len(), "{reply}");
            self.check_versions(ops, &results)?;
            lines.extend(results.into_iter().map(describe_result));
        }
        lines.extend(self.state.values().map(describe_read));
        Ok(lines)
    }

    fn request(&self, ops: &[Value]) -> Request {
        let mut ops = ops.to_vec();
        for op in &mut ops {
            let name = name_of(op).to_owned();
            if op["if_match"] == "current" {
                op["if_match"] = json!(self.state[name.as_str()].version());
            }
            op["key"] = json!(self.keys[name.as_str()]);
        }
        match self.path {
            TXN_PATH => txn(&ops),
            path => Request::post_json(path, &json!({"ops": ops, "atomic": true})),
        }
    }

    /// Checks that the version in the last result of each key is that key's `ETag`.
    fn check_versions(&mut self, ops: &[Value], results: &[OpResult]) -> anyhow::Result<()> {
        self.versions += results.iter().filter(|it| it.version.is_some()).count();
        let last: BTreeMap<&str, &OpResult> = ops.iter().map(name_of).zip(results).collect();
        for (name, result) in last {
            let etag = self.state[name].version();
            let is_same = result.version.is_none_or(|it| Some(it) == etag);
            ensure!(is_same, "{name} has the ETag {etag:?} after {result:?}");
        }
        Ok(())
    }
}

fn name_of(op: &Value) -> &str {
    op["key"].as_str().unwrap_or_default()
}

fn describe_result(result: OpResult) -> String {
    let expires_at_ms = result.expires_at_ms.map(|_| 0);
    let code = result.problem.as_ref().map(|it| it.code);
    format!("{code:?} {:?}", OpResult { version: None, expires_at_ms, problem: None, ..result })
}

fn describe_read(reply: &Reply) -> String {
    if reply.status != 200 {
        return "absent".to_owned();
    }
    let (kind, expires) = (reply.header("content-type"), reply.header("kv-expires-at").is_some());
    format!("{} of type {kind:?}, expires: {expires}", reply.body.escape_ascii())
}

/// Checks that keys expire in the participants and in the home.
pub async fn check_expiry(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 1);
    let keys = [1, 2, 3].map(|partition| key(partition, "expiry"));
    session.commit(&increments(&keys)).await?;
    let ops = [
        json!({"op": "touch", "key": keys[0], "ttl": 0.2}),
        json!({"op": "put", "key": keys[1], "value": "1", "ttl": 0.2}),
        json!({"op": "put", "key": keys[2], "value": "1", "ttl": 0.2}),
    ];
    session.commit(&ops).await?;
    wait_for("the keys to expire", READY_DEADLINE, async || match session.counters(&keys).await {
        Ok(counters) if counters == [0, 0, 0] => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    let create = |key| json!({"op": "put", "key": key, "value": "2", "if_none_match": "*"});
    session.commit(&keys.each_ref().map(create)).await?;
    let counters = session.counters(&keys).await?;
    ensure!(counters == [2, 2, 2], "{counters:?}");
    Ok(())
}

pub async fn check_batches_need_one_tag(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 2);
    let keys = [key(1, "apart"), key(2, "apart")];
    let batch = Request::post_json(BATCH_PATH, &json!({"ops": increments(&keys), "atomic": true}));
    let problem = session.expect_problem(&batch, ProblemCode::KeysApart).await?;
    ensure!(problem.detail.contains(TXN_PATH), "{}", problem.detail);
    ensure!(session.counters(&keys).await? == [0, 0], "a key was written");
    Ok(())
}
