//! The release binary contains no fault injection.

use integration_tests::cluster::find_program;

/// Present in every binary that can inject deliberate faults.
const MARK: &[u8] = b"ringkv-deliberate-faults";

#[test]
fn the_released_node_can_commit_no_deliberate_fault() {
    let can = |name, variable| {
        let program = std::fs::read(find_program(name, variable).unwrap()).unwrap();
        program.windows(MARK.len()).any(|window| window == MARK)
    };
    assert!(can("kvnode-faults", "KVNODE_FAULTS"), "kvnode-faults lacks the marker");
    assert!(!can("kvnode", "KVNODE"), "kvnode was built with the feature `faults`");
}
