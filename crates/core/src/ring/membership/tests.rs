use super::*;
use crate::ring::layout::Kind;
use crate::ring::protocol::LOGS;
use crate::testing::{member, of_earlier_release, renewed, ring_of};
use std::collections::BTreeMap;

fn answer_calls(node: &mut Membership, now: Moment) {
    for (voter, joiner) in node.due_calls(now, &|_| Liveness::Up) {
        node.called(voter, &joiner, Call::AnsweredBy(joiner.id), now);
    }
}

/// Whether a node joins a ring of three within a minute if the voters' answers take `late` milliseconds.
fn joins(late: u64) -> bool {
    let (ring, patience) = (Arc::new(ring_of(3, 3, 8)), Patience::default());
    let node = |id| Membership::new(NodeId(id), ring.clone(), Vote::default(), patience);
    let mut nodes: BTreeMap<u128, Membership> = (1..=3).map(|id| (id, node(id))).collect();
    let mut on_their_way: Vec<(u64, NodeId, NodeId, Message)> = Vec::new();
    let up: View = &|_| Liveness::Up;
    for ms in (0..60_000).step_by(100) {
        let now = Duration::from_millis(ms);
        let (due, rest) = on_their_way.into_iter().partition(|(at, ..)| *at <= ms);
        on_their_way = rest;
        let mut said: Vec<(NodeId, Vec<Output>)> = Vec::new();
        for (_, from, to, message) in due {
            if let Some(node) = nodes.get_mut(&to.0) {
                said.push((to, node.handle(from, message, now, up)));
            }
        }
        for (id, node) in &mut nodes {
            node.handle(NodeId(4), Message::Join(member(4)), now, up);
            answer_calls(node, now);
            said.push((NodeId(*id), node.tick(now, up)));
        }
        for (from, output) in said.into_iter().flat_map(|(from, out)| out.into_iter().map(move |o| (from, o)))
        {
            match output {
                Output::Install(_) => return true,
                Output::Send(to, message) => on_their_way.push((ms + late, from, to, message)),
                _ => {}
            }
        }
    }
    false
}

#[test]
fn a_proposer_does_not_repeat_a_withdrawn_wish() {
    let ring = Arc::new(ring_of(3, 3, 8));
    let mut node = Membership::new(NodeId(1), ring.clone(), Vote::default(), Patience::default());
    let up: View = &|_| Liveness::Up;
    let mut proposes = |ms: u64, leaving: bool| {
        let now = Duration::from_millis(ms);
        for (id, leaving) in [(2, leaving), (3, false)] {
            let report = Report { leaving, installed: ring.epoch, ..Report::default() };
            node.handle(NodeId(id), Message::Report(report), now, up);
        }
        node.tick(now, up).iter().any(|output| matches!(output, Output::Send(_, Message::Prepare { .. })))
    };
    assert_eq!([0, 400, 800, 1_100].map(|ms| proposes(ms, true)), [false, true, false, true]);
    assert_eq!([1_200, 1_800, 2_500].map(|ms| proposes(ms, false)), [false; 3]);
}

#[test]
fn a_proposer_waits_for_voters_with_slow_disks() {
    for late in [0, 100, 500, 1_000, 3_000] {
        assert!(joins(late), "{late} ms");
    }
}

/// What node 2 proposes for a layout while node 1 is down, if the others report to it like this.
struct StandIn {
    node: Membership,
    first_is_down: bool,
}

impl StandIn {
    fn new(layout: Layout) -> Self {
        let node = Membership::new(NodeId(2), Arc::new(layout), Vote::default(), Patience::default());
        StandIn { node, first_is_down: false }
    }

    /// Ticks until `until`, in seconds, and hears these reports twice a second. Returns the changes that it attempts.
    fn run(
        &mut self,
        from: u64,
        until: u64,
        reports: &dyn Fn(u64) -> Vec<(u128, Report)>,
    ) -> Vec<RingChange> {
        let mut changes = Vec::new();
        for ms in (from * 1_000..until * 1_000).step_by(500) {
            let (now, down) = (Duration::from_millis(ms), self.first_is_down);
            let view: View = &|id| if down && id.0 == 1 { Liveness::Down } else { Liveness::Up };
            for (id, report) in reports(ms) {
                self.node.handle(NodeId(id), Message::Report(report), now, view);
            }
            self.node.tick(now, view);
            changes.extend(self.node.attempt.take().map(|attempt| attempt.change));
        }
        changes
    }
}

