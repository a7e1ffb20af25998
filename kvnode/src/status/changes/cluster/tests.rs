//! Tests of the log lines for view changes.

use kvadmin::test_cluster::view_of;

use kvcore::cluster::{
    BootstrapSpec, ClusterCommand, ClusterOutcome, PlanProposal, Registration, SettingsChange,
    apply, bootstrap_state,
};
use kvcore::{ClusterId, Level, Revision};
use migration::{Advance, Gate, LogIndex, PlanId, Signals, Step, Transition};
use placement::{
    Change, NodeName, NodeSpec, NodeState, PartitionBits, ReplicationFactor, TokenPolicy, Weight,
    Zone,
};

use super::*;

/// Applies commands to a cluster state and returns the log lines for each.
struct Scenario {
    state: ClusterState,
    index: u64,
}

fn id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn registration(number: u128) -> Registration {
    Registration {
        id: id(number),
        name: NodeName::parse(&format!("n{number}")).unwrap(),
        zone: Zone::parse(&format!("z{}", (number - 1) % 3 + 1)).unwrap(),
        weight: Weight::ONE,
        client_address: format!("10.0.0.{number}:7400"),
        peer_address: format!("10.0.0.{number}:7401"),
    }
}

fn view(state: &ClusterState) -> View {
    view_of(state.clone())
}

impl Scenario {
    fn new() -> Self {
        let bootstrap = BootstrapSpec {
            cluster: ClusterId(1),
            initial_nodes: (1..=3).map(registration).collect(),
            partition_bits: PartitionBits::new(4).unwrap(),
            replication_factor: ReplicationFactor::DEFAULT,
            vnodes_per_node: 8,
            policy: TokenPolicy::Balanced,
            now_ms: 0,
            level: Level::NEWEST,
        };
        Self { state: bootstrap_state(&bootstrap).unwrap(), index: 1 }
    }

    fn execute(&mut self, command: ClusterCommand) -> Vec<String> {
        let before = view(&self.state);
        self.index += 1;
        let outcome = apply(&mut self.state, Revision(self.index), command);
        assert!(!matches!(outcome, ClusterOutcome::Rejected(_)), "{outcome:?}");
        let lines = changes(&before, &view(&self.state), id(1));
        lines.iter().map(ToString::to_string).collect()
    }

    fn join(&self, number: u128) -> Change {
        let registration = &self.state.nodes[&id(number)].registration;
        Change::Join(NodeSpec {
            id: registration.id,
            name: registration.name.clone(),
            zone: registration.zone.clone(),
            weight: registration.weight,
            state: NodeState::Spare,
        })
    }

    fn apply(&mut self, change: Change) -> Vec<String> {
        let rules = self.state.settings.rules();
        let plan = placement::plan(&self.state.ring, &[change], &rules).unwrap();
        self.execute(ClusterCommand::Apply(Box::new(PlanProposal::of(&plan, 5_000))))
    }

    /// Advances all moves that are in step `from`.
    fn advance(&mut self, from: Step, advance: &Advance) -> Vec<String> {
        let moves = self.state.plans[0].numbered();
        let moves = moves.filter(|(_, mv)| mv.stage.step() == Some(from));
        let moves = moves.map(|(id, _)| (id, Some(from), advance.clone())).collect();
        let epoch = self.state.epoch();
        self.execute(ClusterCommand::Advance { epoch, moves, at_ms: 6_000 })
    }

    fn verify(&mut self) {
        let gate = Some(Gate { index: LogIndex(20), digest: 1 });
        let watermark = Some(LogIndex(10));
        let installed = Advance { watermark, ..Advance::to(Transition::Installed) };
        let verified = Advance { gate, ..Advance::to(Transition::Verified) };
        for (step, advance) in [
            (Step::Pending, Advance::to(Transition::Admit)),
            (Step::Copying, installed),
            (Step::CatchingUp, verified),
        ] {
            assert_eq!(self.advance(step, &advance), NOTHING, "individual steps are not logged");
        }
    }
}

const NOTHING: [&str; 0] = [];
const PLAN: PlanId = PlanId(1);

#[test]
fn only_initial_nodes_log_the_bootstrap() {
    let state = Scenario::new().state;
    assert_eq!(
        bootstrapped(&state, id(1)).unwrap().to_string(),
        "INFO cluster bootstrapped: nodes 3, zones 3, partitions 16, replication factor 3 epoch=1"
    );
    assert_eq!(bootstrapped(&state, id(4)), None);
}

