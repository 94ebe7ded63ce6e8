//! All clocks have been far ahead, and are corrected.

use super::*;
use thrifty_core::record::wall::APART_MS;

scenes! {
    values_expire_again_after_the_correction,
    tombstones_are_forgotten_while_the_clock_of_their_set_is_ahead,
}

const TTL_MS: u64 = 20 * RESEND_MS;

fn corrected_ring() -> Cluster {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.faults.skews_ms.extend([A, B, C].map(|node| (node, 2 * APART_MS.unsigned_abs())));
    cluster.write(A, 0, put("x"));
    cluster.collect();
    cluster.faults.skews_ms.clear();
    cluster
}

fn values_expire_again_after_the_correction() {
    let mut cluster = corrected_ring();
    let ttl = Ttl::from_ms(TTL_MS).ok();
    cluster.write(A, 1, Edit::Put { value: "x".into(), content_type: String::new(), ttl });
    let expires_at_ms = cluster.record(A, 1).unwrap().expires_at_ms.unwrap();
    assert!(expires_at_ms <= cluster.earliest_time_ms() + TTL_MS, "a time to live starts in the future");
    cluster.collect();
    assert_eq!(cluster.read(B, 1).unwrap(), "x");
    cluster.pass(TTL_MS);
    assert_eq!(cluster.read(B, 1), None);
}

fn tombstones_are_forgotten_while_the_clock_of_their_set_is_ahead() {
    let mut cluster = corrected_ring();
    cluster.write(A, 0, Edit::Delete);
    for is_kept in [true, false] {
        cluster.collect();
        assert_eq!([A, B, C].map(|node| cluster.has_record(node, 0)), [is_kept; 3]);
    }
}