#[test]
fn a_member_that_restarts_for_the_second_time_is_not_removed() {
    let ring = ring_of(4, 3, 8);
    let quiet = |_| [3, 4].map(|id| (id, Report { installed: ring.epoch, ..Report::default() })).to_vec();
    let mut second = StandIn::new(ring.clone());
    for (from, until, down) in [(0, 10, false), (10, 20, true), (20, 320, false), (320, 619, true)] {
        second.first_is_down = down;
        assert_eq!(second.run(from, until, &quiet), [], "from {from} to {until} s");
    }
    let removal = second.run(619, 622, &quiet);
    assert!(
        matches!(&removal[..], [RingChange::Dual(wishes), ..] if wishes.removals == BTreeSet::from([NodeId(1)]))
    );
}

#[test]
fn a_member_that_nobody_watched_was_perhaps_up() {
    let ring = ring_of(4, 3, 8);
    let quiet = |_| [3, 4].map(|id| (id, Report { installed: ring.epoch, ..Report::default() })).to_vec();
    let mut second = StandIn::new(ring.clone());
    second.first_is_down = true;
    assert_eq!(second.run(0, 200, &quiet), []);
    // This node was paused.
    assert_eq!(second.run(260, 559, &quiet), []);
    assert_ne!(second.run(559, 562, &quiet), []);
}

#[test]
fn a_new_claimant_does_not_abort_a_change_that_makes_progress() {
    let dual = ring_of(3, 3, 8).dual(&[member(4)], &BTreeSet::new()).unwrap();
    let (stays, epoch) = (Report { installed: dual.epoch, ..Report::default() }, dual.epoch);
    let copies = |ms| vec![(3, stays.clone()), (4, Report { progress: ms, ..stays.clone() })];
    let mut second = StandIn::new(dual.clone());
    assert_eq!(second.run(0, 100, &|_| Vec::new()), [], "it is not the claimant");
    second.first_is_down = true;
    // The first report of the node that copies is late.
    assert_eq!(second.run(100, 102, &|_| Vec::new()), []);
    assert_eq!(second.run(102, 200, &copies), []);
    let synced = |_| vec![(3, stays.clone()), (4, Report { synced: epoch, ..stays.clone() })];
    assert_eq!(second.run(200, 201, &synced)[0], RingChange::ReadNew);
}

#[test]
fn a_new_claimant_waits_for_the_records_of_a_leaving_node() {
    // Node 1 gains no segments, so the change goes on while it is down.
    let [leaver, frozen] = [4, 1].map(|id| BTreeSet::from([NodeId(id)]));
    let dual = ring_of(4, 3, 8).dual_around(&[], &leaver, &frozen).unwrap();
    let stays = Report { installed: dual.epoch, ..Report::default() };
    let synced = Report { synced: dual.epoch, ..stays.clone() };
    let offers = |ms| Report { leaving: true, progress: ms, ..stays.clone() };
    let mut second = StandIn::new(dual.clone());
    second.node.pull_ended(dual.epoch, true);
    second.run(0, 10, &|_| Vec::new());
    second.first_is_down = true;
    assert_eq!(second.run(10, 12, &|_| vec![(3, synced.clone())]), [], "node 4 was not heard yet");
    assert_eq!(second.run(12, 100, &|ms| vec![(3, synced.clone()), (4, offers(ms))]), []);
    let offered = |_| vec![(3, synced.clone()), (4, Report { leaving: true, ..synced.clone() })];
    assert!(second.run(100, 101, &offered).contains(&RingChange::ReadNew));
}