#[test]
fn a_join_is_logged_from_registration_until_the_old_replicas_are_deleted() {
    let mut scenario = Scenario::new();
    assert_eq!(
        scenario.execute(ClusterCommand::Register(registration(4))),
        ["INFO node registered: zone z1, weight 1, clients at 10.0.0.4:7400, \
          peers at 10.0.0.4:7401 node=n4"]
    );
    let join = scenario.join(4);
    assert_eq!(
        scenario.execute(ClusterCommand::Stage(join.clone())),
        ["INFO change staged: join n4 in zone z1"]
    );
    let applied = scenario.apply(join);
    let moves = scenario.state.plans[0].moves.len();
    assert_eq!(applied, [format!("INFO plan applied: join n4 in zone z1 (moves: {moves}) plan=1")]);
    assert_eq!(
        progress(&scenario.state).unwrap().to_string(),
        format!("INFO moves: {moves} pending plan=1")
    );
    scenario.verify();
    let base_epoch = scenario.state.epoch();
    assert_eq!(
        scenario.execute(ClusterCommand::Publish {
            plan: PLAN,
            base_epoch,
            at_ms: 7_000,
            full: [].into()
        }),
        ["INFO new ring published epoch=2 plan=1"]
    );
    assert_eq!(
        scenario.advance(Step::Swapping, &Advance::to(Transition::Swapped)),
        ["INFO new owners are serving: all moves have switched over plan=1"]
    );
    assert_eq!(progress(&scenario.state), None, "no progress is logged during the grace period");
    let after_swap = Some(Gate { index: LogIndex(30), digest: 1 });
    let retire = Advance { after_swap, ..Advance::to(Transition::Retire) };
    assert_eq!(
        scenario.advance(Step::Serving, &retire),
        ["INFO grace period ended: deleting old replicas plan=1"]
    );
    assert_eq!(scenario.advance(Step::Retiring, &Advance::to(Transition::Retired)), NOTHING);
    let signals = Signals::default();
    assert_eq!(
        scenario.execute(ClusterCommand::RecordSignals { plan: PLAN, signals, at_ms: 8_000 }),
        ["INFO plan finished plan=1"]
    );
}

#[test]
fn each_health_change_is_logged_once() {
    let mut scenario = Scenario::new();
    let mut set_health =
        |health| scenario.execute(ClusterCommand::SetHealth(vec![(id(2), health)]));
    assert_eq!(
        set_health(Health::Suspect),
        ["INFO node is suspect: heartbeats are missing node=n2"]
    );
    assert_eq!(set_health(Health::Down), ["WARN node is down node=n2"]);
    assert_eq!(set_health(Health::Down), NOTHING);
    assert_eq!(set_health(Health::Up), ["INFO node is back node=n2"]);
}

#[test]
fn blocked_moves_are_logged_once_with_a_remedy() {
    let mut scenario = Scenario::new();
    scenario.execute(ClusterCommand::Register(registration(4)));
    let join = scenario.join(4);
    scenario.execute(ClusterCommand::Stage(join.clone()));
    scenario.apply(join);
    let moves = scenario.state.plans[0].moves.len();
    scenario.advance(Step::Pending, &Advance::to(Transition::Admit));
    let fails = |message: &str| {
        Advance::to(Transition::Block(Obstacle::TransferFailing(id(4), message.to_owned())))
    };
    let lines = scenario.advance(Step::Copying, &fails("no answer for 30 s"));
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    assert!(
        line.starts_with(&format!(
            "WARN moves blocked ({moves} in this plan): the transfer to n4 is failing: no answer for 30 s (check"
        )),
        "{line}"
    );
    assert_eq!(scenario.advance(Step::Copying, &fails("no answer for 31 s")), NOTHING);
    let lines = scenario.advance(Step::Copying, &Advance::to(Transition::Unblock));
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    assert!(
        line.starts_with("INFO moves no longer blocked; the cause was: the transfer to n4"),
        "{line}"
    );
    assert_eq!(
        scenario.execute(ClusterCommand::Pause { plan: PLAN, paused: true }),
        ["INFO plan paused plan=1"]
    );
    assert_eq!(
        scenario.execute(ClusterCommand::Cancel { plan: PLAN, at_ms: 9_000 }),
        ["INFO plan aborted: cancelled plan=1"]
    );
}

#[test]
fn setting_changes_are_logged_with_old_and_new_values() {
    let mut scenario = Scenario::new();
    let change = SettingsChange { copy_bytes_per_second: Some(0), ..SettingsChange::default() };
    assert_eq!(
        scenario.execute(ClusterCommand::Configure(change)),
        ["INFO settings changed: transfer bytes per second 1073741824 -> 0"]
    );
}
