//! Changes of the ring's users.

use super::{AGREE_TIMEOUT, Service};
use crate::core::ring::layout::Layout;
use crate::location::agent::Event;
use crate::wire::convert::{self, Malformed};
use crate::wire::location as pb;
use std::sync::Arc;
use tonic::Status;

/// The caller has to look at the present users, and then change them again if it still wants to.
fn others_changed_them() -> Status {
    Status::already_exists("the users have been changed since they were read: read them again")
}

impl Service {
    /// Replaces the users, and waits until a layout has them.
    pub(super) async fn change_users(&self, users: Option<pb::Users>) -> Result<(), Status> {
        if self.location.certificate().is_none() {
            return Err(Status::failed_precondition(
                "this ring doesn't use TLS, so everybody may do everything: start its nodes with --tls first; nothing \
                 was done",
            ));
        }
        let users = Arc::new(convert::users(users.ok_or(Malformed::Missing("the table of users"))?)?);
        let layout = self.layout()?;
        if users.revision != layout.users.revision + 1 {
            return Err(others_changed_them());
        }
        let wish = Event::Users(users.clone(), AGREE_TIMEOUT);
        let has_changed = |layout: &Layout| layout.users.revision >= users.revision;
        let advice = "see `storectl status`, then `storectl user ls`";
        let layout = self.agree(wish, AGREE_TIMEOUT, has_changed, advice).await?;
        if layout.users != users {
            return Err(others_changed_them());
        }
        // When an administrator hears that a user is removed, no node should serve that user any more.
        self.let_members_learn(&layout).await;
        Ok(())
    }
}
