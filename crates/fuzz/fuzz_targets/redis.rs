//! Fuzzes Redis input. The input is parsed in chunks and executed as transactions on an in-memory
//! partition.
#![no_main]

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use kvcore::partition::{Command, PartitionState, Record, RecordMap, Records};
use kvlua::Lua;
use kvredis::call::Control;
use kvredis::multi::{CrossTag, Plan, Queued};
use kvredis::transaction::{Round, Step, Transaction, Verdict};
use kvredis::{
    Call, Context, Database, Event, Origin, Parser, ParserLimits, Protocol, Reply, Request, Session,
};
use libfuzzer_sys::fuzz_target;

const VALUE_BYTES_MAX: usize = 1 << 10;
const NOW_MS: u64 = 1_700_000_000_000;
const CONTEXT: Context = Context { now_ms: NOW_MS, value_bytes_max: VALUE_BYTES_MAX };

thread_local!(static LUA: RefCell<Lua> = RefCell::new(Lua::new().expect("an interpreter")));

fuzz_target!(|input: &[u8]| {
    let Some((&chunk, rest)) = input.split_first() else { return };
    let limits = ParserLimits {
        argument_bytes_max: VALUE_BYTES_MAX,
        request_bytes_max: 16 * VALUE_BYTES_MAX,
    };
    let (mut parser, mut buffer) = (Parser::new(limits), BytesMut::new());
    let (mut state, mut rows) = (PartitionState::default(), RecordMap::default());
    let (mut queued, mut is_queueing, mut database) = (Vec::new(), false, Database::ZERO);
    state.advance_clock(NOW_MS);
    for chunk in rest.chunks(usize::from(chunk).max(1)) {
        buffer.extend_from_slice(chunk);
        loop {
            let words = match parser.next(&mut buffer) {
                Ok(Some(Request::Command(words))) => words,
                Ok(Some(Request::ArgumentTooLarge | Request::TooLarge | Request::Dropped)) => {
                    continue;
                }
                Ok(None) => break,
                Err(_) => return,
            };
            match kvredis::parse(&words, Origin { now_ms: NOW_MS, database }) {
                Ok(Call::Control(control)) => is_queueing = control == Control::Multi,
                Ok(Call::Session(Session::Select(selected))) => database = selected,
                call => queued.push(Queued { step: Step { database, words }, call }),
            }
            if !is_queueing {
                exec(&mut state, &mut rows, std::mem::take(&mut queued));
            }
        }
    }
});

fn exec(state: &mut PartitionState, rows: &mut RecordMap, queued: Vec<Queued>) {
    let Ok(Plan { parts, slots, .. }) = Plan::new(queued, Vec::new(), CrossTag::Split) else {
        return;
    };
    let mut replies: Vec<_> = parts.iter().map(|part| run(state, rows, part)).collect();
    for reply in slots.into_iter().filter_map(|slot| slot.resolve(&mut replies).ok()) {
        reply.write(Protocol::Resp3, &mut BytesMut::new());
    }
}

/// Runs a transaction. There are no concurrent writers, so every batch must commit.
fn run(state: &mut PartitionState, rows: &mut RecordMap, transaction: &Transaction) -> Vec<Reply> {
    let mut source = |key: &Bytes| {
        let Ok(record) = rows.record(key);
        Ok(record.filter(|it: &Record| it.head().is_live(NOW_MS)))
    };
    let mut round = Round::new(CONTEXT, &mut source);
    let ran =
        LUA.with_borrow_mut(|lua| round.run(transaction, lua, &|_| true)).expect("it runs alone");
    let batch = Command::Batch(round.into_batch());
    assert!(matches!(Event::of(rows.apply(state, batch)), Some(Event::Written(_))));
    match ran.verdict {
        Verdict::Committed(replies) => replies,
        Verdict::Aborted | Verdict::Rejected(_) | Verdict::NeedsAnchor(_) | Verdict::Contended => {
            Vec::new()
        }
    }
}
