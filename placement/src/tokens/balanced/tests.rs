//! Tests assignments that no sequence of complete rings produces.

use super::layout::Layout;
use super::primaries;
use crate::tests::support::node;
use crate::{NodeSpec, ReplicationFactor};

/// Two of four nodes own three quarters of the partitions. By weight, each node should have two
/// primaries. The two nodes cannot pass any to the others, so they must share theirs equally.
#[test]
fn primaries_that_cannot_reach_the_others_are_shared_among_their_owners() {
    let nodes: Vec<NodeSpec> = (0..4).map(|number| node(number, 0, 1)).collect();
    let nodes: Vec<&NodeSpec> = nodes.iter().collect();
    let mut rows = vec![vec![0, 1]; 6];
    rows.extend(vec![vec![2, 3]; 2]);
    let before = rows.clone();
    let factor = ReplicationFactor::new(2).unwrap();
    let layout = Layout::new(&nodes, rows.len(), factor, &before);
    let primaries = primaries::assign(&layout, &rows, &before);
    let led = |node| primaries.iter().filter(|it| **it == node).count();
    assert_eq!([led(0), led(1)], [3, 3]);
}
