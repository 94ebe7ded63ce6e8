//! What stands out in the traffic of a ring. It may be on purpose, so these are hints.

use crate::words;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_wire::store::{Cause, Load, TrafficResponse};
use thrifty_wire::text::counted;

/// A key is hot if it has this share of all requests, and at least [`HOT_REQUESTS`] a second.
const HOT_SHARE: f64 = 0.25;

/// See [`HOT_SHARE`].
const HOT_REQUESTS: f64 = 100.0;

/// The values of a client are huge if they have this size on average, and it moves [`HEAVY_BYTES`] a second.
const HUGE_BYTES: f64 = (128 << 10) as f64;

/// See [`HUGE_BYTES`].
const HEAVY_BYTES: f64 = (4 << 20) as f64;

/// Slow and failed requests count for this long.
const RECENT_MS: u64 = 300_000;

/// The hints for a report.
pub fn traffic_hints(traffic: &TrafficResponse) -> Vec<String> {
    let all = traffic.all.as_ref().map_or(0.0, |all| all.requests_per_s);
    let hot = traffic.keys.iter().find(|key| key.requests_per_s >= HOT_REQUESTS.max(all * HOT_SHARE));
    let hot = hot.map(|Load { key, requests_per_s, .. }| {
        format!(
            "key {} gets {requests_per_s:.0} of {all:.0} requests a second: see `storectl top --keys`",
            words::key(key)
        )
    });
    let is_heavy = |it: &&Load| it.bytes_per_s >= HEAVY_BYTES.max(it.requests_per_s * HUGE_BYTES);
    let heavy = traffic.connections.iter().chain(&traffic.clients).find(is_heavy).map(|it| {
        format!(
            "client {} moves {:.0} MiB a second, {:.0} KiB in each request: see `storectl top --clients`",
            words::client(&it.client, &it.user),
            it.bytes_per_s / f64::from(1 << 20),
            it.bytes_per_s / it.requests_per_s / f64::from(1 << 10)
        )
    });
    hot.into_iter().chain(heavy).chain(slow(traffic)).collect()
}

fn slow(traffic: &TrafficResponse) -> Option<String> {
    let recent = || traffic.slow.iter().filter(|it| it.at_ms.saturating_add(RECENT_MS) >= traffic.now_ms);
    let longest = recent().map(|it| it.took_us).max()?;
    let coordinators: BTreeSet<_> = recent().filter(|it| it.forwarded).map(|it| &it.node).collect();
    let mut causes = BTreeMap::<String, u64>::new();
    for (slow, wait) in recent().flat_map(|slow| slow.waits.iter().map(move |wait| (slow, wait))) {
        let cause = match wait.cause() {
            // That node knows the cause.
            Cause::Coordinator if wait.nodes.iter().any(|node| coordinators.contains(node)) => continue,
            Cause::Key if slow.keys == 1 => format!("the turn of key {}", words::key(&slow.key)),
            _ => words::cause(wait),
        };
        let sum = causes.entry(cause).or_default();
        *sum = sum.saturating_add(wait.took_us);
    }
    let most =
        causes.into_iter().max_by_key(|(_, sum)| *sum).map(|(cause, _)| format!(", mostly for {cause}"));
    // The node that has the client keeps a request, too.
    let failed = recent().filter(|it| !it.error.is_empty() && !it.forwarded).count();
    let failed = (failed > 0).then(|| format!(", and at least {} failed", counted(failed, "request")));
    Some(format!(
        "in the last five minutes, requests waited up to {}{}{}: see `storectl slow`",
        words::ms(longest),
        most.unwrap_or_default(),
        failed.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_wire::store::{SlowRequest, Wait};

    #[test]
    fn a_hot_key_huge_values_and_recent_slow_requests_are_named() {
        let load = |requests_per_s, bytes_per_s| {
            let (key, client) = ("hot\n".into(), "10.0.0.9:1".into());
            Load { key, client, requests_per_s, bytes_per_s, ..Load::default() }
        };
        let waits = vec![Wait { cause: Cause::Key.into(), took_us: 70_000, nodes: Vec::new() }];
        let mut traffic = TrafficResponse {
            now_ms: RECENT_MS + 1,
            all: Some(load(1_000.0, 0.0)),
            keys: vec![load(240.0, 0.0)],
            connections: vec![load(1_000.0, 1e7)],
            slow: vec![SlowRequest {
                took_us: 80_000,
                waits,
                key: "k".into(),
                keys: 1,
                ..SlowRequest::default()
            }],
            ..TrafficResponse::default()
        };
        assert_eq!(traffic_hints(&traffic), [""; 0]);
        (traffic.keys[0], traffic.connections[0], traffic.now_ms) =
            (load(250.0, 0.0), load(10.0, 1e7), RECENT_MS);
        let hints = traffic_hints(&traffic);
        let begin = [
            r"key hot\n gets 250 of 1000 requests",
            "client 10.0.0.9:1 moves 10 MiB a second, 977 KiB in each",
            "in the last five minutes, requests waited up to 80 ms, mostly for the turn of key k:",
        ];
        assert!(
            hints.len() == 3 && hints.iter().zip(begin).all(|(hint, it)| hint.starts_with(it)),
            "{hints:?}"
        );
    }
}
