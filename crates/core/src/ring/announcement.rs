//! Announcements: the address of a member's own service, its labels, and its addresses for clients of Redis.
//!
//! An announcement is no part of the layout. It needs no vote, because only its member decides on it.
//!
//! A member's announcement is fixed while its process runs. Each node asks each member for it, and asks again when
//! gossip reports another generation of that member, as it does after a restart. [`Announcements`] has the answers, and
//! decides whom to ask. Nothing is saved, so a restarted node doesn't know what members announce that are down.

use super::layout::{Layout, MAX_NAME_BYTES};
use super::node::{Address, Generation, Liveness, Moment, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most bytes of the address and of all labels together. The status of a ring has the announcements of all members,
/// and has to fit one message.
pub const MAX_ANNOUNCEMENT_BYTES: usize = 1024;

/// The most labels of one member.
pub const MAX_LABELS: usize = 16;

/// The time after which a member that has not answered is asked again: the timeout of the call.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// What a member tells the others about its own service. The default is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Announcement {
    service: String,
    labels: BTreeMap<String, String>,
    redis: RedisAddresses,
}

/// Where clients of Redis reach a member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RedisAddresses {
    /// Its usual port, if clients don't reach that at the member's address in the ring.
    pub node: Option<Address>,
    /// Its port that is only a Sentinel, if it has one.
    pub sentinel: Option<Address>,
}

/// Why an announcement is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadAnnouncement {
    /// The address and the labels are too long.
    #[error(
        "the service's address and the labels may have {MAX_ANNOUNCEMENT_BYTES} bytes together: shorten them"
    )]
    TooLong,
    /// There are too many labels.
    #[error("a member may have {MAX_LABELS} labels: leave some out")]
    TooManyLabels,
    /// This is not a valid name of a label.
    #[error(
        "{0:?} is not the name of a label: use 1 to {MAX_NAME_BYTES} ASCII letters, digits and the signs - _ . /"
    )]
    Name(String),
    /// The address or the value of a label has a control character.
    #[error("the service's address or a label has a control character, such as a line break: remove it")]
    ControlCharacter,
}

impl Announcement {
    /// Sets the address of the service. It may have any form, such as `10.0.0.7:8080` or a URL.
    pub fn with_service(self, address: impl Into<String>) -> Result<Self, BadAnnouncement> {
        Announcement { service: address.into(), ..self }.checked()
    }

    /// Adds a label, or replaces the one with this name.
    pub fn with_label(
        mut self,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> Result<Self, BadAnnouncement> {
        let name = name.into();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(BadAnnouncement::Name(name.chars().take(MAX_NAME_BYTES + 1).collect()));
        }
        self.labels.insert(name, value.into());
        self.checked()
    }

    /// The address of the service, if there is one.
    pub fn service(&self) -> Option<&str> {
        Some(self.service.as_str()).filter(|service| !service.is_empty())
    }

    /// The labels by their names.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// Sets the addresses for clients of Redis.
    #[doc(hidden)]
    pub fn with_redis(self, redis: RedisAddresses) -> Self {
        Announcement { redis, ..self }
    }

    /// The addresses for clients of Redis.
    #[doc(hidden)]
    pub fn redis(&self) -> &RedisAddresses {
        &self.redis
    }

    fn checked(self) -> Result<Self, BadAnnouncement> {
        let texts = || self.labels.iter().flat_map(|(name, value)| [name, value]).chain([&self.service]);
        if self.labels.len() > MAX_LABELS {
            return Err(BadAnnouncement::TooManyLabels);
        }
        if texts().map(String::len).sum::<usize>() > MAX_ANNOUNCEMENT_BYTES {
            return Err(BadAnnouncement::TooLong);
        }
        if texts().any(|text| text.contains(char::is_control)) {
            return Err(BadAnnouncement::ControlCharacter);
        }
        Ok(self)
    }
}

/// A question for a member's announcement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inquiry {
    /// The member to ask.
    pub member: NodeId,
    /// Its generation when the question was asked, if gossip knew it. The answer is at least as new.
    generation: Option<Generation>,
}

/// What one node knows of the announcements of the other members.
#[derive(Debug, Default)]
pub struct Announcements {
    members: BTreeMap<NodeId, Known>,
}

#[derive(Debug, Default)]
struct Known {
    announcement: Option<Arc<Announcement>>,
    /// The latest question. Answers to earlier ones are ignored.
    inquiry: Option<Inquiry>,
    /// When that question is repeated; `None` if it was answered.
    again: Option<Moment>,
}

impl Announcements {
    /// The last announcement that a member has sent.
    pub fn of(&self, member: NodeId) -> Option<Arc<Announcement>> {
        self.members.get(&member)?.announcement.clone()
    }

    /// The questions that the node `me` has to ask now. `gossip` gives a member's liveness, and its generation if that
    /// is known. Also forgets the nodes that are no longer members.
    pub fn due(
        &mut self,
        layout: &Layout,
        me: NodeId,
        now: Moment,
        gossip: impl Fn(NodeId) -> (Liveness, Option<Generation>),
    ) -> Vec<Inquiry> {
        self.members.retain(|id, _| layout.is_member(*id));
        let mut due = Vec::new();
        for member in layout.ids().filter(|id| *id != me) {
            let (liveness, generation) = gossip(member);
            let (inquiry, known) = (Inquiry { member, generation }, self.members.entry(member).or_default());
            let is_due = known.inquiry != Some(inquiry) || known.again.is_some_and(|again| now >= again);
            if is_due && liveness != Liveness::Down {
                (known.inquiry, known.again) = (Some(inquiry), Some(now + ASK_AGAIN));
                due.push(inquiry);
            }
        }
        due
    }

