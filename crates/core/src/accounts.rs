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
//! Watches borrow from one half in the same way, and requests give way to them. So at least a quarter is left for the
//! guarantees, for transactions, and for what other nodes ask.

use crate::quick::QuickMap;
use crate::record::MAX_VALUE_BYTES;
use slotmap::SlotMap;
use std::collections::hash_map::Entry;

/// An account may have so many bytes however busy the others are: the largest value, and as much for small requests.
pub const GUARANTEED: usize = 2 * MAX_VALUE_BYTES;

/// The most memory that the requests of one client connection, with their answers, may use on a store node. Requests
/// beyond it are refused.
pub const MAX_CONNECTION_BYTES: usize = 32 << 20;

/// The most that a share leaves to the others of its account. So one large watch may use nearly all of an account.
const MOST_LEFT: usize = MAX_CONNECTION_BYTES;

/// A client's memory for one purpose.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Account {
    /// See [`Client::id`](crate::coordinator::Client::id).
    pub client: u64,
    /// What it is for.
    pub purpose: Purpose,
}

/// Watches keep their memory for days. They are counted apart, so that they neither block requests nor end in a flood.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Purpose {
    /// Requests and their replies.
    Requests,
    /// The keys that watches remember.
    Watches,
}

/// The party that is charged for a share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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

/// See the module's documentation.
#[derive(Debug)]
pub struct Accounts {
    total: usize,
    held: usize,
    /// The bytes of all accounts, by their purpose.
    by_purpose: [usize; 2],
    /// The bytes of each account that has any.
    by_account: QuickMap<Account, usize>,
    shares: SlotMap<ShareId, Share>,
}

#[derive(Clone, Copy, Debug)]
struct Share {
    payer: Payer,
    most: usize,
    held: usize,
}

impl Accounts {
    /// Divides so many bytes, all of which are free.
    pub fn new(total: usize) -> Self {
        let shares = SlotMap::with_key();
        Accounts { total, held: 0, by_purpose: [0; 2], by_account: QuickMap::default(), shares }
    }

