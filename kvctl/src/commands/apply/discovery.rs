//! Finds the cluster at the endpoints, or creates it if that is permitted.

use std::collections::BTreeSet;

use kvapi::{Endpoint, InitRequest, NodeInfo};
use placement::Epoch;

use super::difference::check_zone;
use super::file::ClusterFile;
use super::settings::Setting;
use super::waiting::Waiting;
use crate::commands::init::{bootstrap, check_first_token};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{count, note};
use crate::survey;

const REPLICATION_FACTOR_DEFAULT: u8 = 3;

/// Whether a cluster is created if none exists, and in which state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Creation {
    Forbidden,
    Open,
    Filling,
}

impl Creation {
    pub fn permitted(is_filling: bool) -> Self {
        if is_filling { Self::Filling } else { Self::Open }
    }
}

/// What runs at the endpoints.
#[derive(Debug)]
pub enum Discovery {
    /// The file's cluster.
    Cluster {
        /// The endpoints that belong to it.
        endpoints: Vec<Endpoint>,
        /// All declared nodes, if they respond and the cluster may be created.
        initial_nodes: Vec<NodeInfo>,
    },
    /// All declared nodes, from which the cluster may be created.
    Empty(Vec<NodeInfo>),
}

/// The nodes that respond at the endpoints.
struct Survey {
    nodes: Vec<(Endpoint, NodeInfo)>,
    /// Why an endpoint does not respond, if there is such an endpoint.
    failure: Option<Failure>,
}

/// Returns options whose endpoints belong to the file's cluster, after creating it if necessary.
pub async fn find_or_create(
    globals: &Globals,
    file: &ClusterFile,
    creation: Creation,
    waiting: &mut Waiting,
) -> Result<Globals, Failure> {
    let may_create = creation != Creation::Forbidden;
    let is_filling = creation == Creation::Filling;
    loop {
        let nodes = match find(globals, file, may_create, waiting).await? {
            Discovery::Cluster { endpoints, initial_nodes } => {
                resume_creation(globals, file, &initial_nodes, is_filling).await;
                return Ok(Globals { endpoints, ..globals.clone() });
            }
            Discovery::Empty(nodes) => nodes,
        };

        check_first_token(globals)?;
        let request = init_request(file, &nodes);
        match bootstrap(&globals.client(), &request, is_filling).await.map_err(Failure::from) {
            Ok(created) => note(&format!(
                "Created cluster {0}. Add `cluster_id = \"{0}\"` to its file.",
                created.cluster_id
            )),
            Err(failure) if matches!(failure.exit, Exit::Usage | Exit::Auth) => {
                return Err(failure);
            }
            // Another run may be creating the cluster.
            Err(failure) => waiting.for_obstacle(failure).await?,
        }
    }
}

/// Waits until the endpoints show a cluster, or all nodes for a new one.
pub async fn find(
    globals: &Globals,
    file: &ClusterFile,
    may_create: bool,
    waiting: &mut Waiting,
) -> Result<Discovery, Failure> {
    let may_create = may_create && file.cluster_id.is_none();

    loop {
        let survey = Survey::take(globals).await?;
        let endpoints = survey.endpoints_in_cluster(file)?;
        let declared = survey.declared_nodes(file);
        if !endpoints.is_empty() {
            let initial_nodes = declared.ok().filter(|_| may_create).unwrap_or_default();
            return Ok(Discovery::Cluster { endpoints, initial_nodes });
        }

        let obstacle = match (declared, survey.failure) {
            (Ok(nodes), _) if may_create => {
                for (declared, node) in file.nodes.iter().zip(&nodes) {
                    check_zone(declared, &node.zone)?;
                }
                return Ok(Discovery::Empty(nodes));
            }
            (_, None) if !may_create => return Err(no_cluster(file)),
            (_, Some(_)) if !may_create && !survey.nodes.is_empty() => no_cluster(file),
            (_, Some(failure)) => failure,
            (missing, None) => return Err(missing.err().unwrap_or_else(|| no_cluster(file))),
        };
        waiting.for_obstacle(obstacle).await?;
    }
}

