//! Rings that only divide work: their members keep no data, so any of them may die.

use crate::rig::{Rig, setup, story, until_true};
use crate::ring::{Program, Setup};
use thrifty::location::{Departure, Replicas};

fn without_keys(setup: &mut Setup, replicas: u16) {
    (setup.program, setup.config.replicas) = (Program::Location, Some(Replicas::Count(replicas)));
}

fn joiner(peer: usize, replicas: u16) -> Setup {
    let mut joiner = setup(&[peer]);
    without_keys(&mut joiner, replicas);
    joiner
}

/// A settled ring whose members all know that it keeps no data.
async fn ring_of(rig: &Rig, count: usize, replicas: u16) -> Vec<usize> {
    let hosts = rig.ring_with(count, |setup| without_keys(setup, replicas)).await;
    let knows = |host: &usize| !rig.node(*host).layout().unwrap().keeps_data;
    until_true("the ring keeps no data", || hosts.iter().all(knows)).await;
    hosts
}

/// Kills members that own all copies of a segment. The others take over, and then nodes join and leave.
fn goes_on_without_all_owners_of_a_segment(members: usize, replicas: u16) {
    story(async move |rig| {
        let hosts = ring_of(rig, members, replicas).await;
        let layout = rig.node(0).layout().unwrap();
        let owns = |host: &usize| layout.slot(rig.node(*host).me(), layout.segment(b"billing")).is_some();
        let (owners, mut others): (Vec<_>, Vec<_>) = hosts.into_iter().partition(owns);
        for owner in owners {
            rig.crash(owner).await;
        }
        rig.settled(&others).await;
        others.push(rig.start(joiner(others[0], replicas)).await);
        rig.settled(&others).await;
        rig.leave(others[0]);
        assert_eq!(rig.ended(others[0]).await, Departure::Left);
        rig.settled(&others[1..]).await;
    });
}

#[test]
fn ring_with_one_replica_goes_on_after_a_crash() {
    goes_on_without_all_owners_of_a_segment(3, 1);
}

#[test]
#[ignore = "gate"]
fn ring_with_three_replicas_goes_on_after_three_crashes() {
    goes_on_without_all_owners_of_a_segment(7, 3);
}

#[test]
fn process_that_restarts_at_once_takes_the_place_of_its_former_self() {
    story(async |rig| {
        let hosts = ring_of(rig, 3, 1).await;
        rig.replace(2, joiner(0, 1)).await;
        rig.settled(&hosts).await;
    });
}
