//! Where the time of slow requests has gone.

use super::*;

impl Rig {
    /// The causes of a request that has ended, with their milliseconds.
    fn causes(&self, number: usize) -> Vec<(Cause, u128)> {
        let waits = self.waits[number].iter().flat_map(|waits| &waits.causes);
        waits.map(|(cause, time)| (cause.clone(), time.as_millis())).collect()
    }

    fn owners(&self, nodes: &[usize]) -> Cause {
        Cause::Owners(nodes.iter().map(|node| self.nodes[*node]).collect())
    }
}

#[test]
fn a_slow_write_names_the_owners_once_they_answer_no_ping() {
    let mut rig = Rig::at(A);
    rig.run(put("quick")).unwrap();
    rig.slow = vec![B, C];
    rig.submit([put("x")]);
    rig.pass(100);
    rig.recover();
    assert_eq!(rig.waits[0], None);
    assert_eq!(rig.causes(1), [(Cause::Coordinator(rig.nodes[A]), 30), (rig.owners(&[B, C]), 70)]);
}

#[test]
fn a_write_that_waits_for_a_latch_names_its_key() {
    let mut rig = keys::latched();
    rig.submit([put("x")]);
    rig.pass(100);
    rig.judge(append);
    rig.settle();
    assert_eq!(rig.causes(0), [(Cause::Program, 100)]);
    assert_eq!(rig.causes(1), [(Cause::Key, 100)]);
}

#[test]
fn a_forwarded_request_names_its_coordinator_but_not_for_a_pause_of_this_process() {
    let mut rig = Rig::at(OUTSIDER);
    rig.submit([put("x")]);
    rig.pass(30);
    rig.ms += 500;
    rig.tick();
    rig.ms += 200;
    rig.reply(A, found(version(1)));
    assert_eq!(rig.causes(0), [(Cause::Coordinator(rig.nodes[A]), 30), (Cause::Process, 700)]);
    assert_eq!(rig.waits[0].as_ref().map(|waits| waits.took().as_millis()), Some(730));
}

#[test]
fn a_transaction_pays_once_for_what_its_steps_wait_for() {
    let mut rig = Rig::at(A);
    rig.slow = vec![B, C];
    rig.submit([transactions::transfer()]);
    rig.pass(60);
    rig.slow.clear();
    rig.pass(200);
    assert_eq!(rig.causes(0), [(Cause::Coordinator(rig.nodes[A]), 30), (rig.owners(&[B, C]), 30)]);
}
