//! Compares a file with a cluster. This is a pure function.

use std::collections::BTreeSet;

use kvadmin::capacity;
use kvapi::plans::{ChangeRequest, StartPlanRequest};
use placement::{Epoch, NodeName, NodeSpec, NodeState, Zone};

use super::file::{ClusterFile, DeclaredNode};
use super::observation::Observation;
use super::settings::Setting;
use crate::exit::{Exit, Failure};

/// What separates a cluster from its file.
#[derive(Debug, Default)]
pub struct Difference {
    /// The settings that differ, each with its current and its declared value.
    pub settings: Vec<(Setting, u64, u64)>,
    /// The declared nodes that are down or have not registered.
    pub absent: Vec<NodeName>,
    pub changes: Vec<RingChange>,
    /// The current and the declared replication factor, if that is higher.
    pub factor: Option<(u8, u8)>,
    /// The undeclared members that are down, and that no declared node replaces.
    pub unreplaced: Vec<NodeName>,
    /// The undeclared nodes that have left the ring, but still hold old replicas.
    pub in_grace: Vec<NodeName>,
    /// The undeclared nodes that are down, and whose replicas a replacement has taken over.
    pub replaced_dead: Vec<NodeName>,
    /// The undeclared spares that do not respond.
    pub dead_spares: Vec<NodeName>,
    remarks: Vec<String>,
}

/// A change of the ring's nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RingChange {
    Join(DeclaredNode),
    /// A node takes over the replicas of a member in its zone, or of the dead member of the same name.
    Replace {
        old: NodeName,
        is_old_up: bool,
        new: DeclaredNode,
    },
    Reweight {
        node: NodeName,
        from: u32,
        to: u32,
    },
    Drain(NodeName),
}

impl Difference {
    /// # Errors
    /// Fails if the file needs a change that `apply` never makes.
    pub fn between(file: &ClusterFile, cluster: &Observation) -> Result<Self, Failure> {
        check_cluster(file, cluster)?;
        check_redundancy(file, cluster)?;

        let mut difference = Self::default();
        let entering = difference.compare_declared(file, cluster)?;
        difference.compare_undeclared(file, cluster, entering);

        for (setting, declared) in &file.settings {
            let current = setting.value_in(&cluster.settings);
            if current != *declared {
                difference.settings.push((*setting, current, *declared));
            }
        }

        let current = cluster.status.replication_factor;
        let higher = file.replication_factor.filter(|declared| *declared > current);
        difference.factor = higher.map(|declared| (current, declared));

        let partitions = cluster.status.partitions;
        if let (needed, Some(_)) = file.sizing.resolve(file.nodes.len())
            && needed > partitions.max(capacity::PARTITIONS_DEFAULT)
        {
            difference.remarks.push(format!(
                "the planned size needs {needed} partitions, but the cluster has {partitions}; \
                 `kvctl mirror` moves the data to a larger cluster"
            ));
        }
        Ok(difference)
    }

    /// Records the changes of declared members, and returns the declared nodes outside the ring.
    fn compare_declared(
        &mut self,
        file: &ClusterFile,
        cluster: &Observation,
    ) -> Result<Vec<DeclaredNode>, Failure> {
        let mut entering = Vec::new();

        for node in &file.nodes {
            let member = cluster.member(&node.name);
            if let Some(member) = member.filter(|member| cluster.is_up(member.id)) {
                check_member_zone(node, member)?;
                self.reweight(node, member);
                continue;
            }

            let spare = cluster.spare(&node.name);
            match spare {
                Some(spare) => check_zone(node, &spare.zone)?,
                None => self.absent.push(node.name.clone()),
            }

            match (member, spare) {
                (Some(member), Some(_)) => {
                    let weight = node.weight.or(Some(member.weight.get()));
                    let new = DeclaredNode { weight, ..node.clone() };
                    let old = node.name.clone();
                    self.changes.push(RingChange::Replace { old, is_old_up: false, new });
                }
                (Some(member), None) => self.reweight(node, member),
                (None, _) => entering.push(node.clone()),
            }
        }
        Ok(entering)
    }

    fn reweight(&mut self, node: &DeclaredNode, member: &NodeSpec) {
        let from = member.weight.get();
        if let Some(to) = node.weight.filter(|weight| *weight != from) {
            self.changes.push(RingChange::Reweight { node: node.name.clone(), from, to });
        }
    }

