//! What the session does for the commands that run at once.

use super::{Awaited, Session};
use crate::core::record::database::Database;
use crate::core::ring::token::Segment;
use crate::core::ring::users::Level;
use crate::gateway::redis::{info, sentinel, slowlog};
use crate::location::access::Access;
use crate::wire::bearer::BearerToken;
use bytes::Bytes;
use thrifty_redis::commands::{Context, NO_AUTH, Role};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::{Reply, Version};

const NO_USERS: Error =
    Error::fixed(Code::Err, "AUTH called without any password configured: without TLS, a ring has no users");

impl Context for Session {
    fn id(&self) -> i64 {
        self.id
    }

    fn role(&self) -> Role {
        if self.client.is_at_sentinel_port {
            return Role::Sentinel(sentinel::listed_names(&self.client).into_iter().collect());
        }
        if self.client.store.redis.sentinel.is_failing() {
            return Role::Failing;
        }
        Role::Master
    }

    fn version(&self) -> Version {
        self.version
    }

    fn set_version(&mut self, version: Version) {
        self.version = version;
    }

    fn is_logged_in(&self) -> bool {
        self.access.is_some()
    }

    /// The password is the token of a user. That has the user's name, so clients that send none can leave it out.
    fn log_in(&mut self, user: &[u8], password: &[u8]) -> Result<(), Error> {
        let location = self.client.store.ring.location();
        let has_passwords = location.certificate().is_some() || Access::gates_need_tokens(location);
        let Some(login) = self.client.login.as_ref().filter(|_| has_passwords) else {
            // Redis accepts any password for a user that needs none.
            return if user == b"default" { Ok(()) } else { Err(NO_USERS) };
        };
        if self.is_subscribed() {
            return Err(Error::fixed(Code::Err, "a subscriber can't change its user: unsubscribe first"));
        }
        let bearer = std::str::from_utf8(password).ok().and_then(BearerToken::parse);
        let bearer = bearer.filter(|bearer| [b"", &b"default"[..], bearer.user.as_bytes()].contains(&user));
        let bearer =
            bearer.ok_or(Error::fixed(Code::WrongPass, "the password must be the token of this user"))?;
        let access = login(Some(bearer)).map_err(|status| {
            // Clients give up after `WRONGPASS`, but a node that is starting can't know that.
            let code =
                if status.code() == tonic::Code::Unavailable { Code::Loading } else { Code::WrongPass };
            Error::new(code, status.message())
        })?;
        self.access = Some(access.at(self.client.address));
        self.new_access.clone_from(&self.access);
        Ok(())
    }

    fn select(&mut self, database: Option<Database>) {
        self.database = database;
    }

    fn unwatch(&mut self) {
        self.watch_refused = false;
        self.watched = Default::default();
    }

    fn name(&self) -> Bytes {
        self.name.clone()
    }

    fn set_name(&mut self, name: Bytes) {
        self.name = name;
    }

    fn set_library_name(&mut self, name: String) {
        self.facts.lock().library = name;
    }

    fn set_library_version(&mut self, version: String) {
        self.facts.lock().library_version = version;
    }

    fn describe_connection(&mut self) -> String {
        self.last_command = "client|info";
        self.show();
        self.facts.lock().line()
    }

    fn list_connections(&mut self, filter: &[Bytes]) -> Result<Reply, Error> {
        self.last_command = "client|list";
        self.show();
        self.client.memory.clients.list(filter, self.access.as_ref().ok_or(NO_AUTH)?)
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        info::settings(&self.client)
    }

    fn slow_requests(&self) -> Result<Vec<Reply>, Error> {
        let access = self.access.as_ref().ok_or(NO_AUTH)?;
        Ok(slowlog::entries(&self.client.store.requests.traffic, access))
    }

    fn forget_slow_requests(&mut self) -> Result<(), Error> {
        let access = self.access.as_ref().ok_or(NO_AUTH)?;
        access.check_some(Level::Admin).map_err(|why| Error::new(Code::NoPerm, why.message()))?;
        self.client.store.requests.traffic.forget_slow();
        Ok(())
    }

    fn owners(&self) -> usize {
        let layout = self.client.store.ring.location().layout();
        layout.map_or(0, |layout| layout.current_owners(Segment(0)).count())
    }

    fn load_script(&mut self, source: &Bytes) -> Result<String, Error> {
        self.client.scripts().load(source)
    }

    fn has_script(&self, hash: &[u8]) -> bool {
        self.client.scripts().named(hash).is_some()
    }

    fn flush_scripts(&mut self) {
        self.client.store.redis.scripts.forget_all();
        if self.access.as_ref().is_some_and(|access| access.check_some(Level::Write).is_ok()) {
            self.awaited = Some(Box::new(Awaited::Flush));
        }
    }
}
