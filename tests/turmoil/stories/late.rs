//! Messages that a broken network holds back, and delivers seconds later.

use crate::redis::{Connection, Reply, ask, command, connect, exchange};
use crate::rig::{story, until};
use crate::ring::{CLIENT, address, name};
use futures_util::future::join;
use std::time::Duration;
use thrifty::core::mutants::{Mutant, plant};
use thrifty::wire::channel;
use thrifty::wire::store::PutRequest;
use thrifty::wire::store::store_service_client::StoreServiceClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// The timeout of a client, and a little more.
const GIVEN_UP: Duration = Duration::from_millis(1_100);

/// Longer than all timeouts of a node, so that whatever it has received has ended.
const ALL_ENDED: Duration = Duration::from_secs(10);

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
        let setnx = [vec![command(&[b"SETNX", key, b"other"])]];
        until("the cut has ended", async || match exchange(&mut connect(1).await, &setnx).await {
            Ok(replies) if replies == [Reply::Integer(0)] => Ok(()),
            outcome => Err(format!("{outcome:?}")),
        })
        .await;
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
        // The second node gets the entry, but its answer is lost. The third one gets nothing.
        turmoil::partition_oneway(name(1), name(0));
        turmoil::partition_oneway(name(0), name(2));
        std::assert_matches!(ask(&mut redis, &["INCR", key]).await, Reply::Error(_));
        rig.crash(0).await;
        assert_eq!(ask(&mut connect(1).await, &["GET", key]).await, text("2"));
    });
}

/// A client sends a request that would store `old` to a node that is cut off, gives up, and stores `new` through another
/// one. Its request arrives some time after the end of the cut.
fn value_after_a_cut(request: &'static str, delay: Duration, expected: &'static str) {
    story(async move |rig| {
        rig.ring_of(3).await;
        let mut gone = connect(0).await;
        let mut other = connect(1).await;
        rig.pause(0);
        gone.write_all(request.as_bytes()).await.unwrap();
        sleep(GIVEN_UP).await;
        drop(gone);
        insist(&mut other, &["SET", "k", "new"]).await;
        [1, 2].into_iter().for_each(|other| turmoil::release(name(0), name(other)));
        sleep(delay).await;
        turmoil::release(name(0), CLIENT);
        sleep(ALL_ENDED).await;
        assert_eq!(ask(&mut other, &["GET", "k"]).await, text(expected), "{request} after {delay:?}");
    });
}

#[test]
fn node_that_was_cut_off_does_not_carry_out_what_its_clients_have_given_up() {
    // A server of HTTP/1 doesn't look for the end of a connection while it has a further request.
    let twice = "PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 3\r\n\r\nold\
                 PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 3\r\n\r\nold";
    for request in ["SET k old\r\n", twice] {
        for delay in [Duration::ZERO, GIVEN_UP / 2] {
            value_after_a_cut(request, delay, "new");
        }
        plant(Some(Mutant::CutUnnoticed));
        value_after_a_cut(request, Duration::ZERO, "old");
        plant(None);
    }
}

#[test]
fn call_that_was_cancelled_during_a_cut_does_not_begin_and_its_connection_stays() {
    story(async |rig| {
        rig.ring_of(3).await;
        let client = StoreServiceClient::new(channel::lazy(&address(0), None));
        let put = async |key: &'static str, value: String| {
            let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
            client.clone().put(put).await
        };
        put("k", "first".into()).await.unwrap();
        let mut other = connect(1).await;
        rig.pause(0);
        // The cancellation is far behind its call.
        let gives_up = timeout(GIVEN_UP, put("k", "old".into()));
        let waits = put("large", "x".repeat(500_000));
        let meanwhile = async {
            gives_up.await.unwrap_err();
            insist(&mut other, &["SET", "k", "new"]).await;
            rig.resume(0);
        };
        let ((), waited) = join(meanwhile, waits).await;
        waited.unwrap();
        sleep(ALL_ENDED).await;
        assert_eq!(ask(&mut other, &["GET", "k"]).await, text("new"));
    });
}

#[test]
fn node_that_is_cut_off_drops_the_commands_in_progress_and_refuses_new_writes() {
    story(async |rig| {
        let nodes = rig.ring_of(3).await;
        let mut first = connect(0).await;
        let mut other = connect(1).await;
        let mut conditional = connect(0).await;
        let own = &rig.keys_of(0).next().unwrap();
        insist(&mut first, &["SET", "k", "first"]).await;
        [1, 2].into_iter().for_each(|other| turmoil::hold(name(0), name(other)));
        // Each waits for the one before it, and has the whole timeout then.
        first.write_all("MSET k old other old\r\n".repeat(20).as_bytes()).await.unwrap();
        conditional.write_all(format!("GETSET \"{own}\" old\r\n").as_bytes()).await.unwrap();
        first.write_all(b"FLUSHALL\r\n").await.unwrap();
        sleep(GIVEN_UP).await;
        let mut second = connect(0).await;
        let refused = ask(&mut second, &["SET", "k", "old"]).await;
        std::assert_matches!(&refused, Reply::Error(why) if why.contains("cut off"));
        insist(&mut other, &["MSET", "k", "new", own, "new"]).await;
        [1, 2].into_iter().for_each(|other| turmoil::release(name(0), name(other)));
        let mut replies = String::new();
        first.read_to_string(&mut replies).await.unwrap();
        assert!(replies.contains("-TRYAGAIN this node was paused or cut off"), "{replies}");
        rig.settled(&nodes).await;
        sleep(ALL_ENDED).await;
        assert!(exchange(&mut second, &[vec![command(&[b"PING"])]]).await.is_err());
        let found = ask(&mut connect(0).await, &["MGET", "k", own]).await;
        assert_eq!(found, Reply::List(vec![text("new"), text("new")]));
    });
}

#[test]
fn neither_a_short_cut_nor_the_death_of_the_others_closes_a_connection() {
    story(async |rig| {
        rig.ring_of(3).await;
        let mut redis = connect(0).await;
        rig.pause(0);
        sleep(GIVEN_UP / 2).await;
        rig.resume(0);
        sleep(ALL_ENDED).await;
        rig.crash(1).await;
        rig.crash(2).await;
        sleep(ALL_ENDED).await;
        assert_eq!(ask(&mut redis, &["PING"]).await, Reply::Status("PONG".into()));
    });
}