    fn compare_undeclared(
        &mut self,
        file: &ClusterFile,
        cluster: &Observation,
        mut entering: Vec<DeclaredNode>,
    ) {
        let mut leaving: Vec<_> =
            cluster.members.iter().filter(|it| !file.declares(&it.name)).collect();
        // Dead members get the replacements first, because they cannot be drained.
        leaving.sort_by_key(|member| cluster.is_up(member.id));

        for member in leaving {
            let old = member.name.clone();
            let is_old_up = cluster.is_up(member.id);
            match entering.iter().position(|node| node.zone == member.zone) {
                Some(index) => {
                    let new = entering.remove(index);
                    self.changes.push(RingChange::Replace { old, is_old_up, new });
                }
                None if is_old_up => self.changes.push(RingChange::Drain(old)),
                None => self.unreplaced.push(old),
            }
        }
        self.changes.extend(entering.into_iter().map(RingChange::Join));

        for node in cluster.non_members().filter(|node| !file.declares(&node.name)) {
            let name = node.name.clone();
            match node.state {
                NodeState::Draining if !cluster.is_up(node.id) && cluster.is_replaced(&name) => {
                    self.replaced_dead.push(name);
                }
                NodeState::Draining => self.in_grace.push(name),
                NodeState::Spare if cluster.member(&name).is_some() => {}
                NodeState::Spare if node.info.is_none() => self.dead_spares.push(name),
                NodeState::Spare => {
                    self.remarks.push(format!("the spare {name} is not in the file"))
                }
                NodeState::Joining
                | NodeState::Copying
                | NodeState::CatchingUp
                | NodeState::Active
                | NodeState::Removed => {}
            }
        }
    }

    /// Returns the members that leave the ring because they are not in the file.
    pub fn leaving(&self) -> impl Iterator<Item = &NodeName> {
        self.changes.iter().filter_map(|change| match change {
            RingChange::Drain(node) => Some(node),
            RingChange::Replace { old, new, .. } => (*old != new.name).then_some(old),
            RingChange::Join(_) | RingChange::Reweight { .. } => None,
        })
    }

    pub fn needs_confirmation(&self) -> bool {
        !self.changes.is_empty() || !self.settings.is_empty() || self.factor.is_some()
    }

    /// Returns whether the cluster cannot check the ring changes yet, because declared nodes are absent.
    pub fn has_unchecked_changes(&self) -> bool {
        !self.absent.is_empty() && (!self.changes.is_empty() || self.factor.is_some())
    }

    pub fn remarks(&self) -> &[String] {
        &self.remarks
    }

    /// Returns the plan that can start now. Dead members are replaced first, without waiting for other nodes.
    pub fn next_plan(&self, epoch: Epoch) -> Option<StartPlanRequest> {
        let is_possible_repair = |change: &&RingChange| matches!(change, RingChange::Replace { is_old_up: false, new, .. } if !self.absent.contains(&new.name));
        let repairs: Vec<&RingChange> = self.changes.iter().filter(is_possible_repair).collect();
        if !repairs.is_empty() {
            return Some(plan_of(epoch, &repairs));
        }

        let mut plan = plan_of(epoch, &Vec::from_iter(&self.changes));
        plan.replication_factor = self.factor.map(|(_, declared)| declared);
        let has_work = !plan.changes.is_empty() || plan.replication_factor.is_some();
        (has_work && self.absent.is_empty() && self.unreplaced.is_empty()).then_some(plan)
    }

    /// Returns one line for each step.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (setting, current, declared) in &self.settings {
            let [current, declared] = [current, declared].map(|value| setting.format(*value));
            lines.push(format!("set {} from {current} to {declared}", setting.name()));
        }
        lines.extend(self.absent.iter().map(|node| format!("wait for {node}")));
        lines.extend(self.changes.iter().map(RingChange::describe));
        if let Some((current, declared)) = self.factor {
            lines.push(format!("raise the replication factor from {current} to {declared}"));
        }
        lines.extend(self.dead_spares.iter().map(|node| format!("forget the spare {node}")));
        lines
    }
}