    /// A member has answered a question.
    pub fn hear(&mut self, inquiry: Inquiry, announcement: Announcement) {
        let known = self.members.get_mut(&inquiry.member);
        if let Some(known) = known.filter(|known| known.inquiry == Some(inquiry)) {
            (known.announcement, known.again) = (Some(Arc::new(announcement)), None);
        }
    }

    /// A third node has passed on what a member announces. That may be outdated, so it only fills a gap, and the member
    /// is still asked.
    pub fn hear_relayed(&mut self, member: NodeId, announcement: Announcement) {
        if let Some(known) = self.members.get_mut(&member) {
            known.announcement.get_or_insert_with(|| Arc::new(announcement));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    const OTHER: NodeId = NodeId(2);

    fn at(service: &str) -> Announcement {
        Announcement::default().with_service(service).unwrap()
    }

    /// The question that member 1 of two has for the other one, at this second and with this gossip.
    fn due(
        all: &mut Announcements,
        second: u64,
        liveness: Liveness,
        generation: Generation,
    ) -> Option<Inquiry> {
        let now = Duration::from_secs(second);
        let mut due = all.due(&ring_of(2, 1, 4), NodeId(1), now, |_| (liveness, Some(generation)));
        assert!(due.iter().all(|inquiry| inquiry.member == OTHER));
        due.pop()
    }

    #[test]
    fn an_announcement_has_a_bounded_size() {
        let longest = at(&"x".repeat(MAX_ANNOUNCEMENT_BYTES - 2)).with_label("a", "b").unwrap();
        assert!(longest.clone().with_label("a", "c").is_ok());
        assert_eq!(longest.with_label("b", ""), Err(BadAnnouncement::TooLong));
        let with = |count| (0..count).try_fold(at(""), |all, n: usize| all.with_label(n.to_string(), ""));
        assert_eq!(with(MAX_LABELS).unwrap().service(), None);
        assert_eq!(with(MAX_LABELS + 1), Err(BadAnnouncement::TooManyLabels));
    }

    #[test]
    fn an_announcement_is_printable() {
        assert!(at("http://[::1]:80/ä").with_label("app.io/Name-_1", "a = b, ü").is_ok());
        for bad in ["a\n", "\u{1b}[2J", "\0", "\u{9b}"] {
            assert_eq!(at("").with_service(bad), Err(BadAnnouncement::ControlCharacter));
            assert_eq!(at("").with_label("a", bad), Err(BadAnnouncement::ControlCharacter));
        }
        for bad in ["", "a b", "a=b", "ä", "a\n", &"x".repeat(MAX_NAME_BYTES + 1)] {
            assert_eq!(at("").with_label(bad, ""), Err(BadAnnouncement::Name(bad.to_owned())));
        }
    }

    #[test]
    fn a_member_is_asked_until_it_answers_unless_it_is_down() {
        let all = &mut Announcements::default();
        assert!(due(all, 0, Liveness::Up, 1).is_some());
        assert_eq!((due(all, 0, Liveness::Up, 1), due(all, 1, Liveness::Down, 1)), (None, None));
        let inquiry = due(all, 1, Liveness::Suspect, 1).unwrap();
        assert_eq!(all.of(OTHER), None);
        all.hear(inquiry, at("a"));
        assert_eq!((due(all, 3600, Liveness::Up, 1), all.of(OTHER)), (None, Some(at("a").into())));
    }

    #[test]
    fn a_restarted_member_is_asked_again_and_a_late_answer_of_its_former_process_is_ignored() {
        let all = &mut Announcements::default();
        let first = due(all, 0, Liveness::Up, 1).unwrap();
        all.hear(first, at("old"));
        let second = due(all, 0, Liveness::Up, 2).unwrap();
        assert_eq!(all.of(OTHER), Some(at("old").into()));
        all.hear(second, at("new"));
        all.hear(first, at("old"));
        assert_eq!(all.of(OTHER), Some(at("new").into()));
    }

    #[test]
    fn a_relayed_announcement_counts_only_until_the_member_answers() {
        let all = &mut Announcements::default();
        due(all, 0, Liveness::Up, 1).unwrap();
        all.hear_relayed(OTHER, at("relayed"));
        assert_eq!(all.of(OTHER), Some(at("relayed").into()));
        let inquiry = due(all, 1, Liveness::Up, 1).unwrap();
        all.hear(inquiry, at("own"));
        all.hear_relayed(OTHER, at("relayed"));
        assert_eq!(all.of(OTHER), Some(at("own").into()));
    }

    #[test]
    fn a_former_member_is_forgotten() {
        let all = &mut Announcements::default();
        let inquiry = due(all, 0, Liveness::Up, 1).unwrap();
        all.hear(inquiry, at("a"));
        assert_eq!(all.due(&ring_of(1, 1, 4), NodeId(1), Duration::ZERO, |_| (Liveness::Up, None)), []);
        all.hear(inquiry, at("a"));
        assert_eq!(all.of(OTHER), None);
    }
}
