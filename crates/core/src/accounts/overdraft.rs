//! Overdrafts: how a command gets memory that its account can't borrow.
//!
//! A command may need more than a client may have. Or the later commands of its client, which wait for it, have used up
//! the account. So one command on a node at a time has the *right* to overdraw. It gets that right as a waiter, in the
//! order of arrival, and keeps it until it holds nothing or has to wait again. Small commands mostly need no right.

use super::{Accounts, ShareId};
use crate::mutants::{Mutant, planted};

/// A read of at most this size is small.
const SMALL_READ_BYTES: usize = 256 << 10;

/// The same for a change. That covers the page of the largest element, and few changes run at once.
const SMALL_CHANGE_BYTES: usize = 3 << 20;

/// The kind of command for which a share may overdraw.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overdraft {
    /// Its reply stays in memory until its client reads it.
    Read {
        /// The share of the connection that gets the reply, if that has further replies.
        connection: Option<ShareId>,
    },
    /// Its keys are locked meanwhile.
    Change,
    /// A change whose script has a thread of its own. Hundreds of these may run at once, so none counts as small.
    LongChange,
}

impl<W> Accounts<W> {
    /// Lets the share of one command exceed the limit of its account.
    pub fn allow_overdraft(&mut self, id: ShareId, overdraft: Overdraft) {
        self.shares[id].overdraft = Some(overdraft);
    }

    /// Whether a share may overdraw by `bytes`, with or without the right.
    pub(super) fn may_overdraw(&self, id: ShareId, bytes: usize, has_right: bool) -> bool {
        let Some(overdraft) = self.shares[id].overdraft else { return false };
        let wanted = self.shares[id].held.saturating_add(bytes);
        // The last quarter is for the guarantees of other clients.
        let has_room = self.held.saturating_add(bytes) <= self.total / 4 * 3;
        match overdraft {
            // The node may be full of requests that wait for this change.
            Overdraft::Change if wanted <= SMALL_CHANGE_BYTES => has_room || has_right,
            Overdraft::Change | Overdraft::LongChange => has_room && has_right,
            Overdraft::Read { connection } => {
                has_room && (has_right || wanted <= SMALL_READ_BYTES) && self.are_replies_read(id, connection)
            }
        }
    }

    /// Gives a waiter the right, if that is free and gets it its bytes. Returns whether it did.
    pub(super) fn begin_overdraft(&mut self, id: ShareId, bytes: usize) -> bool {
        let begins = bytes > 0 && self.overdrawing.is_none() && self.may_overdraw(id, bytes, true);
        if begins {
            self.overdrawing = Some(id);
        }
        begins
    }

    /// Takes the right from a share. Returns whether it had it.
    pub(super) fn end_overdraft(&mut self, id: ShareId) -> bool {
        self.overdrawing.take_if(|holder| *holder == id).is_some()
    }

    /// Whether the replies of earlier overdrafts are gone, so that unread ones can't add up, and leave others
    /// something to borrow.
    ///
    /// The read's own connection doesn't count. That may keep replies back until this read has ended, so two connections
    /// could wait for each other. This way, the one that has overdrawn last goes on, unless others have borrowed more since.
    fn are_replies_read(&self, id: ShareId, connection: Option<ShareId>) -> bool {
        let share = self.shares[id];
        let of_connection = connection.and_then(|connection| self.shares.get(connection));
        let mut own = share.held + of_connection.map_or(0, |connection| connection.held);
        if planted(Mutant::OwnRepliesBlockOverdraft) {
            own = share.held;
        }
        self.held_by_payer(share).saturating_sub(own) <= self.total / 5
            && self.borrowed.saturating_sub(own) <= self.total / 4
    }
}
