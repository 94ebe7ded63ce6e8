//! What the sender of a request may do.
//!
//! The node finds out who sends a request, and checks the right for the call. The store then checks the right for each
//! key in it. Both use [`Access`], which asks the ring's current [users](crate::core::ring::users) each time. So a
//! change of the users also applies to streams that are open already.

pub use crate::wire::bearer::hash;

use super::Location;
use crate::core::accounts::{Account, Purpose};
use crate::core::coordinator::Client;
use crate::core::record::database::OTHER_DATABASES;
use crate::core::ring::users::{CERTIFIED, Level, TokenHash, User};
use crate::wire::bearer::BearerToken;
use crate::wire::status;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;
#[cfg(feature = "store")]
use thrifty_redis::pubsub::channels::Channels;
use tonic::{Code, Status};

/// The sender of a request, and its rights. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Access(Option<Arc<Sender>>);

#[derive(Clone, Debug, Default)]
struct Sender {
    /// `None` if it may do everything.
    limited: Option<Limited>,
    origin: Option<SocketAddr>,
    #[cfg(feature = "store")]
    has_no_channels: bool,
}

/// A sender whose rights are limited.
#[derive(Clone, Debug)]
struct Limited {
    location: Location,
    /// Empty for a client [of a gate](Access::of_gate).
    user: String,
    /// The hash of its token; `None` if it has sent none.
    bearer: Option<TokenHash>,
}

impl Access {
    /// Everything is allowed. This is for nodes and administrators, and for all in a ring without TLS.
    pub const FULL: Access = Access(None);

    /// A client with a certificate of the ring.
    pub(crate) fn of_certificate(location: &Location) -> Self {
        Access::limited_to(Limited { location: location.clone(), user: CERTIFIED.into(), bearer: None })
    }

    /// A client that sends a token.
    pub(crate) fn of_token(location: &Location, bearer: BearerToken<'_>) -> Self {
        let (location, user) = (location.clone(), bearer.user.to_owned());
        Access::limited_to(Limited { location, user, bearer: Some(hash(bearer.text)) })
    }

    /// A client of a gate for Redis that has sent no token. It may do everything, until
    /// [gates need tokens](Access::gates_need_tokens).
    #[cfg(feature = "store")]
    pub(crate) fn of_gate(location: &Location) -> Self {
        Access::limited_to(Limited { location: location.clone(), user: String::new(), bearer: None })
    }

    /// Whether the ring's users are in force.
    pub(crate) fn gates_need_tokens(location: &Location) -> bool {
        location.shared.layout.load().as_ref().is_some_and(|layout| layout.users.are_in_force())
    }

    fn limited_to(limited: Limited) -> Self {
        Access(Some(Arc::new(Sender { limited: Some(limited), ..Sender::default() })))
    }

    fn limited(&self) -> Option<&Limited> {
        self.0.as_ref()?.limited.as_ref()
    }

    /// The same rights, for a client at this address.
    pub(crate) fn at(self, origin: Option<SocketAddr>) -> Self {
        let mut sender = self.0.unwrap_or_default();
        Arc::make_mut(&mut sender).origin = origin;
        Access(Some(sender))
    }

    /// The same sender without any of the ring's channels. It still gets the events of Sentinel.
    #[cfg(feature = "store")]
    pub(crate) fn without_channels(self) -> Self {
        let mut sender = self.0.unwrap_or_default();
        Arc::make_mut(&mut sender).has_no_channels = true;
        Access(Some(sender))
    }

    /// Whether it is [without channels](Access::without_channels), whatever its user may do.
    #[cfg(feature = "store")]
    pub(crate) fn has_no_channels(&self) -> bool {
        self.0.as_ref().is_some_and(|sender| sender.has_no_channels)
    }

    /// The client's address; `None` for this node itself.
    #[cfg(feature = "store")]
    pub(crate) fn origin(&self) -> Option<SocketAddr> {
        self.0.as_ref()?.origin
    }

    /// The client that the sender counts as: a user at an IP address. All limits of a node go by this.
    pub(crate) fn client(&self) -> Client {
        let origin = self.0.as_ref().and_then(|sender| sender.origin);
        let user = self.limited().map_or("", |limited| &limited.user);
        let id =
            BuildHasherDefault::<DefaultHasher>::new().hash_one((user, origin.map(|origin| origin.ip())));
        Client { id, connection: origin.map_or(0, |origin| origin.port()) }
    }