impl RingChange {
    fn describe(&self) -> String {
        let weight = |node: &DeclaredNode| {
            node.weight.map(|weight| format!(", with weight {weight}")).unwrap_or_default()
        };

        match self {
            Self::Join(node) => format!("join {} in zone {}{}", node.name, node.zone, weight(node)),
            Self::Replace { old, is_old_up: true, new } => {
                format!("replace {old} with {}{}", new.name, weight(new))
            }
            Self::Replace { old, is_old_up: false, new } => {
                format!("replace the dead {old} with the new {}{}", new.name, weight(new))
            }
            Self::Reweight { node, from, to } => {
                format!("change the weight of {node} from {from} to {to}")
            }
            Self::Drain(node) => format!("drain {node}"),
        }
    }
}

fn plan_of(epoch: Epoch, changes: &[&RingChange]) -> StartPlanRequest {
    let mut plan = StartPlanRequest::new(epoch, Vec::new());

    for change in changes {
        if let RingChange::Join(new) | RingChange::Replace { new, .. } = change {
            plan.weights.extend(new.weight.map(|weight| (new.name.clone(), weight)));
        }
        plan.changes.push(match (*change).clone() {
            RingChange::Join(new) => ChangeRequest::Join { node: new.name },
            RingChange::Replace { old, new, .. } => ChangeRequest::Replace { old, new: new.name },
            RingChange::Reweight { node, to, .. } => ChangeRequest::Reweight { node, weight: to },
            RingChange::Drain(node) => ChangeRequest::Drain { node },
        });
    }
    plan
}

/// Returns the failure for a change that is left to an operator.
pub fn rejected(message: String, hint: impl Into<String>) -> Failure {
    Failure::new(Exit::Conflict, message).with_hint(hint)
}

fn check_cluster(file: &ClusterFile, cluster: &Observation) -> Result<(), Failure> {
    let status = &cluster.status;
    if let Some(expected) = file.cluster_id.as_ref().filter(|id| **id != status.cluster_id) {
        let message =
            format!("the endpoints belong to cluster {}, not to {expected}", status.cluster_id);
        return Err(rejected(message, "check --endpoints"));
    }

    match file.sizing.partitions.filter(|declared| *declared != status.partitions) {
        Some(declared) => Err(rejected(
            format!("the cluster has {} partitions, not {declared}", status.partitions),
            "the number cannot be changed; `kvctl mirror` moves the data to another cluster",
        )),
        None => Ok(()),
    }
}

/// Rejects a file with fewer replicas than the cluster has, or with fewer zones for them. The cluster
/// checks each plan more closely, but only once all its nodes have registered.
fn check_redundancy(file: &ClusterFile, cluster: &Observation) -> Result<(), Failure> {
    let factor = usize::from(cluster.status.replication_factor);
    let lower = |replicas| format!("`kvctl replication-factor {replicas} --reduce-redundancy`");

    if let Some(declared) = file.replication_factor.map(usize::from).filter(|it| *it < factor) {
        let message = format!("the file lowers the replication factor from {factor} to {declared}");
        return Err(rejected(message, format!("if you mean that, run {}", lower(declared))));
    }

    let zones: BTreeSet<&Zone> = file.nodes.iter().map(|node| &node.zone).collect();
    let current_zones: BTreeSet<&Zone> = cluster.members.iter().map(|it| &it.zone).collect();
    for (what, declared, current) in [
        ("nodes", file.nodes.len(), cluster.members.len()),
        ("zones", zones.len(), current_zones.len()),
    ] {
        if declared < current.min(factor) {
            let message = format!("the file has too few {what} for {factor} replicas: {declared}");
            let hint = format!("declare more {what}, or first run {}", lower(declared));
            return Err(rejected(message, hint));
        }
    }
    Ok(())
}

fn check_member_zone(node: &DeclaredNode, member: &NodeSpec) -> Result<(), Failure> {
    let DeclaredNode { name, zone, .. } = node;
    match member.zone == *zone {
        true => Ok(()),
        false => Err(rejected(
            format!("{name} is in zone {}, but the file has it in zone {zone}", member.zone),
            format!("if it has moved, run `kvctl rezone {name} {zone} --now`"),
        )),
    }
}

/// Checks that a node outside the ring was started in its declared zone.
pub fn check_zone(node: &DeclaredNode, started_in: &Zone) -> Result<(), Failure> {
    let DeclaredNode { name, zone, .. } = node;
    match started_in == zone {
        true => Ok(()),
        false => Err(rejected(
            format!("{name} was started in zone {started_in}, but the file has it in zone {zone}"),
            format!("correct the file, or restart the node with `--zone {zone}`"),
        )),
    }
}
