//! The release binary contains no fault injection.

use integration_tests::cluster::find_binary;

/// Present in every binary that can inject deliberate faults.
const MARKER: &[u8] = b"ringkv-deliberate-faults";

#[test]
fn the_release_binary_has_no_fault_injection() {
    let has_faults = |name, variable| {
        let binary = std::fs::read(find_binary(name, variable).unwrap()).unwrap();
        binary.windows(MARKER.len()).any(|window| window == MARKER)
    };
    assert!(has_faults("kvnode-faults", "KVNODE_FAULTS"), "kvnode-faults lacks the marker");
    assert!(!has_faults("kvnode", "KVNODE"), "kvnode was built with the feature `faults`");
}