    /// The account of that client.
    pub(crate) fn account(&self, purpose: Purpose) -> Account {
        Account { client: self.client().id, purpose }
    }

    /// The name of the user; empty if the sender may do everything.
    #[cfg(feature = "store")]
    pub(crate) fn user(&self) -> &str {
        self.limited().map_or("", |limited| &limited.user)
    }

    /// Whether the sender may know where the clients of a user are: it is that user, or an administrator.
    #[cfg(feature = "store")]
    pub(crate) fn may_see_user(&self, user: &str) -> bool {
        let level = if self.user() == user { Level::Read } else { Level::Admin };
        self.allows(level, Keys::Some).unwrap_or(false)
    }

    /// The access that the node has given to a request. Without it, nothing is allowed.
    pub(crate) fn of(extensions: &tonic::Extensions) -> Result<Self, Status> {
        let given = extensions.get::<Access>().cloned();
        given.ok_or_else(|| Status::internal("nobody checked what this request may do"))
    }

    /// Fails if the sender may not do this with a key.
    #[cfg(feature = "store")]
    pub(crate) fn check(&self, level: Level, key: &[u8]) -> Result<(), Status> {
        self.judge(level, Keys::One(key))
    }

    /// Fails if the sender may not read all keys with a prefix.
    #[cfg(feature = "store")]
    pub(crate) fn check_scan(&self, prefix: &[u8]) -> Result<(), Status> {
        self.check_prefix(Level::Read, prefix)
    }

    /// Fails if the sender may not do this with all keys that have a prefix.
    #[cfg(feature = "store")]
    pub(crate) fn check_prefix(&self, level: Level, prefix: &[u8]) -> Result<(), Status> {
        self.judge(level, Keys::With(prefix))
    }

    /// Whether the sender may read all keys with a prefix. It has not asked for them, so the log says nothing.
    pub(crate) fn may_read(&self, prefix: &[u8]) -> bool {
        self.allows(Level::Read, Keys::With(prefix)).unwrap_or(false)
    }

    /// Fails if the sender may not do this with any key.
    pub(crate) fn check_some(&self, level: Level) -> Result<(), Status> {
        self.judge(level, Keys::Some)
    }

    /// Whether the ring knows the sender.
    pub(crate) fn is_known(&self) -> bool {
        !self.check_some(Level::Read).is_err_and(|why| why.code() == Code::Unauthenticated)
    }

    /// The channels with which the sender may do this. Fails if the ring doesn't know it.
    #[cfg(feature = "store")]
    pub(crate) fn channels(&self, level: Level) -> Result<Channels, Status> {
        let of_user = self.with_user(|user| Channels::of(user, level))?;
        if self.has_no_channels() {
            return Ok(Channels::default());
        }
        Ok(of_user.unwrap_or_else(Channels::all))
    }

    /// Fails if the ring doesn't know the sender.
    fn allows(&self, level: Level, keys: Keys<'_>) -> Result<bool, Status> {
        let may = |user: &User| match keys {
            Keys::One(key) | Keys::With(key) => user.may(level, key),
            Keys::Some => user.may_some(level),
        };
        let is_unlimited = self.limited().is_none_or(|limited| limited.user.is_empty());
        Ok(self.with_user(may)?.unwrap_or(is_unlimited || level <= Level::Write))
    }

    /// Looks at the sender's user; `None` if it needs none. Fails if the ring doesn't know the sender.
    #[inline]
    fn with_user<T>(&self, look: impl FnOnce(&User) -> T) -> Result<Option<T>, Status> {
        let Some(Limited { location, user: name, bearer }) = self.limited() else { return Ok(None) };
        let layout = location.shared.layout.load();
        let user = layout.as_ref().and_then(|layout| layout.users.all.get(name));
        let user = user.filter(|user| bearer.is_none_or(|bearer| user.tokens.contains(&bearer)));
        Ok(match (user, bearer) {
            (Some(user), _) => Some(look(user)),
            (None, None) if name.is_empty() && Access::gates_need_tokens(location) => {
                return Err(Status::unauthenticated(
                    "this ring has users, so its gate needs the token of one as the password; nothing was done",
                ));
            }
            (None, None) => None,
            (None, Some(_)) if layout.is_none() => {
                return Err(status::unavailable("this node is not yet part of a ring, so it knows no users"));
            }
            (None, Some(_)) => {
                return Err(Status::unauthenticated(
                    "the ring does not know this token: ask an administrator for a new one; nothing was done",
                ));
            }
        })
    }

