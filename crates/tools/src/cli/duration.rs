//! Durations on a command line.

use std::time::Duration;
use thrifty_core::record::ttl::duration_ms;

/// Seconds, or numbers with units as in a [`Ttl`](thrifty_core::record::ttl::Ttl), between these bounds.
pub fn between(text: &str, least: Duration, most: Duration) -> Result<Duration, String> {
    let decimals = || text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration_ms(text).map(Duration::from_millis).or_else(decimals).filter(|duration| (least..=most).contains(duration)).ok_or_else(|| {
        let (least, most) = (least.as_secs_f64(), most.as_secs_f64());
        format!(
            "write seconds from {least} to {most}, or a number and a unit: for example 2.5, 500ms, 5m or 1h30m"
        )
    })
}
