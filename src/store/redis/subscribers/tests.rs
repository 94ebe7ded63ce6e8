use super::*;
use broadcast::Subscribers as _;
use bytes::Bytes;
use std::future::poll_fn;

const MIB: usize = 1 << 20;

/// A node with this much memory.
fn node(bytes: usize) -> Subscribers {
    Subscribers::new(Budget::new(bytes))
}

fn pattern(text: &str) -> Topic {
    Topic::Pattern(Pattern::new(text.to_owned().into(), usize::MAX).unwrap())
}

/// It matches the [long channel](long_channel) with this end, in more steps than a delivery has.
fn costly(end: char) -> Topic {
    pattern(&format!("*{}[{end}]*", "?".repeat(400)))
}

fn long_channel(end: char) -> String {
    format!("{}{end}", "a".repeat(1000))
}

fn subscriber(node: &mut Subscribers, topics: &[Topic]) -> u64 {
    let id = node.open(Access::FULL).unwrap();
    node.subscribe(id, topics).unwrap();
    id
}

fn publish(node: &mut Subscribers, channel: &str, payload: impl Into<Bytes>) -> u32 {
    node.deliver(&Message { channel: channel.to_owned().into(), payload: payload.into() })
}

/// Takes messages as a connection does, until none is left. Returns the payload and the topic of each.
async fn read_all(node: &mut Subscribers, id: u64) -> Vec<(Bytes, Topic)> {
    let mut taken = VecDeque::new();
    poll_fn(|context| {
        loop {
            assert!(node.poll_closed(id, context).is_pending());
            let before = taken.len();
            node.take(id, usize::MAX, &mut taken);
            if node.all[&id].queue.first().is_none() {
                return Poll::Ready(());
            }
            if taken.len() == before {
                return Poll::Pending;
            }
        }
    })
    .await;
    taken.iter().map(|unread| (unread.message().payload.clone(), unread.topic())).collect()
}

#[tokio::test]
async fn costly_patterns_get_their_messages_in_order_and_hold_up_no_other_subscriber() {
    let mut node = node(64 * MIB);
    let news = Topic::Channel("news".into());
    let slow = subscriber(&mut node, &[costly('b'), costly('c'), news.clone()]);
    let other = subscriber(&mut node, &[pattern("a*")]);
    assert_eq!(publish(&mut node, &long_channel('b'), "1"), 1, "only the other one counts");
    assert_eq!(publish(&mut node, &long_channel('x'), "2"), 1);
    assert_eq!(publish(&mut node, "news", "3"), 1);
    assert_eq!(publish(&mut node, &long_channel('c'), "4"), 1);
    let mut taken = VecDeque::new();
    node.take(other, usize::MAX, &mut taken);
    assert_eq!(taken.len(), 3);
    let expected = [("1".into(), costly('b')), ("3".into(), news), ("4".into(), costly('c'))];
    assert_eq!(read_all(&mut node, slow).await, expected);
}

#[tokio::test]
async fn an_undecided_message_reaches_neither_a_later_subscription_nor_one_that_has_ended() {
    let mut node = node(64 * MIB);
    let news = Topic::Channel("news".into());
    let id = subscriber(&mut node, &[costly('b'), pattern("a*"), news.clone()]);
    publish(&mut node, &long_channel('b'), "1");
    publish(&mut node, "news", "2");
    assert!(node.poll_closed(id, &Context::from_waker(Waker::noop())).is_pending());
    node.subscribe(id, &[pattern("*b")]).unwrap();
    node.unsubscribe(id, &[pattern("a*"), news]);
    assert_eq!(read_all(&mut node, id).await, [("1".into(), costly('b'))]);
}

#[test]
fn a_pattern_at_the_port_of_sentinel_is_no_subscriber_of_the_ring() {
    let mut node = node(64 * MIB);
    let id = node.open(Access::FULL.without_channels()).unwrap();
    node.subscribe(id, &[pattern("*")]).unwrap();
    assert!(node.is_empty());
    node.disconnect(Missed::Gap);
    assert_eq!(publish(&mut node, "news", "x"), 0);
    assert_eq!(publish(&mut node, "+switch-master", "x"), 1);
}

#[test]
fn the_subscriber_that_is_furthest_behind_gives_way_when_its_client_has_no_memory() {
    let mut node = node(16 * MIB);
    let stuck = subscriber(&mut node, &[pattern("*")]);
    let reader = subscriber(&mut node, &[Topic::Channel("news".into())]);
    for _ in 0..100 {
        publish(&mut node, "news", vec![0; 100_000]);
        let mut taken = VecDeque::new();
        node.take(reader, usize::MAX, &mut taken);
        assert_eq!(taken.len(), 1);
    }
    assert_eq!((node.counts(stuck), node.cut_off), (None, 1));
    node.close(reader);
    assert!(node.budget.is_free());
}

#[test]
fn messages_and_their_pattern_are_charged_until_the_connection_has_sent_them() {
    let mut node = node(64 * MIB);
    let id = subscriber(&mut node, &[pattern("*")]);
    for _ in 0..1000 {
        publish(&mut node, "", "");
    }
    let mut unsent = VecDeque::new();
    node.take(id, usize::MAX, &mut unsent);
    node.unsubscribe(id, &[pattern("*")]);
    let messages = 1000 * (unsent[0].bytes() - "*".len() + size_of::<Unread>());
    assert!(node.budget.held() >= messages + PATTERN_BYTES);
    unsent = VecDeque::new();
    node.take(id, usize::MAX, &mut unsent);
    assert!(node.budget.is_free());
}
