//! Tests that each error maps to a problem response with the same outcome.

use kvadmin::test_cluster::{first_view, name};
use kvapi::problem::Outcome;
use kvapi::{ConditionError, KeyPathError, ProblemCode};
use kvcore::decisions::bootstrap::InitError;
use kvcore::{ClusterId, Overload};
use placement::{Epoch, NodeId, PartitionId};

use super::TestServer;
use crate::frontend::reading::BodyError;
use crate::frontend::rejection::{ApiError, body_rejection, request_rejection};
use crate::http::server::problem::{
    condition_rejection, init_rejection, key_rejection, transfer_rejection,
};
use crate::rpc::error::RequestError;
use crate::service::TransferError;

fn check(rejection: &ApiError, status: u16, code: &str) {
    assert_eq!((rejection.status, rejection.code.as_str()), (status, code), "{rejection:?}");
    assert!(!rejection.detail.is_empty() && !rejection.detail.contains('\n'), "{rejection:?}");
    let response = rejection.to_response(1);
    let document: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
    for member in ["type", "title", "status", "detail", "code", "outcome", "retry", "epoch"] {
        assert!(!document[member].is_null(), "{member} is missing: {document}");
    }
    assert_eq!(response.headers().contains_key("retry-after"), status == 503);
}

#[test]
fn data_requests_fail_with_the_outcome_that_the_router_states() {
    let partition = PartitionId::new(3);
    let owners = [1, 2, 3].map(NodeId::from_u128).to_vec();
    let table = [
        (RequestError::NotInitialised, 503, "cluster-not-initialised"),
        (
            RequestError::NotLeader {
                partition,
                leader: Some(NodeId::from_u128(2)),
                owners,
                epoch: Epoch::new(7),
            },
            421,
            "not-leader",
        ),
        (RequestError::NoLeader { partition }, 503, "no-leader"),
        (RequestError::NoClusterLeader, 503, "no-leader"),
        (RequestError::Overloaded(Overload::WriteQueue), 503, "overloaded"),
        (RequestError::Throttled(kvcore::flow::Limit::Level0), 503, "overloaded"),
        (RequestError::OutcomeUnknown, 504, "outcome-unknown"),
        (RequestError::KeyLength { bytes: 0 }, 400, "empty-key"),
        (RequestError::KeyLength { bytes: 5000 }, 414, "key-too-long"),
        (RequestError::ValueTooLarge { bytes: 2, bytes_max: 1 }, 413, "value-too-large"),
        (RequestError::ContentTypeTooLong { bytes: 300 }, 400, "malformed-request"),
        (RequestError::DiskFull, 507, "disk-full"),
        (RequestError::Storage { reason: "bad block".to_owned() }, 500, "internal"),
        (RequestError::ShuttingDown, 503, "shutting-down"),
    ];
    let view = first_view();
    for (error, status, code) in table {
        let want = error.outcome();
        for view in [None, Some(&view)] {
            let rejection = request_rejection(error.clone(), view);
            check(&rejection, status, code);
            assert_eq!(rejection.outcome, want, "{rejection:?}");
            if let RequestError::NotLeader { .. } = error {
                assert_eq!(rejection.partition, Some(partition));
                assert_eq!(rejection.epoch, Epoch::new(7));
                let leader = rejection.leader.as_ref().map(|leader| leader.name.as_str());
                assert_eq!(leader, view.map(|_| "n2"));
                assert_eq!(rejection.owners.len(), view.map_or(0, |_| 3));
            }
        }
    }
}

