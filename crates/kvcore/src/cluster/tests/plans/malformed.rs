//! Any member can propose any command. Whatever a command contains, group 0 must not panic, and its
//! state must stay consistent.

use proptest::prelude::*;

use super::*;
use crate::cluster::ViewError;

/// Returns cluster states from several stages of a plan, and commands intended for those states.
fn stages() -> (Vec<ClusterState>, Vec<ClusterCommand>) {
    let mut log = Log::new(6);
    let mut states = vec![log.state.clone()];
    let changes = [log.replace(1, 11), Change::Drain(id(2))];
    log.stage(&changes);
    let proposal = log.proposal(&changes);
    states.push(log.state.clone());
    let ClusterOutcome::Planned(plan) = log.apply(proposal.clone()) else { panic!("not planned") };
    states.push(log.state.clone());
    log.verify(plan);
    states.push(log.state.clone());
    assert_eq!(log.publish(plan), done());
    states.push(log.state.clone());
    log.advance(plan, Step::Swapping, &Advance::to(Transition::Swapped));
    states.push(log.state.clone());
    let rollback = rollback_proposal(&log.state, plan, 9_000).unwrap();

    let (lossy, stuck) = two_dead();
    let survivor = |partition: &PartitionId| {
        let replicas = lossy.state.known_replicas(*partition).into_iter();
        let live = replicas
            .filter(|member| !lossy.state.is_down(member.node))
            .map(|member| member.replica);
        live.map(|replica| (*partition, replica)).next()
    };
    let survivors = stuck.iter().filter_map(survivor).collect();
    states.push(lossy.state.clone());

    let gate = Some(Gate { index: LogIndex(20), digest: 1 });
    let moves = |step, transition| {
        let advance = Advance { gate, watermark: Some(LogIndex(3)), ..Advance::to(transition) };
        let of = |number| (MoveId { plan, number }, Some(step), advance.clone());
        ClusterCommand::Advance { epoch: Epoch::new(1), moves: (0..3).map(of).collect(), at_ms: 9 }
    };
    let settings = SettingsChange {
        enable_redis_databases: false,
        read_leases: None,
        copy_bytes_per_second: Some(1),
        moves_per_node: Some(1),
        grace_ms: Some(1),
        repair_after_ms: Some(1),
        group0_voters: Some(3),
        scrub_every_ms: Some(1),
        election_timeout_ms: Some(1),
    };
    let token = AccessToken {
        name: "app".into(),
        hash: [7; 32],
        scopes: Scopes { read: vec!["a".into()], ..Scopes::default() },
        expires_at_ms: Some(1),
    };
    let limit = RateLimit { reads: Some(1), writes: None };
    let commands = vec![
        ClusterCommand::Register(registration(12, "b")),
        ClusterCommand::SetHealth(vec![(id(1), Health::Down), (id(2), Health::Up)]),
        ClusterCommand::Truncate { through: LogIndex(3) },
        ClusterCommand::Stage(log.replace(3, 12)),
        ClusterCommand::ClearDraft,
        ClusterCommand::Apply(Box::new(proposal)),
        ClusterCommand::Apply(Box::new(rollback)),
        moves(Step::Pending, Transition::Admit),
        moves(Step::Copying, Transition::Installed),
        moves(Step::CatchingUp, Transition::Verified),
        ClusterCommand::Publish { plan, base_epoch: Epoch::new(1), at_ms: 9, full: [].into() },
        ClusterCommand::Cancel { plan, at_ms: 9 },
        ClusterCommand::Pause { plan, paused: true },
        ClusterCommand::EndGrace { plan },
        ClusterCommand::Configure(settings),
        ClusterCommand::RecordSignals { plan, signals: Signals::default(), at_ms: 9 },
        ClusterCommand::Evict(id(12)),
        ClusterCommand::RetireGroup0 { epoch: Epoch::new(2) },
        ClusterCommand::StageAll(vec![log.replace(3, 12), Change::Drain(id(4))]),
        ClusterCommand::RaiseLevel { to: Level::NEWEST, supported_by: (1..4).map(id).collect() },
        ClusterCommand::SetMaintenance { node: id(1), on: true },
        ClusterCommand::ChooseGroup0 { without: [id(4)].into(), full: [].into() },
        ClusterCommand::Recover { lost_nodes: [id(4), id(5)].into(), survivors, at_ms: 9 },
        ClusterCommand::Scrub { at_ms: 9 },
        ClusterCommand::SetRateLimit { prefix: "a".into(), limit },
        ClusterCommand::SetUpAccess { id: AccessTokenId(1), token: token.clone() },
        ClusterCommand::ChangeAccess(vec![crate::cluster::AccessEdit::PutToken {
            id: AccessTokenId(3),
            token: token.clone(),
            is_copy: true,
        }]),
        ClusterCommand::CreateAccessToken { id: AccessTokenId(2), token },
        ClusterCommand::RevokeAccessToken(AccessTokenId(1)),
        ClusterCommand::ClearDraft.idempotent(crate::cluster::CommandId(1), Revision(1)),
    ];
    (states, commands)
}