#[test]
fn a_member_that_is_restarted_with_another_program_only_gets_the_layout() {
    for newest in [LOGS - 1, LOGS + 1] {
        let (ring, up) = (ring_of(3, 3, 8), &|_| Liveness::Up);
        let mut node = Membership::new(NodeId(1), Arc::new(ring), Vote::default(), Patience::default());
        for id in [2, 3] {
            node.handle(NodeId(id), Message::Report(Report::default()), Duration::ZERO, up);
        }
        let second = Member { protocols: Protocols { oldest: 0, newest }, ..member(2) };
        let said = node.handle(NodeId(2), Message::Join(second), Duration::ZERO, up);
        std::assert_matches!(said[..], [Output::Send(NodeId(2), Message::Install(_))], "{newest}");
        let later: Vec<Output> = (0..5).flat_map(|s| node.tick(Duration::from_secs(s), up)).collect();
        assert_eq!(later, [], "{newest}");
    }
}

#[test]
fn other_users_are_agreed_on_in_every_phase() {
    let stable = ring_of(3, 3, 8);
    let dual = stable.dual(&[member(9)], &BTreeSet::new()).unwrap();
    for layout in [stable, dual.read_new(), dual] {
        let (layout, up): (_, View) = (Arc::new(layout), &|_| Liveness::Up);
        let users = Arc::new(Users { revision: 1, ..Users::default() });
        let node = |id| Membership::new(NodeId(id), layout.clone(), Vote::default(), Patience::default());
        let (mut claimant, mut asked) = (node(1), node(3));
        asked.ask_users(users.clone(), Duration::from_secs(1));
        let wish = Message::Users(users.clone());
        assert!(asked.tick(Duration::ZERO, up).contains(&Output::Send(NodeId(1), wish.clone())));
        claimant.handle(NodeId(3), wish, Duration::ZERO, up);
        claimant.tick(Duration::ZERO, up);
        let attempt = claimant.attempt.as_ref().expect("it proposes them at once");
        let next = attempt.change.apply(&layout, &BTreeSet::new()).unwrap();
        assert_eq!((next.phase, &next.users), (layout.phase, &users));
        asked.installed(Arc::new(next), Duration::ZERO);
        assert_eq!(asked.users, None, "the wish is fulfilled");
        let mut late = node(3);
        late.ask_users(users, Duration::from_secs(1));
        let said = late.tick(Duration::from_secs(1), up);
        assert!(!said.iter().any(|output| matches!(output, Output::Send(_, Message::Users(_)))));
    }
}

#[test]
fn a_ring_of_the_location_service_keeps_its_version() {
    let ring = Layout { kind: Kind::Location, ..of_earlier_release(ring_of(3, 3, 8)) };
    let report = Report { installed: ring.epoch, newest_protocol: LOGS, ..Report::default() };
    let mut second = StandIn::new(ring);
    second.first_is_down = true;
    second.node.ask_seat(member(2));
    assert_eq!(second.run(0, 10, &|_| vec![(3, report.clone())]), []);
}

#[test]
fn replicas_are_not_proposed_for_members_that_were_not_checked() {
    let checked = ring_of(3, 3, 8);
    let joined = checked.dual(&[member(9)], &BTreeSet::new()).unwrap();
    let mut second = StandIn::new(checked.clone());
    second.node.ask_replicas(Replicas::Count(2), checked.epoch, Duration::MAX);
    second.node.installed(Arc::new(joined), Duration::ZERO);
    assert_eq!(second.run(0, 1, &|_| Vec::new()), [], "the node joined after the wish");
    second.node.ask_replicas(Replicas::Count(2), checked.epoch, Duration::MAX);
    assert_eq!(second.run(1, 2, &|_| Vec::new()), [], "the node joined between the check and the wish");
}

