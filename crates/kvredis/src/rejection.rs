//! Names for the commands that a node rejects as unsupported. Libraries often hide such errors, so
//! nodes count them.

use bytes::Bytes;

use crate::reply::Reply;
use crate::table::name_of;

/// Redis commands that ringkv does not support. All other names are counted together, because a
/// client can send any text.
const UNSUPPORTED: &str = "acl asking bgrewriteaof bgsave bitcount bitfield bitop bitpos blmove \
    blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin debug dump fcall fcall_ro function geoadd \
    geodist geopos georadius geosearch getbit hexpire hpexpire httl lastsave latency lcs lindex \
    linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim memory migrate module \
    monitor move object pfadd pfcount pfmerge psubscribe publish pubsub punsubscribe randomkey \
    readwrite replicaof restore role rpop rpoplpush rpush rpushx sadd save scard sdiff sentinel \
    setbit shutdown sinter sismember slowlog smembers smismember smove sort spop spublish \
    srandmember srem sscan ssubscribe subscribe sunion swapdb unsubscribe wait xack xadd xautoclaim \
    xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xtrim zadd zcard zcount \
    zincrby zinterstore zpopmax zpopmin zrange zrangebylex zrangebyscore zrank zrem zremrangebyrank \
    zremrangebyscore zrevrange zrevrangebyscore zrevrank zscan zscore zunionstore";

/// Returns the name under which a request is counted, from a fixed set.
#[must_use]
pub fn name(request: &[Bytes]) -> &'static str {
    let word = request.first().map_or(&[][..], |word| word);
    let unsupported = || UNSUPPORTED.split(' ').find(|it| it.as_bytes().eq_ignore_ascii_case(word));
    name_of(word).or_else(unsupported).unwrap_or("other")
}

/// Returns the reason that a valid Redis command is unsupported here, without the command's
/// arguments. Returns `None` for any other reply.
#[must_use]
pub fn reason(reply: &Reply) -> Option<&str> {
    let Reply::Error(text) = reply else { return None };
    // redis-py and redis-cli probe for these on every connection, and work without them.
    let probes = ["ERR unknown subcommand 'MAINT_NOTIFICATIONS'", "ERR unknown subcommand 'DOCS'"];
    if probes.iter().any(|probe| text.starts_with(probe)) {
        return None;
    }
    let with_arguments = ["ERR unknown command", "ERR unknown subcommand"];
    let is_fixed =
        ["CROSSSLOT", "ERR not supported", "ERR DB index"].iter().any(|it| text.starts_with(it));
    with_arguments.into_iter().find(|start| text.starts_with(start)).or(is_fixed.then_some(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counted_names_never_contain_client_input() {
        let names = ["LPUSH", "MSET", "hunter2", ""].map(|word| name(&[word.into()]));
        assert_eq!(names, ["lpush", "mset", "other", "other"]);
    }

    #[test]
    fn redis_cli_probes_are_not_counted() {
        let reply = |word| Reply::error(format!("unknown subcommand '{word}'. Try COMMAND HELP."));
        assert_eq!(reason(&reply("DOCS")), None);
        assert_eq!(reason(&reply("LIST")), Some("ERR unknown subcommand"));
    }
}
