//! The commands that thrifty leaves out on purpose.

/// The commands of queues.
const LEFT_OUT: [(&str, &str); 3] = [
    (
        "lists",
        "lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    ("blocking commands", "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin"),
];

/// Why there is no command of this name, in lower case, if that is on purpose.
pub(crate) fn left_out(name: &str) -> Option<String> {
    let (what, _) = LEFT_OUT.iter().find(|(_, names)| names.split(' ').any(|one| one == name))?;
    Some(format!("thrifty keeps state, and is no queue, so it has no {what}"))
}
