//! Takes one step at a time until a cluster matches its file.

use std::collections::BTreeSet;

use kvapi::access::AccessEntry;
use kvapi::plans::{
    ChangeRequest, Done, FORGET_NODE_PATH, MoveStage, ORDER_PATH, PLAN_START_PATH, PlanAction,
    PlanActionRequest, PlanAnswer, PlanPhase, PlanPreview, PlanRecord, REMOVE_NODE_PATH,
    RemoveNodeRequest, StartPlanRequest, StartPlanResponse,
};
use kvapi::{Client, ClientError, ErrorKind, Health, NodeStatus, ProblemCode};
use placement::{NodeName, NodeState};

use super::difference::{Difference, rejected};
use super::file::ClusterFile;
use super::observation::Observation;
use super::settings::{self, Setting};
use super::waiting::Waiting;
use crate::commands::migrate::{self, AUTOMATIC_REPAIR, throttle};
use crate::commands::plan::Overrides;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::note;

/// The rules that a plan violates if the cluster has changed since it was observed.
const RULES_OF_RACES: [&str; 4] = ["nothing-to-do", "already-member", "unknown-node", "live-node"];

/// What a convergence may do.
#[derive(Debug)]
pub struct Options {
    pub drains: Drains,
    /// Whether to wait until drained nodes hold no replicas, without a grace period.
    pub ends_grace: bool,
    pub overrides: Overrides,
}

/// The members that may leave the ring.
#[derive(Debug)]
pub enum Drains {
    Only(BTreeSet<NodeName>),
    Any,
}

/// The result of one comparison.
enum Step {
    /// Something was changed.
    Taken,
    /// The cluster is at work, as the line describes.
    InProgress(String),
    /// Nothing can be done until the obstacle goes away.
    Blocked(Failure),
    Converged,
}

/// A run of `apply` on an existing cluster.
pub struct Convergence<'a> {
    globals: Globals,
    client: Client,
    file: &'a ClusterFile,
    options: Options,
    waiting: Waiting,
    /// Settings and access are sent once, so that two runs with different files do not undo each other
    /// forever.
    is_configured: bool,
    has_warned_of_grace: bool,
    /// The IDs of the undeclared tokens to revoke.
    revocations: Vec<String>,
    /// The last plan that this run has waited for.
    awaited_plan: Option<u64>,
}

impl<'a> Convergence<'a> {
    pub fn new(
        globals: Globals,
        file: &'a ClusterFile,
        options: Options,
        waiting: Waiting,
    ) -> Self {
        let client = globals.client();
        Self {
            globals,
            client,
            file,
            options,
            waiting,
            is_configured: false,
            has_warned_of_grace: false,
            revocations: Vec::new(),
            awaited_plan: None,
        }
    }

    /// Also revokes the tokens with these IDs.
    pub(super) fn revoking(self, revocations: Vec<String>) -> Self {
        Self { revocations, ..self }
    }

    /// Warns, once, if the file's grace period shortens the rollback window of a plan.
    pub(super) fn warn_of_shorter_grace(&mut self, cluster: &Observation) {
        let Some(grace_ms) = self.file.settings.get(&Setting::Grace) else { return };
        let consequence =
            throttle::shortened_grace(&cluster.plans, cluster.settings.grace_ms, *grace_ms);

        if let Some(consequence) = consequence.filter(|_| !self.has_warned_of_grace) {
            note(&format!("warning: {consequence}"));
            self.has_warned_of_grace = true;
        }
    }

    /// Checks that the difference may be applied, and returns the preview of its first plan, if that
    /// can start now. Changes nothing.
    pub(super) async fn review(
        &self,
        cluster: &Observation,
        difference: &Difference,
    ) -> Result<Option<PlanPreview>, Failure> {
        self.check_drains(difference)?;
        if cluster.plan_in_progress().is_some() {
            return Ok(None);
        }
        check_replaced(difference)?;

        let Some(mut plan) = difference.next_plan(cluster.status.epoch) else { return Ok(None) };
        plan.dry_run = true;
        match self.start(&plan).await {
            Ok(response) => Ok(Some(response.preview)),
            Err(error) => blocked_by(error).map(|_| None),
        }
    }

