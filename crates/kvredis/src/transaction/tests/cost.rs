//! Tests the cost of commands on large values. Cost is measured in allocated bytes, which every
//! copy and every parse increases.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::{Cell, RefCell};

use super::*;
use crate::hash::HashRead;

const FIELDS: usize = 15_000;

thread_local!(static ALLOCATED: Cell<usize> = const { Cell::new(0) });

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[expect(unsafe_code, reason = "an allocator has no safe interface")]
// SAFETY: every call is passed on to the system's allocator unchanged, and the counter does not
// allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn allocated_by<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATED.get();
    (work(), ALLOCATED.get() - before)
}

/// Creates a partition with two hashes and a string, of about 500 KB each.
fn large_values() -> Partition {
    let pairs: String = (0..FIELDS).map(|number| format!(" f{number} {number:022}")).collect();
    let mut partition = Partition::new();
    partition.run(&[&format!("hset {{t}}h{pairs}"), "copy {t}h {t}g", "setrange {t}s 500000 x"]);
    partition
}

#[test]
fn the_cost_of_an_additional_command_is_independent_of_the_value_size() {
    let cycles = [
        "hset,{t}h,f#,x",
        "hdel,{t}h,f#;hsetnx,{t}h,f#,1;hincrby,{t}h,f#,1;hincrbyfloat,{t}h,f#,0.5",
        "hget,{t}h,f#;hmget,{t}h,f#,x;hexists,{t}h,x;hstrlen,{t}h,f#;hlen,{t}h;hrandfield,{t}h",
        "hget,{t}g,f#;hmset,{t}h,f#,x",
        "hset,{t}h,f#,x;expire,{t}h,9;ttl,{t}h;expire,{t}h,99,gt;persist,{t}h;type,{t}h;exists,{t}h",
        "hset,{t}h,f#,x;get,{t}h;mget,{t}h;append,{t}h,x;incr,{t}h;getdel,{t}h;set,{t}h,x,nx",
        "hset,{t}h,f#,x;rename,{t}h,{t}i;renamenx,{t}i,{t}g;copy,{t}i,{t}g;rename,{t}i,{t}h",
        "append,{t}s,#;strlen,{t}s;getrange,{t}s,-3,-1;hget,{t}s,f;hset,{t}s,f,1;expire,{t}s,9",
        "setrange,{t}s,#,x;setrange,{t}s,0,;rename,{t}s,{t}i;rename,{t}i,{t}s",
        "expire,{t}s,9;persist,{t}s",
    ];
    let partition = large_values();
    for cycle in cycles {
        let cost = |repeats: usize| {
            let cycles = (0..repeats).map(|number| cycle.replace('#', &number.to_string()));
            let script = cycles.collect::<Vec<_>>().join(";");
            let (eval, lines) = (format!("eval {script} 0"), script.replace(',', " "));
            [transaction(&[&eval]), transaction(&lines.split(';').collect::<Vec<_>>())].map(|it| {
                let ((verdicts, _), bytes) = allocated_by(|| partition.prepare(&[it]));
                assert!(matches!(verdicts[0], Ok(Verdict::Committed(_))), "{verdicts:?}");
                bytes
            })
        };
        for (few, many) in cost(2).into_iter().zip(cost(102)) {
            let per_command = many.saturating_sub(few) / (100 * cycle.split(';').count());
            assert!(per_command < 8 << 10, "{per_command} bytes for each command of {cycle}");
        }
    }
}

#[test]
fn a_read_of_one_field_copies_no_other_field() {
    let partition = large_values();
    let (record, read) = (partition.read(b"{t}h"), HashRead::Get("f7".into()));
    let (reply, bytes) = allocated_by(|| read.execute(record.as_ref()));
    assert_eq!(reply, Ok(Reply::text(format!("{:022}", 7))));
    assert!(bytes < 4 << 10, "{bytes} bytes");
    let (_, bytes) = allocated_by(|| partition.prepare(&[transaction(&["hget {t}h f7"])]));
    assert!(bytes < 16 << 10, "{bytes} bytes in a transaction");
}

#[test]
fn a_guard_stops_a_transaction_between_commands_and_sees_the_memory_of_its_hashes() {
    let partition = large_values();
    let lines = ["hset {t}h a 1", "hset {t}g a 1", "incr {t}n", "incr {t}n"];
    let script = format!("eval {} 0", lines.join(";").replace(' ', ","));
    for (stopped, checks) in [(transaction(&lines), 3), (transaction(&[&script]), 4)] {
        let mut source = |key: &Bytes| Ok(partition.read(key));
        let mut round = Round::new(partition.context(), &mut source);
        let seen = RefCell::new(Vec::new());
        let guard = |extra_bytes| {
            seen.borrow_mut().push(extra_bytes);
            extra_bytes < 2 * FIELDS
        };
        assert_eq!(round.run(&stopped, &mut Commands, &guard), Err(NotRun::Interrupted));
        assert_eq!(seen.borrow().len(), checks);
        let next = round.run(&transaction(&["hget {t}h a"]), &mut Commands, &|_| true);
        assert_eq!(next, Ok(RunResult { verdict: committed([Reply::Null]), has_written: false }));
        assert_eq!(round.into_batch(), []);
    }
}
