//! The commands that thrifty leaves out on purpose.

/// The commands for the consumer groups of streams.
const OF_GROUPS: [&str; 7] = ["xack", "xautoclaim", "xclaim", "xgroup", "xpending", "xreadgroup", "xsetid"];

/// Why there is no command of this name, in lower case, if that is on purpose.
pub(crate) fn left_out(name: &str) -> Option<String> {
    let why = "thrifty has only plain streams, without consumer groups: divide jobs with a list and BLMOVE";
    OF_GROUPS.contains(&name).then(|| why.into())
}
