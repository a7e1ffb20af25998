"""When bulk calls start, in simulated time."""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass, field

import pytest

from ringkv._core.pacer import CALLS_MAX, IDLE_SECONDS, TARGET_SECONDS_MIN, Outcome, Pacer, Ticket

TIMEOUT = 5.0


@dataclass
class Simulation:
    """A cluster that executes one call after another, at a distance."""

    service_seconds: float
    round_trip: float = 0.0
    pacer: Pacer = field(default_factory=Pacer)
    now: float = 0.0
    sent: int = 0
    in_flight_max: int = 0

    def enqueue(self, cost: int = 1000, key: str | None = None) -> Ticket:
        """Adds a call."""
        ticket = Ticket(cost, TIMEOUT, self.now + TIMEOUT, key)
        self.pacer.enqueue(ticket, self.now)
        self.pacer.advance(self.now)
        return ticket

    def gather(self, count: int, sick: Container[int] = (), cost: int = 1000) -> list[float]:
        """Returns the seconds after which calls have succeeded. The `sick` calls get no response."""
        began_at = busy_until = self.now
        calls = {self.enqueue(cost): index for index in range(count)}
        responses: dict[Ticket, float] = {}
        successes = []
        self.sent = self.in_flight_max = 0

        def next_event(ticket: Ticket) -> float:
            if ticket in responses:
                return min(responses[ticket], ticket.ends_at)
            return self.pacer.wakes_at(ticket)

        while calls:
            for ticket, index in calls.items():
                if ticket not in responses and self.pacer.has_started(ticket):
                    self.sent += 1
                    busy_until = max(busy_until, self.now) + self.service_seconds
                    responses[ticket] = math.inf if index in sick else busy_until + self.round_trip
            self.in_flight_max = max(self.in_flight_max, len(responses))

            ticket = min(calls, key=next_event)
            self.now = next_event(ticket)
            if ticket not in responses and self.now < self.pacer.deadline(ticket):
                self.pacer.advance(self.now)
                continue
            if responses.pop(ticket, math.inf) <= self.now:
                ticket.outcome = Outcome.EXECUTED
                successes.append(self.now - began_at)
            self.pacer.finish(ticket, self.now)
            del calls[ticket]
        return successes


@pytest.mark.parametrize("seconds", [0.01, 0.1, 0.5, 1.0, 2.4])
def test_all_calls_succeed_as_fast_as_the_cluster_allows(seconds: float) -> None:
    successes = Simulation(seconds).gather(100)
    assert len(successes) == 100
    assert max(successes) == pytest.approx(100 * seconds)


@pytest.mark.parametrize("round_trip", [0.06, 0.3])
def test_distance_costs_only_a_few_round_trips(round_trip: float) -> None:
    successes = Simulation(0.01, round_trip).gather(100)
    assert max(successes) < 1.0 + 8 * round_trip


def test_a_dead_cluster_fails_all_calls_in_one_timeout() -> None:
    simulation = Simulation(0.01)
    assert not simulation.gather(100, sick=range(100))
    assert simulation.now == TIMEOUT
    assert simulation.sent == 2


def test_stalls_do_not_send_one_window_after_another() -> None:
    simulation = Simulation(0.02)
    simulation.gather(100)
    window = simulation.in_flight_max
    simulation.gather(100, sick=range(100))
    assert simulation.sent <= window + 2


@pytest.mark.parametrize("sick", [range(1), range(50), range(0, 100, 10)])
def test_calls_for_a_sick_partition_do_not_block_the_others(sick: range) -> None:
    successes = Simulation(0.01).gather(100, sick)
    assert len(successes) == 100 - len(sick)
    assert max(successes) < 4.0


def test_the_window_shrinks_when_the_cluster_slows_down() -> None:
    simulation = Simulation(0.03)
    simulation.gather(100)
    simulation.service_seconds = 0.3
    assert len(simulation.gather(100)) == 100
    simulation.gather(100)
    assert simulation.in_flight_max <= 3


def test_a_slightly_late_first_call_of_a_burst_does_not_collapse_the_window() -> None:
    simulation = Simulation(0.02)
    simulation.gather(100)
    first, *_ = [simulation.enqueue() for _ in range(10)]

    simulation.now += 1.1 * TARGET_SECONDS_MIN
    first.outcome = Outcome.EXECUTED
    simulation.pacer.finish(first, simulation.now)
    assert simulation.pacer._window > 9000


def test_an_old_window_is_not_trusted() -> None:
    simulation = Simulation(0.001)
    simulation.gather(100)
    simulation.now += IDLE_SECONDS + 1
    simulation.service_seconds = 1.0
    assert len(simulation.gather(100)) == 100


def test_the_number_of_calls_is_bounded() -> None:
    simulation = Simulation(0.0, round_trip=0.06)
    simulation.gather(400, cost=40)
    assert simulation.in_flight_max == CALLS_MAX


def test_a_retry_goes_first_and_keeps_its_deadline() -> None:
    simulation = Simulation(1.0)
    pacer = simulation.pacer
    pacer.finish(simulation.enqueue(key="lost"), 0.0)
    running, waiting, retry = (simulation.enqueue(key=key) for key in ("a", "b", "lost"))

    running.outcome = Outcome.EXECUTED
    pacer.finish(running, 1.0)
    assert pacer.has_started(retry)
    assert retry.ends_at == TIMEOUT
    assert pacer.deadline(waiting) == 1.0 + TIMEOUT
