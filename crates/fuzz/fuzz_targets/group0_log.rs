//! Fuzzes the commands in group 0's log, which come from its leader or from disk.
#![no_main]

use std::sync::LazyLock;

use fuzz::{initial_state, parts, sealed};
use kvcore::cluster::{ClusterCommand, ClusterState, apply};
use kvcore::{Revision, codec};
use libfuzzer_sys::fuzz_target;

static INITIAL_STATE: LazyLock<ClusterState> = LazyLock::new(|| initial_state(4, 2));

fuzz_target!(|input: &[u8]| {
    let mut state = INITIAL_STATE.clone();
    let commands = parts(input).filter_map(|it| codec::decode::<ClusterCommand>(&sealed(it)).ok());
    for (command, revision) in commands.zip(2..) {
        assert_eq!(
            codec::decode::<ClusterCommand>(&codec::encode(&command)).as_ref().ok(),
            Some(&command)
        );
        let _ = apply(&mut state, Revision(revision), command);
        assert_eq!(state.check(), Ok(()));
    }
    let again: ClusterState = codec::decode(&codec::encode(&state)).expect("as it was written");
    assert_eq!(again, state);
});
