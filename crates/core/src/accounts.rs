//! Accounts: how the clients of a node share its memory.
//!
//! All memory for requests, watches and transactions comes from one total. Whatever holds some of it has a *share*: a
//! connection, a watch, or the node itself. The share of a client is charged to its [`Account`], so a client gains
//! nothing by opening more connections.
//!
//! Memory can't be taken back from a client that doesn't read its replies. So some has to stay free for the next one:
//!
//! - An account may have [`GUARANTEED`] bytes, unless hundreds of others have used up the total.
//! - Beyond that, it borrows from a third of the total, and has to leave as much of that third free as it holds. So
//!   busy accounts get equal parts. These are the dynamic thresholds of Choudhury and Hahne (1998).
//! - Each share also leaves as much as it holds to the other shares of its account.
//!
//! Watches borrow from one half in the same way, and waiting puts from an eighth. Requests give way to them. So at least
//! a quarter is left for the guarantees, for transactions, and for what other nodes ask.
//!
//! **Waiters** get their bytes as soon as these are free, in the order of their arrival. One holds up only the later
//! large ones of its own account. Shares that hold something already are outside that order: they may have to grow to
//! free what they hold.
//!
//! The share of a single command may also [overdraw](Overdraft) its account.

mod overdraft;
mod queues;

pub use overdraft::Overdraft;

use crate::mutants::{Mutant, planted};
use crate::quick::QuickMap;
use crate::record::MAX_VALUE_BYTES;
use queues::{Position, Queues};
use slotmap::SlotMap;
use std::collections::BTreeMap;
use std::collections::hash_map::Entry;

/// An account may have so many bytes however busy the others are: the largest value, and as much for small requests.
pub const GUARANTEED: usize = 2 * MAX_VALUE_BYTES;

/// The most memory that the requests of one client connection, with their answers, may use on a store node. Requests
/// beyond it are refused.
pub const MAX_CONNECTION_BYTES: usize = 32 << 20;

/// The most that a share leaves to the others of its account. So one large watch may use nearly all of an account.
const MOST_LEFT: usize = MAX_CONNECTION_BYTES;

/// A waiter for at most so many bytes may pass the others of its account.
const SMALL: usize = 64 << 10;

/// A client's memory for one purpose.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Account {
    /// See [`Client::id`](crate::coordinator::Client::id).
    pub client: u64,
    /// What it is for.
    pub purpose: Purpose,
}

/// Watches and waiting puts keep their memory for long. They are counted apart, so that they neither block requests nor end in
/// a flood.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Purpose {
    /// Requests and their replies.
    Requests,
    /// The keys that watches remember, and the unread messages of subscribers.
    Watches,
    /// The puts that wait for their keys.
    Waiting,
}

/// The party that is charged for a share.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Payer {
    /// The node itself. It may use all that is free.
    Node,
    /// A caller without an account, such as another node. It leaves as much free as it holds.
    Anonymous,
    /// A client.
    Account(Account),
}

/// Whose limit keeps a share from growing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    /// Its own.
    Share,
    /// That of its account.
    Account,
    /// That of the node.
    Total,
}

slotmap::new_key_type! {
    /// A share that is open.
    pub struct ShareId;
}

/// Names a waiter. Tickets are ordered by arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(u64);

/// See the module's documentation. `W` is what wakes a waiter.
#[derive(Debug)]
pub struct Accounts<W> {
    total: usize,
    held: usize,
    /// The bytes of all accounts, by their purpose.
    by_purpose: [usize; 3],
    /// The bytes of each account that has any.
    by_account: QuickMap<Account, usize>,
    /// The bytes that accounts have for requests beyond their guarantees.
    borrowed: usize,
    /// The share that has the right to overdraw.
    overdrawing: Option<ShareId>,
    shares: SlotMap<ShareId, Share>,
    waiters: BTreeMap<Ticket, Waiter<W>>,
    last_ticket: Ticket,
    queues: Queues,
    /// No waiter fits while the [levels](Accounts::levels) are at least these.
    full_at: [usize; 5],
    served: Vec<W>,
    /// How often it has looked at a waiter.
    #[cfg(test)]
    visits: usize,
}

#[derive(Debug)]
struct Waiter<W> {
    share: ShareId,
    bytes: usize,
    /// `None` unless it is in the queues.
    position: Option<Position>,
    waker: W,
}

#[derive(Clone, Copy, Debug)]
struct Share {
    payer: Payer,
    most: usize,
    held: usize,
    overdraft: Option<Overdraft>,
}

impl<W> Accounts<W> {
    /// Divides so many bytes, all of which are free.
    pub fn new(total: usize) -> Self {
        Accounts {
            total,
            held: 0,
            by_purpose: [0; 3],
            by_account: QuickMap::default(),
            borrowed: 0,
            overdrawing: None,
            shares: SlotMap::with_key(),
            waiters: BTreeMap::new(),
            last_ticket: Ticket(0),
            queues: Queues::default(),
            full_at: [0; 5],
            served: Vec::new(),
            #[cfg(test)]
            visits: 0,
        }
    }

