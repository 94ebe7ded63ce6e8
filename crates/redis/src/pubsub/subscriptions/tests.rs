use super::*;
use proptest::prelude::*;

fn pattern(text: &str) -> Pattern {
    Pattern::new(text.to_owned().into(), usize::MAX).unwrap()
}

fn subscribe(all: &mut Subscriptions, subscriber: u64, text: &str) {
    all.add(subscriber, Topic::Pattern(pattern(text)));
}

fn receivers(all: &Subscriptions, channel: &str) -> Vec<(u64, Route)> {
    let mut receivers = all.receivers(channel.as_bytes(), |_| Standing::Ready);
    receivers.sort();
    receivers
}

/// A pattern that takes about `width` steps for each byte of a long run of `a`, and needs `end` after that.
fn costly(width: usize, end: &str) -> String {
    format!("*{}[{end}]*", "?".repeat(width))
}

#[test]
fn a_subscriber_gets_a_message_once_for_each_of_its_topics() {
    let mut all = Subscriptions::default();
    all.add(1, Topic::Channel("ab".into()));
    for (subscriber, text) in [(1, "a*"), (1, "a*"), (2, "a*"), (3, "a?c")] {
        subscribe(&mut all, subscriber, text);
    }
    let by_pattern = Route::Pattern(pattern("a*"));
    assert_eq!(receivers(&all, "ab"), [(1, Route::Channel), (1, by_pattern.clone()), (2, by_pattern)]);
    assert_eq!(Vec::from_iter(all.count(&Wanted::Patterns).map(|(_, count)| count)), [2, 1]);
    assert_eq!(all.receivers(b"ab", |_| Standing::Denied), []);
}

#[test]
fn a_channel_is_compared_with_few_of_many_ordinary_patterns() {
    for (shape, channel) in [
        ("*:tenant:#:events:*", "eu:tenant:742:events:created"),
        ("*:order:#:[a-z]*", "shop:order:742:paid"),
        ("a-long-name-that-all-share:*:#", "a-long-name-that-all-share:x:742"),
        ("#.*.a-long-name-that-all-share", "742.x.a-long-name-that-all-share"),
        ("a-long-prefix/#/and-a-long-suffix/*", "a-long-prefix/742/and-a-long-suffix/x"),
        ("room?#", "room.742"),
    ] {
        let mut all = Subscriptions::default();
        for number in 0..5_000 {
            subscribe(&mut all, number % 7, &shape.replace('#', &number.to_string()));
        }
        let candidates = all.patterns.candidates(channel.as_bytes());
        let compared: usize = candidates.iter().map(|group| group.patterns.len()).sum();
        assert!(compared <= 30, "{shape}: {compared}");
        assert_eq!(receivers(&all, channel), [(0, Route::Pattern(pattern(&shape.replace('#', "742"))))]);
    }
}

#[test]
fn a_thousand_patterns_without_literals_are_decided_at_once() {
    let mut all = Subscriptions::default();
    for number in 0..1000 {
        subscribe(&mut all, 1, &format!("*[{}][{}][{}]", number / 100, number / 10 % 10, number % 10));
    }
    assert_eq!(receivers(&all, "eu:sensor:742"), [(1, Route::Pattern(pattern("*[7][4][2]")))]);
}

#[test]
fn patterns_that_match_use_up_no_steps() {
    let mut all = Subscriptions::default();
    let channel = "a".repeat(200);
    for number in 0..2000 {
        subscribe(&mut all, 1, &format!("{}[a{number}]*", &channel[..100]));
    }
    assert_eq!(receivers(&all, &channel).len(), 2000);
}

#[test]
fn costly_patterns_leave_only_their_own_subscribers_undecided() {
    let mut all = Subscriptions::default();
    for subscriber in 1..=300 {
        subscribe(&mut all, subscriber, &costly(500, "b"));
    }
    subscribe(&mut all, 301, "a*a");
    subscribe(&mut all, 302, "a*?b");
    let mut expected = Vec::from_iter((1..=300).map(|subscriber| (subscriber, Route::Undecided)));
    expected.push((301, Route::Pattern(pattern("a*a"))));
    assert_eq!(receivers(&all, &"a".repeat(1000)), expected);
}

#[test]
fn a_subscriber_that_is_behind_gets_fewer_steps() {
    let mut all = Subscriptions::default();
    subscribe(&mut all, 1, &costly(100, "b"));
    let channel = b"a".repeat(300);
    assert_eq!(all.receivers(&channel, |_| Standing::Ready), []);
    assert_eq!(all.receivers(&channel, |_| Standing::Behind), [(1, Route::Undecided)]);
}

#[test]
fn an_undecided_message_is_matched_in_slices_with_the_patterns_that_its_subscriber_had() {
    let mut all = Subscriptions::default();
    for end in ["b", "c", "d", "e", "f", "g", "h", "i"] {
        subscribe(&mut all, 1, &costly(700, end));
    }
    subscribe(&mut all, 1, "*");
    subscribe(&mut all, 2, "a*");
    let channel = "a".repeat(1400) + "e";
    let mut matching = all.matching(1, channel.into(), |candidate| *candidate != Pattern::ANY);
    let mut slices = 1;
    let matches = loop {
        match matching.advance() {
            Progress::Unfinished(rest) => matching = rest,
            Progress::Done(matches) => break matches,
        }
        slices += 1;
    };
    assert_eq!(matches, [pattern(&costly(700, "e"))]);
    assert_eq!(slices, 3);
}

fn text(pieces: &'static [&'static str], most: usize) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(pieces), 0..most).prop_map(|chosen| chosen.concat())
}

proptest! {
    #[test]
    fn the_index_finds_what_a_look_at_every_pattern_finds(
        added in prop::collection::vec((0..3u64, text(&["a", "b", "aaaaab", "*", "*", "?", "[ab]", "\\*"], 5)), 0..40),
        removed in 0..20usize,
        channels in prop::collection::vec(text(&["a", "b", "aaaaab", "*"], 5), 10),
    ) {
        let mut all = Subscriptions::default();
        let mut present = BTreeSet::new();
        for (subscriber, text) in &added {
            subscribe(&mut all, *subscriber, text);
            present.insert((*subscriber, pattern(text)));
        }
        for (subscriber, text) in added.iter().take(removed) {
            all.remove(*subscriber, &Topic::Pattern(pattern(text)));
            present.remove(&(*subscriber, pattern(text)));
        }
        for channel in channels {
            let matching = present.iter().filter(|(_, pattern)| pattern.matches(channel.as_bytes()));
            let expected = matching.map(|(subscriber, pattern)| (*subscriber, Route::Pattern(pattern.clone())));
            prop_assert_eq!(receivers(&all, &channel), Vec::from_iter(expected));
        }
        for (subscriber, pattern) in present {
            all.remove(subscriber, &Topic::Pattern(pattern));
        }
        prop_assert!(all.patterns.is_empty());
    }
}
