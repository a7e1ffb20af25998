//! Decides which recovery point a time refers to.
//!
//! A span is given by its last point, and spans are in the order of their numbers. Times never decrease within a
//! span, but a span that follows a clock step may be earlier than the spans before it.

use backup_format::changes::Point;

/// A point stands for the time up to the next point, or for this long if its span ends.
const COVERED_MS: u64 = 120_000;

/// The last point of a span that is not later than the requested time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The index of the span.
    pub span: usize,
    pub ended_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// All points are later.
    None,
    /// The candidate with this index.
    Certain(usize),
    /// The clock was set back, and only the candidate with this index is close to the time.
    Closest(usize),
    /// The clock was set back, and the time may refer to any candidate.
    Ambiguous,
}

/// Returns the spans that have a candidate: one for each period in which the clock has only advanced.
pub fn candidate_spans(spans: &[Point], at_ms: u64) -> Vec<usize> {
    let has_candidate = |index: &usize| {
        let last = &spans[*index];
        let next = spans.get(index + 1);
        let is_superseded =
            next.is_some_and(|next| (last.ended_ms..=at_ms).contains(&next.span.ended_ms));

        last.span.ended_ms <= at_ms && !is_superseded
    };
    (0..spans.len()).filter(has_candidate).collect()
}

pub fn choose(spans: &[Point], candidates: &[Candidate], at_ms: u64) -> Choice {
    let Some(newest) = candidates.last() else { return Choice::None };

    if let Some(exact) = candidates.iter().rposition(|candidate| candidate.ended_ms == at_ms) {
        return Choice::Certain(exact);
    }

    if spans[..newest.span].iter().all(|earlier| earlier.ended_ms <= newest.ended_ms) {
        return Choice::Certain(candidates.len() - 1);
    }

    let is_close = |index: &usize| {
        let Candidate { span, ended_ms } = candidates[*index];
        at_ms <= spans[span].ended_ms || at_ms - ended_ms <= COVERED_MS
    };
    match (0..candidates.len()).filter(is_close).collect::<Vec<_>>()[..] {
        [only] => Choice::Closest(only),
        _ => Choice::Ambiguous,
    }
}

/// Returns the index of the last span whose points may be used.
pub fn last_usable(spans: &[Point], allow_incomplete: bool) -> Option<usize> {
    spans.iter().rposition(|last| last.is_complete() || (allow_incomplete && last.base.is_some()))
}
