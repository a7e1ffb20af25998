//! Fuzzes the entries in a partition's log, which come from its leader or from disk.
#![no_main]

use fuzz::parts;
use kvcore::partition::{EntryPayload, PartitionState, Record, RecordMap};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let (mut state, mut rows) = (PartitionState::default(), RecordMap::default());
    for payload in parts(input).filter_map(|it| EntryPayload::decode(it).ok()) {
        assert_eq!(EntryPayload::decode(&payload.encode()).as_ref().ok(), Some(&payload));
        state.apply_entry_time(payload.entry_time());
        for command in payload.commands {
            let _ = rows.apply(&mut state, command);
        }
    }
    for record in rows.records.values() {
        Record::decode(record.clone()).expect("as it was written");
    }
    let _ = rows.digest(&state);
});