    /// Opens a share that may hold up to `most` bytes.
    pub fn open(&mut self, payer: Payer, most: usize) -> ShareId {
        self.shares.insert(Share { payer, most, held: 0, overdraft: None })
    }

    /// Closes a share that holds nothing.
    pub fn close(&mut self, id: ShareId) {
        let closed = self.shares.remove(id);
        debug_assert!(closed.is_some_and(|share| share.held == 0));
    }

    /// Gives a share to another payer, with all that it has.
    pub fn transfer(&mut self, id: ShareId, payer: Payer) {
        let Share { payer: before, held, .. } = self.shares[id];
        if payer != before {
            self.subtract(id, held);
            self.shares[id].payer = payer;
            self.add(id, held);
            self.serve();
        }
    }

    /// Checks that a share may have so many bytes more.
    pub fn check(&self, id: ShareId, bytes: usize) -> Result<(), Shortage> {
        match self.check_limits(id, bytes) {
            Err(_) if self.may_overdraw(id, bytes, self.overdrawing == Some(id)) => Ok(()),
            result => result,
        }
    }

    fn check_limits(&self, id: ShareId, bytes: usize) -> Result<(), Shortage> {
        let share = self.shares[id];
        if share.held.saturating_add(bytes) > share.most {
            return Err(Shortage::Share);
        }
        let wanted = self.held_by_payer(share).saturating_add(bytes);
        let left_to_total = match share.payer {
            // A large watch must survive a large transaction.
            Payer::Account(Account { purpose: Purpose::Watches, .. }) => wanted.min(GUARANTEED + bytes),
            _ => wanted,
        };
        if left_to_total > self.total.saturating_sub(self.held) {
            return Err(Shortage::Total);
        }
        let Payer::Account(Account { purpose, .. }) = share.payer else { return Ok(()) };
        if wanted <= GUARANTEED || planted(Mutant::AccountsUnlimited) {
            return Ok(());
        }
        let left = self.lendable(purpose).saturating_sub(self.held_for(purpose) + bytes);
        if wanted + MOST_LEFT.min(share.held + bytes) > left {
            return Err(Shortage::Account);
        }
        Ok(())
    }

    /// The memory from which all accounts of one purpose borrow.
    fn lendable(&self, purpose: Purpose) -> usize {
        let lasting = self.held_for(Purpose::Watches) + self.held_for(Purpose::Waiting);
        match purpose {
            Purpose::Watches => self.total / 2,
            Purpose::Waiting => self.total / 8,
            Purpose::Requests => (self.total / 4 * 3).saturating_sub(lasting).min(self.total / 3),
        }
    }

    /// Whether a share may have so many bytes more for something optional, such as reading ahead. Its account must then
    /// still be able to double what it holds, and have no waiters.
    pub fn has_plenty(&self, id: ShareId, bytes: usize) -> bool {
        let wanted = self.held_by_payer(self.shares[id]) + bytes;
        self.check(id, bytes + wanted).is_ok() && !self.queues.has_waiters(self.shares[id].payer)
    }

    /// Lets a share wait for `bytes` more. It may be [served](Accounts::take_served) at once.
    pub fn wait(&mut self, share: ShareId, bytes: usize, waker: W) -> Ticket {
        if self.end_overdraft(share) {
            self.serve();
        }
        self.last_ticket.0 += 1;
        self.serve_or_queue(self.last_ticket, Waiter { share, bytes, position: None, waker });
        self.last_ticket
    }