    /// Opens a share that may hold up to `most` bytes.
    pub fn open(&mut self, payer: Payer, most: usize) -> ShareId {
        self.shares.insert(Share { payer, most, held: 0 })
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
            self.remove(id, held);
            self.shares[id].payer = payer;
            self.add(id, held);
        }
    }

    /// Checks that a share may have so many bytes more.
    pub fn check(&self, id: ShareId, bytes: usize) -> Result<(), Shortage> {
        let share = self.shares[id];
        if share.held.saturating_add(bytes) > share.most {
            return Err(Shortage::Share);
        }
        let wanted = self.held_by_payer(share).saturating_add(bytes);
        // A large watch must survive a large transaction.
        let is_watch = matches!(share.payer, Payer::Account(Account { purpose: Purpose::Watches, .. }));
        if (if is_watch { wanted.min(GUARANTEED + bytes) } else { wanted })
            > self.total.saturating_sub(self.held)
        {
            return Err(Shortage::Total);
        }
        let Payer::Account(account) = share.payer else { return Ok(()) };
        let lendable = match is_watch {
            true => self.total / 2,
            false => {
                (self.total / 3).min((self.total / 4 * 3).saturating_sub(self.held_for(Purpose::Watches)))
            }
        };
        let left = lendable.saturating_sub(self.held_for(account.purpose) + bytes);
        let may_borrow = wanted + MOST_LEFT.min(share.held + bytes) <= left;
        if wanted <= GUARANTEED || may_borrow { Ok(()) } else { Err(Shortage::Account) }
    }

    /// Whether a share may have so many bytes more for something optional, such as reading ahead. Its account must then
    /// still be able to double what it holds.
    pub fn has_plenty(&self, id: ShareId, bytes: usize) -> bool {
        let wanted = self.held_by_payer(self.shares[id]) + bytes;
        self.check(id, bytes + wanted).is_ok()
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
            *self.by_account.entry(account).or_default() += bytes;
        }
    }

    /// Takes back bytes that a share holds.
    pub fn remove(&mut self, id: ShareId, bytes: usize) {
        let share = &mut self.shares[id];
        share.held -= bytes;
        self.held -= bytes;
        if let Payer::Account(account) = share.payer
            && let Entry::Occupied(mut entry) = self.by_account.entry(account)
        {
            self.by_purpose[account.purpose as usize] -= bytes;
            *entry.get_mut() -= bytes;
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

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The total of a node with 1 GiB.
    const TOTAL: usize = 640 * MIB;

    fn of(client: u64, purpose: Purpose) -> Payer {
        Payer::Account(Account { client, purpose })
    }

    fn connect(accounts: &mut Accounts, client: u64) -> ShareId {
        accounts.open(of(client, Purpose::Requests), MAX_CONNECTION_BYTES)
    }

    /// The shares take turns until none gets any more. Returns what they have together, in MiB.
    fn fill(accounts: &mut Accounts, shares: &[ShareId]) -> usize {
        let mut before = usize::MAX;
        while before != accounts.held() {
            before = accounts.held();
            for &id in shares {
                if accounts.check(id, 20_000).is_ok() {
                    accounts.add(id, 20_000);
                }
            }
        }
        shares.iter().map(|id| accounts.held_by(*id)).sum::<usize>() / MIB
    }

    #[test]
    fn client_gains_nothing_by_more_connections() {
        let mut accounts = Accounts::new(TOTAL);
        let shares = Vec::from_iter((0..220).map(|at| connect(&mut accounts, u64::from(at >= 20))));
        // Requests end, and new ones arrive.
        for &id in shares.iter().cycle().take(3 * shares.len()) {
            accounts.remove(id, accounts.held_by(id));
            fill(&mut accounts, &shares);
        }
        let (few, many) = (fill(&mut accounts, &shares[..20]), fill(&mut accounts, &shares[20..]));
        assert!(few > 55 && many < 80, "{few} and {many} MiB");
    }

    #[test]
    fn greedy_client_leaves_memory_to_others_and_to_its_own_next_connection() {
        let mut accounts = Accounts::new(TOTAL);
        let greedy = Vec::from_iter((0..200).map(|_| connect(&mut accounts, 1)));
        assert_eq!(fill(&mut accounts, &greedy), 106);
        let (own, other) = (connect(&mut accounts, 1), connect(&mut accounts, 2));
        assert_eq!(accounts.check(own, 100_000), Ok(()));
        assert_eq!(accounts.check(own, MIB), Err(Shortage::Account));
        assert_eq!(accounts.check(other, 32 * MIB), Ok(()));
        assert_eq!(accounts.check(other, 33 * MIB), Err(Shortage::Share));
    }

    #[test]
    fn optional_memory_leaves_most_of_an_account_to_its_requests() {
        let mut accounts = Accounts::new(TOTAL);
        for _ in 0..32 {
            let scan = accounts.open(of(1, Purpose::Requests), usize::MAX);
            accounts.add(scan, if accounts.has_plenty(scan, 5 * MIB) { 5 * MIB } else { 0 });
        }
        assert_eq!(accounts.held() / MIB, 45);
    }

    #[test]
    fn client_can_write_the_largest_value_beside_200_greedy_ones() {
        let mut accounts = Accounts::new(TOTAL);
        let greedy = Vec::from_iter((0..200).map(|client| connect(&mut accounts, client)));
        fill(&mut accounts, &greedy);
        let (modest, node) = (connect(&mut accounts, 200), accounts.open(Payer::Node, TOTAL));
        assert_eq!(accounts.check(modest, GUARANTEED), Ok(()));
        assert_eq!(accounts.check(node, TOTAL / 3), Ok(()));
        assert_eq!(accounts.check(node, TOTAL / 2), Err(Shortage::Total));
    }

    #[test]
    fn guarantees_last_for_200_clients_that_stall_one_after_another() {
        let mut accounts = Accounts::new(TOTAL);
        for client in 0..=200 {
            let share = connect(&mut accounts, client);
            assert_eq!(accounts.check(share, GUARANTEED), Ok(()), "{client}");
            fill(&mut accounts, &[share]);
        }
    }

    #[test]
    fn large_watch_and_large_transaction_leave_a_connection_its_whole_share() {
        let mut accounts = Accounts::new(TOTAL);
        let watch = accounts.open(of(1, Purpose::Watches), TOTAL);
        assert!(fill(&mut accounts, &[watch]) >= 128);
        let node = accounts.open(Payer::Node, TOTAL);
        accounts.add(node, 400 * MIB);
        let connection = connect(&mut accounts, 1);
        assert_eq!(accounts.check(connection, 32 * MIB), Ok(()));
        accounts.remove(watch, MIB);
        assert_eq!(accounts.check(watch, 1_000), Ok(()));
    }

    #[test]
    fn greedy_watches_and_requests_leave_a_quarter() {
        let mut accounts = Accounts::new(TOTAL);
        for purpose in [Purpose::Watches, Purpose::Requests] {
            let greedy = Vec::from_iter((0..50).map(|client| accounts.open(of(client, purpose), TOTAL)));
            fill(&mut accounts, &greedy);
        }
        assert!((TOTAL / 2..TOTAL / 4 * 3).contains(&accounts.held()));
    }

    #[test]
    fn share_takes_its_bytes_to_its_next_account_and_empty_accounts_are_forgotten() {
        let mut accounts = Accounts::new(TOTAL);
        let id = accounts.open(Payer::Anonymous, TOTAL);
        accounts.add(id, MIB);
        accounts.transfer(id, of(1, Purpose::Requests));
        accounts.transfer(id, of(2, Purpose::Watches));
        assert_eq!((accounts.held(), accounts.by_purpose, accounts.by_account.len()), (MIB, [0, MIB], 1));
        accounts.remove(id, MIB);
        accounts.close(id);
        assert_eq!((accounts.held(), accounts.by_purpose, accounts.by_account.len()), (0, [0, 0], 0));
    }
}