    fn judge(&self, level: Level, keys: Keys<'_>) -> Result<(), Status> {
        let (Some(Limited { location, user: name, .. }), false) = (self.limited(), self.allows(level, keys)?)
        else {
            return Ok(());
        };
        let what = match (level, keys) {
            (Level::Admin, _) => "do this, which is for administrators".into(),
            (level, Keys::One(_)) => format!("{} this key", level.name()),
            (level, Keys::With(b"")) => format!("{} all keys: give a prefix", level.name()),
            (level, Keys::With(prefix)) if prefix == OTHER_DATABASES.as_bytes() => {
                format!("{} all keys of all databases: give a database or a prefix", level.name())
            }
            (level, Keys::With(_)) => format!("{} all keys with this prefix", level.name()),
            (level, Keys::Some) => format!("{} any key", level.name()),
        };
        let why = format!("user {name} may not {what}; nothing was done");
        if !matches!(keys, Keys::Some) {
            location.refusals().say(&format!("user {name}"), "", "some keys", &why);
        }
        Err(Status::permission_denied(why))
    }
}

/// The keys for which a right is needed.
#[derive(Clone, Copy)]
enum Keys<'a> {
    #[cfg_attr(not(feature = "store"), allow(dead_code, reason = "only a store has keys"))]
    One(&'a [u8]),
    /// All with this prefix.
    With(&'a [u8]),
    /// At least one.
    Some,
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::core::ring::layout::Layout;
    use crate::core::ring::users::{Right, Users};
    use crate::core::testing::ring_of;
    use crate::location::state::NodeState;
    use crate::location::{LocationConfig, NoSegments, Sources, agent};
    use crate::storage::vault::MemoryVault;

    /// A member of a ring with one user of this name, who may write the keys that begin with `jobs/`. Also returns the
    /// user's token.
    pub(crate) fn member_with_user(name: &str) -> (Location, String) {
        let bearer = BearerToken::generate("test", name);
        let rights = [Right { level: Level::Write, prefix: "jobs/".into() }].into();
        let all = [(name.to_owned(), User { rights, tokens: vec![hash(&bearer)] })].into();
        let layout = Layout { users: Arc::new(Users { revision: 1, all }), ..ring_of(3, 3, 4) };
        let state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        let (location, _agent) = agent::start(
            address,
            LocationConfig::default(),
            state,
            false,
            Arc::new(NoSegments),
            Sources::default(),
        );
        location.shared.layout.store(Some(Arc::new(layout)));
        location.shared.layouts.send_replace(location.layout());
        (location, bearer)
    }

    #[test]
    fn a_user_may_use_the_keys_with_its_prefix_until_its_token_is_revoked() {
        let (location, bearer) = member_with_user("jobs");
        let access = Access::of_token(&location, BearerToken::parse(&bearer).unwrap());
        let code = |checked: Result<(), Status>| checked.err().map(|status| status.code());
        assert_eq!(code(access.check(Level::Write, b"jobs/1")), None);
        assert_eq!(code(access.check_scan(b"jobs/")), None);
        assert_eq!(code(access.check(Level::Read, b"a")), Some(Code::PermissionDenied));
        assert_eq!(code(access.check_scan(b"")), Some(Code::PermissionDenied));
        assert_eq!(code(access.check_some(Level::Admin)), Some(Code::PermissionDenied));
        location.shared.layout.store(Some(Arc::new(ring_of(3, 3, 4))));
        assert_eq!(code(access.check(Level::Write, b"jobs/1")), Some(Code::Unauthenticated));
    }

    #[test]
    fn clients_with_a_certificate_may_write_everything_unless_the_user_client_says_otherwise() {
        let code = |user: &str, level, key: &[u8]| {
            let access = Access::of_certificate(&member_with_user(user).0);
            access.check(level, key).err().map(|status| status.code())
        };
        let denied = Some(Code::PermissionDenied);
        assert_eq!((code("jobs", Level::Write, b"a"), code("jobs", Level::Admin, b"")), (None, denied));
        assert_eq!(
            (code("client", Level::Write, b"a"), code("client", Level::Write, b"jobs/")),
            (denied, None)
        );
    }
}
