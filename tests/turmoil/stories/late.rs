//! Messages that a broken network holds back, and delivers seconds later.

use crate::redis::{Connection, Reply, ask, connect};
use crate::rig::{story, until};
use crate::ring::name;
use futures_util::future::join;

/// Sends a command until it gets no error.
async fn insist(redis: &mut Connection, words: &[&str]) -> Reply {
    until("the command succeeds", async || match ask(redis, words).await {
        Reply::Error(error) => Err(error),
        reply => Ok(reply),
    })
    .await
}

fn text(text: &str) -> Reply {
    Reply::Text(Some(text.into()))
}

/// The second node can't reach these, and forwards a write to the first. That arrives after a newer one.
fn late_write_does_not_replace_a_newer_one(unreached: &'static [usize], is_repeated: bool) {
    story(async move |rig| {
        let nodes = rig.ring_of(3).await;
        let (key, mut cut_off, mut other) =
            (&rig.keys_of(0).next().unwrap(), connect(1).await, connect(2).await);
        insist(&mut cut_off, &["SET", key, "first"]).await;
        unreached.iter().for_each(|node| turmoil::hold(name(1), name(*node)));
        let old = ask(&mut cut_off, &["SET", key, "old"]).await;
        assert_eq!(!matches!(old, Reply::Error(_)), is_repeated, "{old:?}");
        insist(&mut other, &["SET", key, "new"]).await;
        unreached.iter().for_each(|node| turmoil::release(name(1), name(*node)));
        rig.settled(&nodes).await;
        // This follows the late write on its link, and then waits for the key's turn.
        assert_eq!(insist(&mut cut_off, &["SETNX", key, "other"]).await, Reply::Integer(0));
        assert_eq!(insist(&mut other, &["GET", key]).await, text("new"));
    });
}

#[test]
fn forwarded_write_does_not_begin_after_its_client_got_an_error() {
    late_write_does_not_replace_a_newer_one(&[0, 2], false);
}

#[test]
fn forwarded_write_does_not_begin_after_its_repeat() {
    late_write_does_not_replace_a_newer_one(&[0], true);
}

#[test]
fn value_that_was_read_as_expired_does_not_come_back() {
    story(async |rig| {
        rig.ring_of(3).await;
        let (key, mut cut_off, mut other) =
            (&rig.keys_of(0).next().unwrap(), connect(0).await, connect(1).await);
        insist(&mut cut_off, &["PSETEX", key, "500", "mine"]).await;
        [1, 2].into_iter().for_each(|other| turmoil::hold(name(0), name(other)));
        let expires = async {
            while insist(&mut other, &["GET", key]).await != Reply::Text(None) {}
            [1, 2].into_iter().for_each(|other| turmoil::release(name(0), name(other)));
        };
        let (renewed, ()) = join(ask(&mut cut_off, &["PEXPIRE", key, "60000"]), expires).await;
        assert_ne!(renewed, Reply::Integer(1));
        assert_eq!(insist(&mut other, &["GET", key]).await, Reply::Text(None));
    });
}

#[test]
fn two_owners_read_a_key_that_a_dead_coordinator_has_locked_at_one_of_them() {
    story(async |rig| {
        let nodes = rig.ring_of(3).await;
        let (key, mut redis) = (&rig.keys_of(0).next().unwrap(), connect(0).await);
        insist(&mut redis, &["SET", key, "1"]).await;
        rig.identical(&nodes).await;
        // The second node gets the lock, but its answer is lost. The third one gets nothing.
        turmoil::partition_oneway(name(1), name(0));
        turmoil::partition_oneway(name(0), name(2));
        assert!(matches!(ask(&mut redis, &["INCR", key]).await, Reply::Error(_)));
        rig.crash(0).await;
        assert_eq!(ask(&mut connect(1).await, &["GET", key]).await, text("1"));
    });
}