    pub async fn run(&mut self) -> Result<(), Failure> {
        self.waiting.record_progress();

        loop {
            // With the ring, the client finds other nodes when its endpoints leave the cluster.
            let _ = self.client.refresh().await;
            let cluster =
                self.waiting.retry(async || Observation::fetch(&self.client).await).await?;

            match self.step(&cluster).await? {
                Step::Taken => self.waiting.record_progress(),
                Step::InProgress(line) => self.waiting.for_progress(line).await,
                Step::Blocked(obstacle) => self.waiting.for_obstacle(obstacle).await?,
                Step::Converged => return Ok(()),
            }
        }
    }

    async fn step(&mut self, cluster: &Observation) -> Result<Step, Failure> {
        self.check_not_aborted(cluster)?;
        let difference = Difference::between(self.file, cluster)?;
        if !cluster.status.availability.can_change_membership {
            return Ok(Step::Blocked(unavailable(cluster)));
        }
        if !self.is_configured && !difference.has_unchecked_changes() {
            return self.configure(cluster, &difference).await;
        }
        if let Some(plan) = cluster.plan_in_progress() {
            return self.follow(plan, cluster, &difference).await;
        }

        self.check_drains(&difference)?;
        check_replaced(&difference)?;
        if !cluster.status.availability.without_majority.is_empty() {
            return Ok(Step::Blocked(unavailable(cluster)));
        }
        if let Some(plan) = difference.next_plan(cluster.status.epoch) {
            return self.start_plan(&plan).await;
        }
        if let Some(obstacle) = absence(cluster, &difference) {
            return Ok(Step::Blocked(obstacle));
        }

        if let Some(node) = difference.replaced_dead.first() {
            return self.evict(node).await;
        }
        if self.options.ends_grace && !difference.in_grace.is_empty() {
            return self.end_grace(cluster, &difference).await;
        }
        self.finish(cluster, &difference).await
    }

    fn check_drains(&self, difference: &Difference) -> Result<(), Failure> {
        let Drains::Only(permitted) = &self.options.drains else { return Ok(()) };
        let others: Vec<_> = difference.leaving().filter(|it| !permitted.contains(*it)).collect();
        if others.is_empty() {
            return Ok(());
        }

        let message = format!("members are missing from the file: {}", list(others));
        Err(rejected(message, "add them to the file, or pass --drain to take them out of the ring"))
    }

    /// Fails if somebody has cancelled the awaited plan, or if it has failed. It must not start again.
    fn check_not_aborted(&self, cluster: &Observation) -> Result<(), Failure> {
        // A plan that was superseded is not the newest.
        let newest = cluster.plans.first().filter(|plan| Some(plan.id) == self.awaited_plan);
        let aborted =
            newest.filter(|it| it.phase == PlanPhase::Aborted && it.kind != AUTOMATIC_REPAIR);
        let Some(plan) = aborted else { return Ok(()) };

        let reason = plan.reason.as_deref().unwrap_or("no reason was recorded");
        let message = format!("plan {} was aborted: {reason}", plan.id);
        Err(Failure::new(Exit::CheckFailed, message)
            .with_hint(format!("kvctl migrate show {}", plan.id)))
    }

    /// Changes the settings and the access, once the cluster has accepted all parts of the file.
    async fn configure(
        &mut self,
        cluster: &Observation,
        difference: &Difference,
    ) -> Result<Step, Failure> {
        let file = self.file;
        let access =
            self.waiting.retry(async || file.access.preview(&self.client, &self.revocations).await);
        let changes_access = access.await?.iter().any(AccessEntry::is_change);
        if changes_access || !difference.settings.is_empty() {
            self.review(cluster, difference).await?;
        }

        if !difference.settings.is_empty() {
            self.warn_of_shorter_grace(cluster);
            let changed = difference.settings.iter().map(|(setting, _, value)| (*setting, *value));
            let request = settings::request(&changed.collect());
            if let Err(error) = throttle::set(&self.globals, &request).await {
                return blocked_by(error);
            }
        }
        if changes_access {
            self.waiting
                .retry(async || file.access.apply(&self.client, &self.revocations).await)
                .await?;
        }

        self.is_configured = true;
        Ok(Step::Taken)
    }

