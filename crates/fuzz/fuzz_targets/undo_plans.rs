//! Fuzzes the plan files of `kvctl undo`.
#![no_main]

use backup::undo::{Plan, Preview};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let path = std::env::temp_dir().join(format!("ringkv-fuzz-plan-{}", std::process::id()));
    std::fs::write(&path, input).expect("the disk has free space");

    if let Ok(plan) = Plan::open(&path, None) {
        let Preview { missing, changed, new, .. } = plan.preview().expect("the plan was checked");
        assert_eq!(missing.count + changed.count + new.count, plan.pending());
        plan.is_atomic().expect("the plan was checked");
    }
    std::fs::remove_file(path).expect("the file exists");
});
