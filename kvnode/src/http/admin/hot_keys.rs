//! The admin endpoint that reports the most read and most written keys.

use std::sync::Arc;

use axum::extract::State;
use bytes::Bytes;
use kvadmin::hot_keys::{HottestKeys, Ranking, Rate, aggregate};
use kvapi::hot_keys::{HOT_KEYS_PATH, HotKey, HotKeys};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::control::survey;
use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, not_initialised};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Json, Params};
use crate::http::server::values::text_or_base64;

/// Maximum number of keys of each kind in a response.
const LIMIT_MAX: usize = 100;
/// A rarely used key is hot only if it causes this much traffic.
const BYTES_PER_SECOND_MIN: f64 = 16.0 * 1024.0;

/// Parameters of `GET /v1/admin/hot-keys`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HotKeysParams {
    /// Number of keys of each kind. Values above 100 are treated as 100.
    #[serde(default = "ten")]
    #[param(value_type = u64)]
    limit: usize,
}

fn ten() -> usize {
    10
}

/// Get the most frequently read and written keys. A key is named only if the token may read it.
#[utoipa::path(
    get,
    path = HOT_KEYS_PATH,
    params(HotKeysParams),
    responses((status = 200, description = "The hottest keys of roughly the last minute", body = HotKeys))
)]
pub async fn hot_keys(
    State(app): State<Arc<App>>,
    caller: Caller,
    Params(HotKeysParams { limit }): Params<HotKeysParams>,
    Deadline(deadline): Deadline,
) -> Result<Json<HotKeys>, ApiError> {
    let service = app.admin();
    let view = service.view().ok_or_else(not_initialised)?;
    let nodes = service.hot_keys(true, survey::deadline(service, deadline)).await;

    let top = |ranking: fn(&HottestKeys) -> &Ranking| {
        aggregate(nodes.values(), ranking, limit.min(LIMIT_MAX))
    };
    let reads = top(|keys| &keys.reads);
    let writes = top(|keys| &keys.writes);
    let mut bytes = top(|keys| &keys.bytes);
    bytes.retain(|(key, rate)| {
        rate.min >= BYTES_PER_SECOND_MIN || reads.iter().chain(&writes).any(|it| it.0 == key)
    });

    let described = |keys: Vec<(Bytes, Rate)>| {
        let describe = |(key, rate): (Bytes, Rate)| {
            let partition = view.ring.partition_of(&key);
            let (key, key_b64) = match caller.require(Permission::Read(&key)) {
                Ok(()) => text_or_base64(&key),
                Err(_forbidden) => (None, None),
            };
            HotKey { key, key_b64, partition, per_second: rate.min, at_most: rate.max }
        };
        keys.into_iter().map(describe).collect()
    };

    let unresponsive = view.state.nodes.iter().filter(|(node, _)| !nodes.contains_key(node));
    Ok(Json(HotKeys {
        reads: described(reads),
        writes: described(writes),
        bytes: described(bytes),
        silent: unresponsive.map(|(_, record)| record.registration.name.to_string()).collect(),
    }))
}