/// Generates bytes that are likely to be meaningful: small numbers and boundary values.
fn any_byte() -> impl Strategy<Value = u8> {
    prop_oneof![0_u8..8, Just(0x7f), Just(0x80), Just(0xff), any::<u8>()]
}

#[test]
fn no_decodable_command_crashes_group_0_or_corrupts_its_state() {
    let (states, commands) = stages();
    let encoded: Vec<_> = commands.iter().map(codec::encode).collect();
    let corruption = (
        0..states.len(),
        proptest::collection::vec(0..encoded.len(), 1..6),
        proptest::collection::vec((any::<usize>(), any::<usize>(), any_byte()), 0..6),
    );
    let config = ProptestConfig { cases: 20_000, ..ProptestConfig::default() };
    proptest!(config, |((state, chosen, flips) in corruption)| {
        let mut state = states[state].clone();
        let mut bytes: Vec<_> = chosen.iter().map(|number| encoded[*number].clone()).collect();
        for (command, offset, byte) in flips {
            let command = command % bytes.len();
            let offset = offset % bytes[command].len();
            bytes[command][offset] = byte;
        }
        let commands = bytes.iter().filter_map(|it| codec::decode::<ClusterCommand>(it).ok());
        for (command, revision) in commands.zip(100..) {
            let _ = apply(&mut state, Revision(revision), command);
            prop_assert_eq!(state.check(), Ok(()));
            let again: ClusterState = codec::decode(&codec::encode(&state)).unwrap();
            prop_assert_eq!(&again, &state);
        }
    });
}

#[test]
fn counters_cannot_be_driven_to_overflow() {
    let mut log = Log::new(3);
    for at_ms in [u64::MAX, 1, u64::MAX] {
        assert_eq!(log.submit(ClusterCommand::Scrub { at_ms }), done());
    }
    let last = |state: &ClusterState| {
        let (mut revision, mut directory) = (state.clone(), state.clone());
        (revision.revision, directory.directory_revision) = (Revision(u64::MAX), u64::MAX);
        let (mut replica, mut plan) = (state.clone(), state.clone());
        (replica.next_replica, plan.next_plan) = (ReplicaId(u64::MAX), PlanId(u64::MAX));
        [revision, directory, replica, plan]
    };
    for state in last(&log.state) {
        let rule = "counters are far from their end";
        assert_eq!(state.check(), Err(ViewError::Inconsistent { rule }), "{state:?}");
    }
}

#[test]
fn an_invalid_group_0_voter_count_falls_back_to_the_default() {
    for voters in [0, 1, 2, 4, 6, u32::MAX] {
        let mut log = Log::new(6);
        let change = SettingsChange { group0_voters: Some(voters), ..SettingsChange::default() };
        assert_eq!(log.submit(ClusterCommand::Configure(change)), done());
        assert_eq!(
            log.submit(ClusterCommand::ChooseGroup0 { without: [].into(), full: [].into() }),
            done()
        );
        assert_eq!(log.state.group0.len(), 3, "{voters}");
    }
}

#[test]
fn a_state_with_oversized_groups_is_invalid() {
    let log = Log::new(3);
    let many_members = |first: u64| {
        let member = |replica| Member { replica: ReplicaId(replica), node: id(1) };
        (first..first + 300).map(member).collect::<Vec<_>>()
    };
    let next = log.state.next_replica.get();
    let mut state = ClusterState { next_replica: ReplicaId(next + 1000), ..log.state.clone() };
    assert_eq!(state.check(), Ok(()));
    let too_many = Err(ViewError::Inconsistent { rule: "a group has a handful of members" });
    state.replicas[0] = many_members(next);
    assert_eq!(state.check(), too_many);
    state.replicas[0].truncate(1);
    state.group0 = many_members(next + 500);
    assert_eq!(state.check(), too_many);
}

#[test]
fn the_last_backup_is_the_newest_and_never_in_the_future() {
    let mut log = Log::new(3);
    for (began_ms, at_ms, recorded) in
        [(50, 60, 50), (40, 70, 50), (u64::MAX, 900, 900), (75, 80, 75)]
    {
        assert_eq!(
            log.submit(ClusterCommand::RecordBackup { began_ms, at_ms, is_point: false }),
            done()
        );
        assert_eq!(log.state.last_backup_ms, Some(recorded));
    }
}
