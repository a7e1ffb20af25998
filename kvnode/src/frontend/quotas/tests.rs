use super::*;
use crate::runtime::memory::Permit;

const BATCHES: usize = 20;

fn quotas() -> ClientQuotas {
    let request_buffer_bytes = BATCH_BYTES_MAX * BATCHES;
    ClientQuotas::new(&ClientLimits { request_buffer_bytes, ..ClientLimits::default() })
}

fn exhaust(quotas: &Arc<Quotas>) -> Vec<Permit> {
    std::iter::from_fn(|| quotas.bodies.take(BATCH_BYTES_MAX / 2)).collect()
}

#[test]
fn one_connection_cannot_exhaust_the_node_quota() {
    let quotas = quotas();
    let (one, other) = (ConnectionQuotas::default(), ConnectionQuotas::default());
    let (one, other) = (
        quotas.of_request(&one, Divisors::CONNECTION, None),
        quotas.of_request(&other, Divisors::CONNECTION, None),
    );
    // A connection gets an eighth of 20 batches, which is 5 half batches.
    let mut shares = exhaust(&one);
    assert_eq!(shares.len(), 5);
    let rest = quotas.node_wide().bodies.take(BATCH_BYTES_MAX * (BATCHES - 3));
    assert!(other.bodies.take(BATCH_BYTES_MAX).is_none(), "the node quota is full");
    assert_eq!(other.bodies.used(), 0);
    drop(rest);
    shares.clear();
    assert_eq!((one.bodies.used(), quotas.node_wide().bodies.used()), (0, 0));
}

#[test]
fn one_token_cannot_exhaust_the_node_quota_with_many_connections() {
    let quotas = quotas();
    let (greedy, other) = (Some(AccessTokenId(1)), Some(AccessTokenId(2)));
    let connections: Vec<ConnectionQuotas> = (0..BATCHES).map(|_| Default::default()).collect();
    let per_connection =
        connections.iter().map(|it| quotas.of_request(it, Divisors::CONNECTION, greedy));
    let mut shares: Vec<Permit> = per_connection.flat_map(|it| exhaust(&it)).collect();
    assert_eq!(shares.len(), BATCHES, "a token gets half of the node quota");
    let shared = quotas.of_request(&connections[0], Divisors::CONNECTION, other);
    shares.extend(exhaust(&shared));
    assert_eq!(shares.len(), 2 * BATCHES, "the other token gets the rest");
    assert_eq!(quotas.by_token.lock().len(), 2);
    drop((shares, shared, connections));
    quotas.of_request(&ConnectionQuotas::default(), Divisors::CONNECTION, Some(AccessTokenId(3)));
    assert_eq!(quotas.by_token.lock().len(), 1, "unused token quotas are removed");
}