    /// Waits for a plan, whoever has started it.
    async fn follow(
        &mut self,
        plan: &PlanRecord,
        cluster: &Observation,
        difference: &Difference,
    ) -> Result<Step, Failure> {
        if self.has_lost_joining_node(plan, cluster) {
            note(&format!("cancelling plan {}, because a joining node has lost its data", plan.id));
            self.awaited_plan = None;
            return self.act(PlanAction::Cancel, plan).await;
        }
        self.awaited_plan = Some(plan.id);

        let is_down = |node: &NodeStatus| {
            node.info.is_none()
                && !matches!(
                    node.state,
                    NodeState::Spare | NodeState::Removed | NodeState::Draining
                )
        };
        let is_blocked = plan.moves.iter().any(|mv| mv.stage == MoveStage::Blocked);
        let is_paused = plan.paused || plan.copies_paused;
        if !is_blocked && !is_paused && !cluster.status.nodes.iter().any(is_down) {
            return Ok(Step::InProgress(format!("plan {}: {}", plan.id, migrate::progress(plan))));
        }

        // The cluster lets a plan supersede a repair that is blocked, or that lacks a dead node.
        let next = difference
            .next_plan(cluster.status.epoch)
            .filter(|next| !is_paused && !is_part_of(next, plan));
        if let Some(next) = next.filter(|_| self.check_drains(difference).is_ok())
            && let Ok(Step::Taken) = self.start_plan(&next).await
        {
            return Ok(Step::Taken);
        }

        let message = format!("plan {} is held up: {}", plan.id, migrate::progress(plan));
        Ok(Step::Blocked(rejected(message, hint_of(cluster))))
    }

    /// Returns whether a plan waits for a declared node that has restarted with an empty disk.
    fn has_lost_joining_node(&self, plan: &PlanRecord, cluster: &Observation) -> bool {
        let is_lost = |node: &NodeStatus| {
            let is_joining = matches!(
                node.state,
                NodeState::Joining | NodeState::Copying | NodeState::CatchingUp
            );
            is_joining && node.health == Health::Down && cluster.spare(&node.name).is_some()
        };
        let is_cancellable = plan.phase == PlanPhase::Moving && plan.kind != AUTOMATIC_REPAIR;

        is_cancellable
            && cluster.non_members().any(|it| self.file.declares(&it.name) && is_lost(it))
    }

    async fn start_plan(&mut self, request: &StartPlanRequest) -> Result<Step, Failure> {
        match self.start(request).await {
            Ok(response) => {
                self.awaited_plan = response.plan;
                response.plan.inspect(|plan| note(&format!("plan {plan} started")));
                Ok(Step::Taken)
            }
            Err(error) => blocked_by(error),
        }
    }

    async fn start(&self, request: &StartPlanRequest) -> Result<StartPlanResponse, ClientError> {
        self.client.order(&self.options.overrides.path(PLAN_START_PATH), request).await
    }

    async fn act(&self, order: PlanAction, plan: &PlanRecord) -> Result<Step, Failure> {
        let request = PlanActionRequest { order, plan: Some(plan.id) };
        match self.client.order::<PlanAnswer>(ORDER_PATH, &request).await {
            Ok(_) => Ok(Step::Taken),
            Err(error) => blocked_by(error),
        }
    }

    async fn evict(&self, node: &NodeName) -> Result<Step, Failure> {
        let request = RemoveNodeRequest { node: node.clone() };
        match self.client.order::<Done>(REMOVE_NODE_PATH, &request).await {
            Ok(_) => {
                note(&format!("evicted the dead {node}, which has been replaced"));
                Ok(Step::Taken)
            }
            Err(error) => blocked_by(error),
        }
    }

    async fn end_grace(
        &self,
        cluster: &Observation,
        difference: &Difference,
    ) -> Result<Step, Failure> {
        if let Some(plan) = cluster.plans.iter().find(|plan| plan.grace_ends_at.is_some()) {
            return self.act(PlanAction::EndGrace, plan).await;
        }

        let line = format!("old replicas are left on {}", list(&difference.in_grace));
        let is_down = |node: &NodeStatus| node.state == NodeState::Draining && node.info.is_none();
        Ok(match cluster.status.nodes.iter().any(is_down) {
            true => Step::Blocked(rejected(line, hint_of(cluster))),
            false => Step::InProgress(line),
        })
    }