#[test]
fn an_older_node_that_asked_to_join_before_the_ring_got_a_version_stays_out() {
    let ring = ring_of(3, 3, 8);
    let (raised, up): (_, View) = (Arc::new(ring.speaking(LOGS + 1)), &|_| Liveness::Up);
    let mut claimant = Membership::new(NodeId(1), Arc::new(ring), Vote::default(), Patience::default());
    let asks = |claimant: &mut Membership, from: u128, protocols: Protocols| {
        claimant.handle(NodeId(from), Message::Join(Member { protocols, ..member(9) }), Duration::ZERO, up);
        answer_calls(claimant, Duration::ZERO);
        let admitted = claimant.planner.joins.admitted(&claimant.layout, Duration::ZERO, up);
        admitted.first().map(|join| join.member.protocols.newest)
    };
    assert_eq!(asks(&mut claimant, 9, Protocols::OWN), Some(LOGS));
    claimant.installed(raised, Duration::ZERO);
    // Node 2 still has the earlier layout, and passes the request on.
    assert_eq!(asks(&mut claimant, 2, Protocols::OWN), None);
    assert_eq!(asks(&mut claimant, 9, Protocols { oldest: 0, newest: LOGS + 1 }), Some(LOGS + 1));
}

#[test]
fn a_node_misses_a_layout_while_members_keep_mentioning_it() {
    let ring = Arc::new(ring_of(3, 3, 8));
    let mut node = Membership::new(NodeId(2), ring.clone(), Vote::default(), Patience::default());
    let mut now = Moment::ZERO;
    let mut misses = |node: &mut Membership, seconds, mentioned_by: Option<u128>| {
        for _ in 0..seconds {
            now += Duration::from_secs(1);
            mentioned_by.into_iter().for_each(|id| node.meet(NodeId(id), ring.epoch + 1, &mut Vec::new()));
            node.tick(now, &|_| Liveness::Up);
        }
        node.misses_layout()
    };
    assert!(!misses(&mut node, 9, Some(9)), "a stranger doesn't count");
    assert!(!misses(&mut node, 5, Some(1)));
    assert!(misses(&mut node, 1, Some(1)));
    assert!(!misses(&mut node, 5, None));
    assert!(misses(&mut node, 6, Some(1)));
    node.installed(Arc::new(renewed(&ring)), Duration::from_secs(26));
    assert!(!node.misses_layout());
}

#[test]
fn a_replacement_joins_only_if_a_majority_considers_its_predecessor_down() {
    let members_after = |second_agrees: bool| {
        let ring = Arc::new(ring_of(3, 3, 8));
        let mut claimant = Membership::new(NodeId(1), ring.clone(), Vote::default(), Patience::default());
        let view: View = &|id| if id.0 == 3 { Liveness::Down } else { Liveness::Up };
        claimant.hear_join(
            NodeId(9),
            Join { member: member(9), predecessor: Some(NodeId(3)) },
            Moment::ZERO,
            view,
        );
        claimant.handle(NodeId(2), Message::Report(Report::default()), Moment::ZERO, view);
        answer_calls(&mut claimant, Moment::ZERO);
        let now = Moment::from_secs(1);
        _ = [Moment::ZERO, now].map(|now| claimant.tick(now, view));
        let ballot = claimant.attempt.as_ref().unwrap().proposal.ballot();
        let down = BTreeSet::from_iter(second_agrees.then_some(NodeId(3)));
        claimant.handle(
            NodeId(2),
            Message::Promise { target: ring.epoch + 1, ballot, accepted: None, down },
            now,
            view,
        );
        claimant.vote.accepted.map(|(_, dual)| Vec::from_iter(dual.read_new().settled().ids().map(|id| id.0)))
    };
    assert_eq!([true, false].map(members_after), [Some(vec![1, 2, 9]), None]);
}

#[test]
fn a_new_owner_reports_its_arrivals_until_the_next_layout() {
    let dual = ring_of(3, 3, 8).dual(&[member(4)], &BTreeSet::new()).unwrap();
    let read_new = Arc::new(dual.read_new());
    let mut node = Membership::new(NodeId(4), read_new.clone(), Vote::default(), Patience::default());
    node.pull_ended(read_new.epoch, true);
    for seconds in 0..10 {
        let sent = node.tick(Duration::from_secs(seconds), &|_| Liveness::Up);
        std::assert_matches!(&sent[..], [Output::Send(_, Message::Report(said))] if said.synced == read_new.epoch);
    }
}