/// Completes a creation that was interrupted. The nodes reject this in every other case.
async fn resume_creation(
    globals: &Globals,
    file: &ClusterFile,
    nodes: &[NodeInfo],
    is_filling: bool,
) {
    let is_incomplete = nodes.iter().any(|node| node.cluster_id.is_none());
    if is_incomplete && nodes.iter().all(|node| node.epoch <= Epoch::ZERO.next()) {
        let _ = bootstrap(&globals.client(), &init_request(file, nodes), is_filling).await;
    }
}

pub fn describe_creation(file: &ClusterFile, nodes: &[NodeInfo]) -> String {
    let request = init_request(file, nodes);
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    format!(
        "create a cluster with {} and {} from {}",
        count(request.partitions, "partition"),
        count(request.replication_factor, "replica"),
        names.join(", ")
    )
}

fn init_request(file: &ClusterFile, nodes: &[NodeInfo]) -> InitRequest {
    let (partitions, _) = file.sizing.resolve(nodes.len());
    InitRequest {
        partitions,
        replication_factor: file.replication_factor.unwrap_or(REPLICATION_FACTOR_DEFAULT),
        election_timeout_ms: file.settings.get(&Setting::ElectionTimeout).copied(),
        ..InitRequest::new(nodes.iter().map(|node| node.peer_address.clone()).collect())
    }
}

fn no_cluster(file: &ClusterFile) -> Failure {
    match &file.cluster_id {
        Some(id) => {
            let message =
                format!("the nodes that respond are empty, and cluster {id} was not found");
            Failure::new(Exit::Conflict, message).with_hint(
                "check that the nodes have their volumes; to start over with an empty cluster, \
                 remove the cluster ID",
            )
        }
        None => Failure::new(Exit::Conflict, "the nodes that respond belong to no cluster")
            .with_hint(
                "check that the nodes have their volumes; to create a cluster, pass --create",
            ),
    }
}

impl Survey {
    async fn take(globals: &Globals) -> Result<Self, Failure> {
        let queries = globals.endpoints.iter().map(async |endpoint| {
            (endpoint.clone(), survey::query_once(globals, endpoint, globals.timeout).await)
        });

        let mut survey = Self { nodes: Vec::new(), failure: None };
        for (endpoint, response) in futures_util::future::join_all(queries).await {
            match response.map_err(Failure::from) {
                Ok(node) => survey.nodes.push((endpoint, node)),
                Err(failure) => survey.failure = Some(failure),
            }
        }

        // An empty node knows only the initial admin token, so one rejection proves nothing.
        match survey.failure.take_if(|it| it.exit == Exit::Auth && survey.nodes.is_empty()) {
            Some(failure) => Err(failure),
            None => Ok(survey),
        }
    }

    /// Returns the endpoints that belong to a cluster. Fails unless that is the file's cluster for all.
    fn endpoints_in_cluster(&self, file: &ClusterFile) -> Result<Vec<Endpoint>, Failure> {
        let found = self.nodes.iter().filter_map(|(_, node)| node.cluster_id.as_deref());
        let found: Vec<&str> = Vec::from_iter(found.collect::<BTreeSet<_>>());

        let message = match (&found[..], &file.cluster_id) {
            ([_, _, ..], _) => {
                format!("the endpoints belong to several clusters: {}", found.join(", "))
            }
            ([found], Some(expected)) if found != expected => {
                format!("the endpoints belong to cluster {found}, not to {expected}")
            }
            ([] | [_], _) => {
                let members = self.nodes.iter().filter(|(_, node)| node.cluster_id.is_some());
                return Ok(members.map(|(endpoint, _)| endpoint.clone()).collect());
            }
        };
        Err(Failure::new(Exit::Conflict, message).with_hint("check --endpoints"))
    }

    /// Returns the declared nodes, in the order of the file.
    fn declared_nodes(&self, file: &ClusterFile) -> Result<Vec<NodeInfo>, Failure> {
        let mut nodes = Vec::new();
        for declared in &file.nodes {
            let found = self.nodes.iter().find(|(_, node)| node.name == declared.name);
            let (_, node) = found.ok_or_else(|| {
                let message = format!("no node at the endpoints is named {}", declared.name);
                Failure::new(Exit::NotFound, message)
                    .with_hint("to create a cluster, list all its nodes in --endpoints")
            })?;
            nodes.push(node.clone());
        }
        Ok(nodes)
    }
}
