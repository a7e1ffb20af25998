//! Checks the estimated time left against simulated plans whose real duration is known.

use placement::{Epoch, PartitionId};

use super::harness::{member, plan_of};
use crate::{Meter, Move, Phase, Plan, Stage, Step};

const MIB: u64 = 1 << 20;
const TICK_MS: u64 = 100;
const UNTHROTTLED: u64 = 1 << 30;

/// One target, which receives up to eight snapshots at a time and verifies one replica at a time.
/// Rates are in MiB/s.
#[derive(Clone, Copy, Debug)]
struct Target {
    moves: u32,
    mebibytes: u64,
    transfer_rate: u64,
    verify_rate: u64,
    throttle: u64,
    /// Whether verification waits for all transfers, as it does when client load leaves little
    /// capacity for either.
    is_starved: bool,
}

impl Target {
    /// Returns the plan's state at each tick. Like the real records, it updates the transferred
    /// bytes once a second.
    fn run(self) -> Vec<Plan> {
        let size = self.mebibytes * MIB;
        let new = |number| Move::new(PartitionId::new(number), Some(member(4)), None, 0);
        let mut plan = plan_of((0..self.moves).map(new).collect());
        plan.moves.iter_mut().for_each(|it| it.progress.bytes_total = size);
        let (mut received, mut read, mut states) = (vec![0; plan.moves.len()], 0, Vec::new());
        let at = |plan: &Plan, step| -> Vec<usize> {
            (0..plan.moves.len()).filter(|it| plan.moves[*it].stage.step() == Some(step)).collect()
        };
        while at(&plan, Step::Verified).len() < plan.moves.len() {
            for index in
                at(&plan, Step::Pending).into_iter().take(8 - at(&plan, Step::Copying).len())
            {
                plan.moves[index].stage = Stage::Running(Step::Copying);
            }
            states.push(plan.clone());
            if let Some(&index) = at(&plan, Step::CatchingUp).first()
                && (!self.is_starved || at(&plan, Step::Copying).is_empty())
            {
                read += self.verify_rate * MIB * TICK_MS / 1000;
                if read >= size {
                    (plan.moves[index].stage, read) = (Stage::Running(Step::Verified), read - size);
                }
            }
            let copying = at(&plan, Step::Copying);
            for &index in &copying {
                received[index] += self.transfer_rate * MIB * TICK_MS / 1000 / copying.len() as u64;
                if received[index] >= size || states.len() % 10 == 0 {
                    plan.moves[index].progress.bytes_done = received[index].min(size);
                }
                if received[index] >= size {
                    plan.moves[index].stage = Stage::Running(Step::CatchingUp);
                }
            }
        }
        states
    }
}

#[test]
fn the_time_left_is_within_a_factor_of_two_in_nine_of_ten_samples_after_the_first_quarter() {
    let base = Target {
        moves: 64,
        mebibytes: 32,
        transfer_rate: 60,
        verify_rate: 120,
        throttle: UNTHROTTLED,
        is_starved: false,
    };
    for target in [
        base,
        Target { verify_rate: 30, ..base },
        Target { is_starved: true, transfer_rate: 32, verify_rate: 32, ..base },
        Target { is_starved: true, transfer_rate: 32, verify_rate: 100, ..base },
        Target { is_starved: true, transfer_rate: 32, verify_rate: 32, throttle: 32 * MIB, ..base },
        Target { moves: 8, mebibytes: 256, ..base },
        Target { moves: 8, transfer_rate: 8, throttle: 8 * MIB, ..base },
        Target { moves: 100, mebibytes: 1024, transfer_rate: 100, verify_rate: 100, ..base },
    ] {
        let states = target.run();
        let mut meter = Meter::new(&states[0], target.throttle, 0);
        let (mut close, mut samples) = (0, 0);
        for (tick, plan) in states.iter().enumerate() {
            let now_ms = tick as u64 * TICK_MS;
            meter = meter.observe(plan, target.throttle, now_ms);
            let real_ms = (states.len() - tick) as u64 * TICK_MS + 400;
            if tick >= states.len() / 4 {
                let left_ms = meter.estimate(now_ms).left_ms.unwrap_or(0);
                close += u32::from((real_ms / 2..=real_ms * 2).contains(&left_ms));
                samples += 1;
            }
        }
        assert!(10 * close >= 9 * samples, "{close} of {samples}: {target:?}");
    }
}

#[test]
fn small_moves_under_a_low_throttle_are_not_overestimated_at_the_start() {
    const THROTTLE: u64 = 100 << 10;
    let new = |number| Move::new(PartitionId::new(number), Some(member(4)), None, 0);
    let mut plan = plan_of((0..100).map(new).collect());
    plan.moves.iter_mut().for_each(|mv| mv.progress.bytes_total = THROTTLE);
    plan.moves[..8].iter_mut().for_each(|mv| mv.stage = Stage::Running(Step::Copying));
    let meter = Meter::new(&plan, THROTTLE, 0);

    // After four of 100 seconds, the first transfers are half done.
    plan.moves[..8].iter_mut().for_each(|mv| mv.progress.bytes_done = THROTTLE / 2);
    let estimate = meter.observe(&plan, THROTTLE, 4000).estimate(4000);

    assert!((90_000..120_000).contains(&estimate.left_ms.unwrap()), "{estimate:?}");
}

#[test]
fn a_paused_plan_has_no_estimate_and_the_pause_does_not_lower_its_rate() {
    let target = Target {
        moves: 64,
        mebibytes: 32,
        transfer_rate: 60,
        verify_rate: 120,
        throttle: UNTHROTTLED,
        is_starved: false,
    };
    let states = target.run();
    let mut meter = Meter::new(&states[0], UNTHROTTLED, 0);
    for (tick, plan) in (0..).zip(&states[..=100]) {
        meter = meter.observe(plan, UNTHROTTLED, tick * TICK_MS);
    }
    let before = meter.estimate(10_000);
    meter = meter.observe(&Plan { paused: true, ..states[100].clone() }, UNTHROTTLED, 10_000);
    assert_eq!(meter.estimate(500_000).left_ms, None);
    assert_eq!(meter.observe(&states[100], UNTHROTTLED, 900_000).estimate(900_000), before);
    assert!((55 * MIB..65 * MIB).contains(&before.bytes_per_second), "{before:?}");
}

#[test]
fn a_rollback_that_compared_nothing_has_no_estimate_for_the_verification_afterwards() {
    let at = |step| {
        let mv = Move::back_to(PartitionId::new(0), member(4), Some(member(3)), 0);
        plan_of(vec![Move { stage: Stage::Running(step), ..mv }])
    };
    let meter = Meter::new(&at(Step::CatchingUp), UNTHROTTLED, 0);
    let meter = meter.observe(&at(Step::Verified), UNTHROTTLED, 200);
    let published =
        Plan { phase: Phase::Published { epoch: Epoch::new(2), at_ms: 300 }, ..at(Step::Serving) };
    assert_eq!(meter.observe(&published, UNTHROTTLED, 300).estimate(400).left_ms, None);
}
