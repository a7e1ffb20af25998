use super::*;
use crate::time::Time;

const SECOND: Duration = Duration::from_secs(1);

fn id(index: usize) -> NodeId {
    NodeId::from_u128(index as u128 + 1)
}

fn syncs(millis: u64) -> Measurements {
    Measurements { sync: Some(Duration::from_millis(millis)), ..Measurements::default() }
}

struct Nodes {
    monitors: [Monitor; 3],
    now: Time,
}

impl Nodes {
    fn new() -> Self {
        let mut nodes = Self { monitors: Default::default(), now: Time::ZERO };
        assert_eq!(nodes.run(10, [1, 1, 1].map(syncs)), [0; 3]);
        nodes
    }

    fn sickness(&self, index: usize) -> Option<Sickness> {
        self.monitors[index].verdicts(id(index), self.now).own
    }

    /// Returns for how many seconds each node was sick.
    fn run(&mut self, seconds: u32, measured: [Measurements; 3]) -> [u32; 3] {
        let mut sick = [0; 3];
        for _ in 0..seconds {
            self.now = self.now + SECOND;
            for from in 0..3 {
                self.monitors[from].measure(measured[from], None, |_| true, self.now);
                sick[from] += u32::from(self.sickness(from).is_some());
                self.send(from, false);
            }
        }
        sick
    }

    fn send(&mut self, from: usize, is_stopping: bool) {
        for to in (0..3).filter(|to| *to != from) {
            let report =
                self.monitors[from].report(id(to), self.sickness(from), is_stopping, self.now);
            self.monitors[to].note_report(id(from), report, self.now);
        }
    }

    /// Restarts the last node, and returns the length of its probation.
    fn restart(&mut self) -> u32 {
        self.monitors[2] = Monitor::default();
        self.monitors[..2].iter_mut().for_each(|it| it.note_restart(id(2), self.now));
        self.run(400, [1, 1, 1].map(syncs))[2].next_multiple_of(10)
    }
}

#[test]
fn one_or_two_slow_nodes_are_outliers() {
    let mut nodes = Nodes::new();
    assert_eq!(nodes.run(10, [100, 1, 1].map(syncs)), [5, 0, 0]);
    let text = nodes.sickness(0).unwrap().to_string();
    assert_eq!(text, "a disk sync takes 100 ms, against 1.0 ms on its peers");
    assert_eq!(nodes.monitors[1].verdicts(id(1), nodes.now).fitness(id(0)), Fitness::Slow);
    assert_eq!(nodes.run(10, [100, 100, 1].map(syncs)), [10, 5, 0]);
}

#[test]
fn common_small_and_brief_slowness_is_healthy() {
    let mut nodes = Nodes::new();
    let phases = [
        (1, [200, 1, 1]),
        (20, [200; 3]),
        (1, [200, 1, 1]),
        (20, [13, 1, 1]),
        (5, [900, 1, 1]),
        (9, [1; 3]),
    ];
    for (seconds, millis) in phases {
        assert_eq!(nodes.run(seconds, millis.map(syncs)), [0; 3], "{millis:?}");
    }
}

#[test]
fn a_busy_node_is_healthy_and_a_starved_node_is_not() {
    let turns = |(millis, cpu_percent)| Measurements {
        turn: Some(Duration::from_millis(millis)),
        workload: Workload { cpu_percent, ..Workload::default() },
        ..syncs(1)
    };
    assert_eq!(Nodes::new().run(20, [(50, 100), (1, 40), (1, 40)].map(turns)), [0; 3]);
    assert_eq!(Nodes::new().run(20, [(50, 25), (1, 40), (1, 40)].map(turns)), [15, 0, 0]);
    let reads = |(millis, disk_reads)| Measurements {
        read: Some(Duration::from_millis(millis)),
        workload: Workload { disk_reads, ..Workload::default() },
        ..syncs(millis)
    };
    assert_eq!(Nodes::new().run(20, [(200, 300), (8, 1), (8, 1)].map(reads)), [0; 3]);
    assert_eq!(Nodes::new().run(20, [(200, 90), (8, 90), (8, 90)].map(reads)), [15, 0, 0]);
}

#[test]
fn missing_figures_change_no_verdict() {
    let (mut nodes, unknown) = (Nodes::new(), Measurements::default());
    assert_eq!(nodes.run(30, [syncs(100), unknown, unknown]), [0; 3]);
    nodes.run(10, [100, 1, 1].map(syncs));
    assert_eq!(nodes.run(60, [unknown, syncs(1), syncs(1)]), [60, 0, 0]);
}

#[test]
fn probation_doubles_with_each_relapse_and_is_forgotten() {
    let mut nodes = Nodes::new();
    let probations = [60, 60, 700, 60].map(|healthy| {
        nodes.run(30, [100, 1, 1].map(syncs));
        nodes.run(healthy, [1, 1, 1].map(syncs))[0]
    });
    assert_eq!(probations, [11, 21, 41, 11]);
}

#[test]
fn only_repeated_crashes_lead_to_probation() {
    let mut nodes = Nodes::new();
    assert_eq!([(); 8].map(|()| nodes.restart()), [0, 10, 20, 40, 80, 160, 320, 320]);
    nodes.send(2, true);
    assert_eq!(nodes.restart(), 0);
}

#[test]
fn only_repeated_stalls_of_one_node_lead_to_probation() {
    let mut nodes = Nodes::new();
    let probations = [true, true, false, false].map(|is_shared| {
        for stall in [Some(Stall::Core), None] {
            nodes.send(1, false);
            nodes.monitors[0].note_stall(stall, is_shared, nodes.now);
        }
        nodes.run(20, [1, 1, 1].map(syncs))[0]
    });
    assert_eq!(probations, [0, 0, 0, 9]);
}

#[test]
fn distance_is_no_delay() {
    let mut monitor = LinkMonitor::default();
    let mut delay = |millis: &[u64], is_within_zone, hours: u32| {
        let link = |(index, millis): (usize, &u64)| Link {
            peer: id(index),
            round_trip: Duration::from_millis(*millis),
            is_within_zone,
        };
        let links: Vec<_> = millis.iter().enumerate().map(link).collect();
        monitor.common_delay(&links, Time::ZERO + SECOND * 3600 * hours).map(|it| it.as_millis())
    };
    assert_eq!(delay(&[80, 90], false, 0), Some(0));
    assert_eq!(delay(&[80, 90], true, 0), Some(80));
    assert_eq!(delay(&[80, 190], false, 0), Some(0));
    assert_eq!(delay(&[180, 190], false, 1), Some(100));
    assert_eq!(delay(&[180], false, 1), None);
    assert_eq!(delay(&[180, 190], false, 25), Some(0));
}