    /// Forgets the dead spares, which is the last step.
    async fn finish(
        &self,
        cluster: &Observation,
        difference: &Difference,
    ) -> Result<Step, Failure> {
        let is_conflict = |error: &ClientError| {
            error.problem().is_some_and(|it| it.code == ProblemCode::Conflict)
        };

        for node in &difference.dead_spares {
            let request = RemoveNodeRequest { node: node.clone() };
            match self.client.order::<Done>(FORGET_NODE_PATH, &request).await {
                Ok(_) => {}
                // A spare stops responding a few seconds before it is marked down.
                Err(error) if is_conflict(&error) && !cluster.has_down(node) => {
                    return Ok(Step::Blocked(error.into()));
                }
                Err(error) if is_conflict(&error) => {
                    note(&format!("note: the spare {node} stays registered: {error}"));
                }
                Err(error) => return blocked_by(error),
            }
        }

        if !difference.in_grace.is_empty() {
            let nodes = list(&difference.in_grace);
            note(&format!(
                "note: keep {nodes} running until the grace period ends, or pass --end-grace"
            ));
        }
        Ok(match cluster.status.availability.partitions_electing {
            0 => Step::Converged,
            _ => Step::Blocked(Failure::new(Exit::Unreachable, "partitions are electing leaders")),
        })
    }
}

/// Returns whether a running plan already has all changes of a request. Starting the request would then
/// only repeat the plan.
fn is_part_of(request: &StartPlanRequest, plan: &PlanRecord) -> bool {
    let gains = |name: &NodeName| {
        let mut targets = plan.moves.iter().filter_map(|mv| mv.gain.as_deref());
        targets.any(|gain| gain.strip_suffix(" (new)").unwrap_or(gain) == name.as_str())
    };
    request.changes.iter().all(|change| match change {
        ChangeRequest::Replace { new, .. } => gains(new),
        ChangeRequest::Join { node } => gains(node),
        _ => false,
    })
}

/// Classifies an error as an obstacle that may go away, or as the end of the command.
fn blocked_by(error: ClientError) -> Result<Step, Failure> {
    let is_race = error.problem().is_some_and(|problem| {
        matches!(
            problem.code,
            ProblemCode::PlanUnderWay
                | ProblemCode::StalePlan
                | ProblemCode::WrongPhase
                | ProblemCode::NoSuchNode
        ) || problem.rule.as_deref().is_some_and(|rule| RULES_OF_RACES.contains(&rule))
    });

    match error.kind() {
        ErrorKind::Unavailable | ErrorKind::OutcomeUnknown => Ok(Step::Blocked(error.into())),
        _ if is_race => Ok(Step::Blocked(Failure { exit: Exit::Conflict, ..error.into() })),
        ErrorKind::Unsafe => Err(Failure { exit: Exit::Conflict, ..error.into() }),
        _ => Err(error.into()),
    }
}

fn check_replaced(difference: &Difference) -> Result<(), Failure> {
    match difference.unreplaced.first() {
        None => Ok(()),
        Some(node) => Err(rejected(
            format!("{node} is not in the file, but it is down and has no replacement"),
            format!(
                "start it so that it can be drained, or evict it with `kvctl remove {node} --now`"
            ),
        )),
    }
}

/// Returns the obstacle of declared nodes that are down or have not registered.
fn absence(cluster: &Observation, difference: &Difference) -> Option<Failure> {
    let first = difference.absent.first()?;
    let down: Vec<_> = difference.absent.iter().filter(|it| cluster.member(it).is_some()).collect();

    Some(match down.first() {
        Some(node) => rejected(
            format!("members are down: {}", list(down.iter().copied())),
            format!(
                "start {node}, with its data or without, or evict it with `kvctl remove {node} \
                 --now`; `kvctl status` may know why it is down"
            ),
        ),
        None => {
            let message = format!("nodes have not registered: {}", list(&difference.absent));
            let hint = format!(
                "start {first} with --seeds, and check its name in the file; `kvctl check` says if \
                 it was evicted"
            );
            Failure::new(Exit::NotFound, message).with_hint(hint)
        }
    })
}

fn unavailable(cluster: &Observation) -> Failure {
    let hint = "start the nodes that are down; if their disks are lost, run `kvctl recover`";
    rejected(cluster.status.availability.now.clone(), hint)
}

fn hint_of(cluster: &Observation) -> String {
    cluster.status.hint.clone().unwrap_or_else(|| "kvctl status".to_owned())
}

fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeName>) -> String {
    nodes.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
