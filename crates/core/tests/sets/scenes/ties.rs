//! Sets of two or four that end with half of their owners.

use super::*;

scenes! {
    an_even_set_releases_its_segment_without_its_dead_half,
    only_one_half_of_an_even_set_goes_on,
    a_fetch_waits_for_the_tie_breaker,
    a_tie_breaker_without_a_copy_waits_for_the_other_owner,
}

fn an_even_set_releases_its_segment_without_its_dead_half() {
    let cases: [[&[NodeId]; 3]; _] = [
        [&[A, B], &[B], &[A, C]],
        [&[B, A], &[B], &[C, D]],
        [&[A, B, C, D], &[C, D], &[A, B, E]],
        [&[C, A, B, D], &[C, D], &[A, B, E]],
    ];
    for [old, dead, new] in cases {
        let mut cluster = ring(GENEROUS, old, 1);
        cluster.write(old[0], 0, put("x"));
        for node in dead {
            cluster.stop(*node);
        }
        cluster.begin_dual(new, dead);
        cluster.finish_transition(LIMIT_MS);
        assert_eq!(cluster.read(new[1], 0).unwrap(), "x");
    }
}

/// B leads A, and leaves the ring. Its entry has not reached A, and the two are cut off from each other.
fn only_one_half_of_an_even_set_goes_on() {
    let mut cluster = ring(GENEROUS, &[B, A], 1);
    cluster.network.cuts.insert([A, B]);
    cluster.call(B, cluster.key(0), always(put("x")));
    cluster.pass(2);
    cluster.begin_dual(&[C, D], &[B]);
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(C, 0), None);
}

/// A commits its last write alone. B leaves, and lacks that.
fn a_fetch_waits_for_the_tie_breaker() {
    let mut cluster = ring(GENEROUS, &[A, B], 1);
    cluster.network.cuts.insert([A, B]);
    cluster.call(A, cluster.key(0), always(put("x")));
    cluster.pass(2);
    cluster.network.held.push(to(A, Kind::PageFetch));
    cluster.begin_dual(&[C, D], &[B]);
    cluster.begin_read_new();
    cluster.pass(10 * RESEND_MS);
    cluster.network.heal();
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(C, 0).unwrap(), "x");
}

/// B leaves, and has the only copy. If A released the segment alone, B would have to skip, and would be incomplete.
fn a_tie_breaker_without_a_copy_waits_for_the_other_owner() {
    let mut cluster = ring(UNBUFFERED, &[A, B], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    cluster.network.cuts.extend([[A, B], [B, C], [B, D]]);
    cluster.without(A, |cluster| cluster.damage_slots(A, 1000));
    cluster.begin_dual(&[C, D], &[B]);
    cluster.begin_read_new();
    cluster.pass(10 * RESEND_MS);
    cluster.network.heal();
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.read(C, 0).unwrap(), "x");
}