#[test]
fn bootstrap_and_transfer_errors_map_to_problem_codes() {
    let address = || "10.0.0.1:7401".to_owned();
    let other = || "10.0.0.2:7401".to_owned();
    let cluster = ClusterId(1);
    let reason = || "refused".to_owned();
    let unreachable = InitError::Unreachable { address: address(), reason: reason() };
    check(&init_rejection(unreachable), 503, "node-unreachable");
    let same = InitError::SameNode { first: address(), second: other() };
    check(&init_rejection(same), 400, "malformed-request");
    let taken = InitError::NameTaken { name: name("n1"), first: address(), second: other() };
    check(&init_rejection(taken), 409, "name-taken");
    let foreign =
        InitError::OtherCluster { address: address(), actual: cluster, expected: ClusterId(2) };
    check(&init_rejection(foreign), 409, "conflict");
    check(
        &init_rejection(InitError::UnknownAddress { address: address(), cluster }),
        409,
        "conflict",
    );
    let node = name("n9");
    check(
        &init_rejection(InitError::NotAnInitialNode { address: address(), node, cluster }),
        409,
        "conflict",
    );
    check(&init_rejection(InitError::AllJoined { cluster }), 409, "already-initialised");
    let impossible = InitError::InvalidRing(kvcore::cluster::BootstrapError::NoInitialNodes);
    check(&init_rejection(impossible), 400, "malformed-request");
    let late = InitError::TooLate { cluster, epoch: Epoch::new(2), address: address() };
    check(&init_rejection(late), 409, "conflict");
    let rejected = InitError::Rejected { address: address(), cluster, reason: reason() };
    check(&init_rejection(rejected), 409, "conflict");
    let interrupted = init_rejection(InitError::Interrupted {
        cluster,
        accepted: 1,
        initial_nodes: 3,
        address: address(),
        reason: reason(),
    });
    check(&interrupted, 504, "outcome-unknown");
    assert_eq!(interrupted.outcome, Outcome::Unknown);

    let partition = PartitionId::new(3);
    let table = [
        (TransferError::NoSuchNode { name: name("n9") }, 404, "no-such-node"),
        (TransferError::NoSuchPartition { partition }, 404, "no-such-partition"),
        (TransferError::NotAnOwner { name: name("n9"), partition }, 409, "conflict"),
        (RequestError::NotInitialised.into(), 503, "cluster-not-initialised"),
        (RequestError::NoLeader { partition }.into(), 503, "no-leader"),
        (RequestError::OutcomeUnknown.into(), 504, "outcome-unknown"),
    ];
    for (error, status, code) in table {
        check(&transfer_rejection(error, None), status, code);
    }
}

#[test]
fn malformed_requests_have_distinct_problem_codes() {
    let header = http::header::IF_MATCH;
    check(&key_rejection(KeyPathError::Empty), 400, "empty-key");
    check(&key_rejection(KeyPathError::TooLong { bytes: 4097 }), 414, "key-too-long");
    check(&key_rejection(KeyPathError::BadEscape { at: 0 }), 400, "malformed-key");
    check(&key_rejection(KeyPathError::BadBase64), 400, "malformed-key");
    check(&condition_rejection(ConditionError::WeakTag { header }), 400, "malformed-condition");
    check(&body_rejection(BodyError::TooLarge { bytes_max: 1 }), 413, "value-too-large");
    check(&body_rejection(BodyError::Overloaded), 503, "overloaded");
    check(&body_rejection(BodyError::TooSlow), 408, "request-timeout");
    check(&body_rejection(BodyError::Malformed), 400, "malformed-request");
}

#[test]
fn every_problem_code_renders_as_a_response() {
    for code in ProblemCode::ALL {
        let rejection = crate::frontend::rejection::reject(*code, "what happened");
        let response = rejection.to_response(1);
        assert_eq!(response.status(), code.facts().status);
        let document: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(document["code"], code.as_str());
    }
}

#[tokio::test]
async fn a_recovery_that_names_the_wrong_nodes_points_to_recovery_and_not_to_plans() {
    let server = TestServer::bootstrapped().await;
    let (json, body) = ("Content-Type: application/json\r\n", br#"{"gone":["n1"]}"#);
    let response = server.connect().await.request("POST /v1/admin/recovery", json, body).await;
    assert_eq!(response.code(), "stale-plan");
    let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(problem["hint"], "kvctl recover");
}
