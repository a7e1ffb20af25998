//! The settings that must agree between nodes, because any node serves any request.

use std::collections::BTreeMap;

use toml::Value;

use super::declare::Config;

const SHARED: [&str; 3] = ["value_bytes_max", "allow_origin", "host_names"];
const SHARED_WITH_REDIS: [&str; 4] =
    ["redis_cross_tag", "redis_pipeline", "redis_allow_flush", "redis_reject_cluster"];

impl Config {
    /// Returns these settings in a form that is equal if their effect is. Lists are sorted, and separated by commas.
    #[must_use]
    pub fn shared_settings(&self) -> BTreeMap<String, String> {
        let is_shared = |name| {
            SHARED.contains(&name)
                || (self.redis_addr.is_some() && SHARED_WITH_REDIS.contains(&name))
        };
        let shared = self.values().into_iter().filter(|(key, _)| is_shared(key.name));
        let shared = shared.map(|(key, value)| {
            (key.name.to_owned(), value.as_ref().map(text).unwrap_or_default())
        });
        let audit = if self.audit_file.is_some() { "set" } else { "" };
        shared.chain([("audit_file".to_owned(), audit.to_owned())]).collect()
    }
}

fn text(value: &Value) -> String {
    let Some(items) = value.as_array() else {
        return value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    };
    let mut items: Vec<String> = items.iter().map(|it| text(it).to_lowercase()).collect();
    items.sort();
    items.dedup();
    items.join(",")
}
