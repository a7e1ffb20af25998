//! Names for the commands that a node rejects as unsupported. Libraries often hide such errors, so
//! nodes count them.

use bytes::Bytes;

use crate::reply::Reply;
use crate::table::name_of;

/// The commands of Redis and Valkey that ringkv does not support, and that their scripts can call. Names
/// that are in neither list are counted together, because a client can send any text.
const UNSUPPORTED: &str = "arcount ardel ardelrange arget argetrange argrep arinfo arinsert \
    arlastitems arlen armget armset arnext arop arring arscan arseek arset asking bitcount \
    bitfield bitfield_ro bitop bitpos blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax \
    bzpopmin commandlog delex digest dump geoadd geodist geohash geopos georadius georadius_ro \
    georadiusbymember georadiusbymember_ro geosearch geosearchstore getbit hexpire hexpireat \
    hexpiretime hgetdel hgetex hotkeys hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex \
    httl increx lastsave lcs lindex linsert llen lmove lmpop lolwut lpop lpos lpush lpushx lrange \
    lrem lset ltrim memory migrate move msetex object pfadd pfcount pfdebug pfmerge pfselftest \
    publish pubsub randomkey readwrite restore restore-asking rpop rpoplpush rpush rpushx sadd \
    scard sdiff sdiffstore sentinel setbit sinter sintercard sinterstore sismember slowlog \
    smembers smismember smove sort sort_ro spop spublish srandmember srem sscan sunion \
    sunionstore swapdb trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember \
    vrange vrem vsetattr vsim wait waitaof xack xackdel xadd xautoclaim xcfgset xclaim xdel \
    xdelex xgroup xidmprecord xinfo xlen xnack xpending xrange xread xreadgroup xrevrange xsetid \
    xtrim zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount \
    zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank \
    zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex \
    zrevrangebyscore zrevrank zscan zscore zunion zunionstore";

/// The unsupported commands that Redis does not allow in scripts either.
const UNSUPPORTED_NOSCRIPT: &str = "acl bgrewriteaof bgsave debug failover fcall fcall_ro function \
    latency module monitor psubscribe punsubscribe replicaof role save shutdown slaveof ssubscribe \
    subscribe sunsubscribe unsubscribe";

/// The start of the error for a supported command that a script cannot call.
const NOT_IN_SCRIPTS: &str = "ERR not supported: a script cannot call";

/// Returns the name under which a request is counted, from a fixed set.
#[must_use]
pub fn name(request: &[Bytes]) -> &'static str {
    let word = request.first().map_or(&[][..], |word| word);
    let unsupported = || find(UNSUPPORTED, word).or_else(|| find(UNSUPPORTED_NOSCRIPT, word));
    name_of(word).or_else(unsupported).unwrap_or("other")
}

fn find(names: &'static str, word: &[u8]) -> Option<&'static str> {
    names.split(' ').find(|name| name.as_bytes().eq_ignore_ascii_case(word))
}

/// Returns the error for a script's call of a command that Redis would execute, but ringkv lacks. That
/// includes the commands of modules, such as `JSON.GET`, whose names have a dot.
pub(crate) fn missing_in_script(word: &[u8]) -> Option<Reply> {
    const NAME_BYTES_MAX: usize = 64;

    let is_of_module = word.contains(&b'.')
        && word.len() <= NAME_BYTES_MAX
        && word.iter().all(u8::is_ascii_graphic);
    if !is_of_module && find(UNSUPPORTED, word).is_none() {
        return None;
    }

    let name = String::from_utf8_lossy(word).to_ascii_uppercase();
    Some(Reply::error(format_args!(
        "Unknown Redis command called from script: {name} is not supported"
    )))
}

/// Returns the error for a script's call of a subcommand that ringkv lacks.
pub(crate) fn missing_subcommand_in_script(command: &str) -> Reply {
    Reply::Error(format!("{NOT_IN_SCRIPTS} this subcommand of {}", command.to_ascii_uppercase()))
}

/// Returns the error for a script's call of a command that ringkv supports only outside scripts.
pub(crate) fn not_in_scripts(request: &[Bytes]) -> Reply {
    Reply::Error(format!("{NOT_IN_SCRIPTS} {}", name(request).to_ascii_uppercase()))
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
    // The node that has run the script has counted the command itself.
    if text.starts_with(NOT_IN_SCRIPTS) {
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