    /// Removes a waiter whose deadline has passed, or whose caller has gone. Returns whether it was still waiting.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        let Some(cancelled) = self.waiters.remove(&ticket) else { return false };
        self.queues.update(ticket, cancelled.position, None);
        let Some(Position { payer, .. }) = cancelled.position else { return true };
        // No memory was freed. So only the waiters that it has held up may fit now.
        while let Some(first) = self.queues.first_in_order(payer)
            && let Some(waiter) = self.waiters.remove(&first)
        {
            self.serve_or_queue(first, waiter);
            if self.queues.first_in_order(payer) == Some(first) {
                break;
            }
        }
        true
    }

    /// The waiters whose shares have got their bytes since the last call.
    pub fn take_served(&mut self) -> Vec<W> {
        std::mem::take(&mut self.served)
    }

    /// Serves all waiters that fit.
    fn serve(&mut self) {
        let mut waiters = std::mem::take(&mut self.waiters);
        let mut fitting = Vec::new();
        for (ticket, waiter) in &mut waiters {
            if self.grant(*ticket, waiter) {
                fitting.push(*ticket);
            }
        }
        for ticket in fitting {
            self.served.extend(waiters.remove(&ticket).map(|waiter| waiter.waker));
        }
        self.waiters = waiters;
        self.full_at = self.levels();
    }

    /// Looks at one waiter, and at no other.
    fn serve_or_queue(&mut self, ticket: Ticket, mut waiter: Waiter<W>) {
        if self.grant(ticket, &mut waiter) {
            self.served.push(waiter.waker);
            return;
        }
        self.waiters.insert(ticket, waiter);
        let levels = self.levels();
        for (full, level) in self.full_at.iter_mut().zip(levels) {
            *full = level.max(*full);
        }
    }

    /// Gives a waiter its bytes if it may have them now, and updates the queues. Returns whether it did.
    fn grant(&mut self, ticket: Ticket, waiter: &mut Waiter<W>) -> bool {
        #[cfg(test)]
        {
            self.visits += 1;
        }
        let Share { payer, held, .. } = self.shares[waiter.share];
        let is_in_order = held == 0;
        let is_behind = is_in_order && waiter.bytes > SMALL && self.is_held_up(payer, ticket);
        let fits = (!is_behind && self.check(waiter.share, waiter.bytes).is_ok())
            || self.begin_overdraft(waiter.share, waiter.bytes);
        if fits {
            self.add(waiter.share, waiter.bytes);
        }
        let position = (!fits).then_some(Position { payer, is_in_order });
        self.queues.update(ticket, waiter.position, position);
        waiter.position = position;
        fits
    }

    fn is_held_up(&self, payer: Payer, ticket: Ticket) -> bool {
        if planted(Mutant::WaitersHoldUpOtherAccounts) {
            return self.queues.has_any_before(ticket);
        }
        self.queues.first_in_order(payer).is_some_and(|first| first < ticket)
    }

    /// All that [`Accounts::check`] depends on, beside what the payer holds itself.
    fn levels(&self) -> [usize; 5] {
        let [requests, watches, waiting] = self.by_purpose;
        [self.held, requests, watches, waiting, self.borrowed]
    }

    /// The bytes that count against the payer of a share.
    fn held_by_payer(&self, share: Share) -> usize {
        match share.payer {
            Payer::Node => 0,
            Payer::Anonymous => share.held,
            Payer::Account(account) => self.by_account.get(&account).copied().unwrap_or(0),
        }
    }

    /// Adds bytes to a share, whatever the limits say.
    pub fn add(&mut self, id: ShareId, bytes: usize) {
        let share = &mut self.shares[id];
        share.held += bytes;
        self.held += bytes;
        if let (Payer::Account(account), 1..) = (share.payer, bytes) {
            self.by_purpose[account.purpose as usize] += bytes;
            let held = self.by_account.entry(account).or_default();
            self.borrowed += borrowed_part(account, *held, bytes);
            *held += bytes;
        }
    }

    /// Takes back bytes that a share holds, and serves the waiters that fit now.
    pub fn remove(&mut self, id: ShareId, bytes: usize) {
        self.subtract(id, bytes);
        let is_right_free = self.shares[id].held == 0 && self.end_overdraft(id);
        if self.waiters.is_empty() {
            return;
        }
        // A client that only returns what it has just taken must not pay for a look at thousands of waiters.
        let has_fallen = self.levels().into_iter().zip(self.full_at).any(|(level, full)| level < full);
        if is_right_free || has_fallen || self.queues.has_waiters(self.shares[id].payer) {
            self.serve();
        }
    }

    fn subtract(&mut self, id: ShareId, bytes: usize) {
        let share = &mut self.shares[id];
        share.held -= bytes;
        self.held -= bytes;
        if let Payer::Account(account) = share.payer
            && let Entry::Occupied(mut entry) = self.by_account.entry(account)
        {
            self.by_purpose[account.purpose as usize] -= bytes;
            *entry.get_mut() -= bytes;
            self.borrowed -= borrowed_part(account, *entry.get(), bytes);
            if *entry.get() == 0 {
                entry.remove();
            }
        }
    }

    /// The size of the memory.
    pub fn total(&self) -> usize {
        self.total
    }

    /// The bytes of all shares.
    pub fn held(&self) -> usize {
        self.held
    }

    /// The bytes of one share.
    pub fn held_by(&self, id: ShareId) -> usize {
        self.shares[id].held
    }

    /// The bytes of all accounts that have this purpose.
    pub fn held_for(&self, purpose: Purpose) -> usize {
        self.by_purpose[purpose as usize]
    }
}

/// How many of these bytes count as borrowed for requests, in an account that has `beside` others.
fn borrowed_part(account: Account, beside: usize, bytes: usize) -> usize {
    if account.purpose != Purpose::Requests {
        return 0;
    }
    bytes.min((beside + bytes).saturating_sub(GUARANTEED))
}

#[cfg(test)]
mod tests;
