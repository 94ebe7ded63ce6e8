use super::*;

type Accounts = super::Accounts<&'static str>;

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
    assert_eq!((accounts.held(), accounts.by_purpose, accounts.by_account.len()), (MIB, [0, MIB, 0], 1));
    accounts.remove(id, MIB);
    accounts.close(id);
    assert_eq!((accounts.held(), accounts.by_purpose, accounts.by_account.len()), (0, [0, 0, 0], 0));
}

/// A node on which only so many bytes are free, and the share that holds the rest.
fn with_free(bytes: usize) -> (Accounts, ShareId) {
    let mut accounts = Accounts::new(TOTAL);
    let node = accounts.open(Payer::Node, TOTAL);
    accounts.add(node, TOTAL - bytes);
    (accounts, node)
}

/// Lets a new connection of this client wait.
fn wait(accounts: &mut Accounts, client: u64, bytes: usize, name: &'static str) -> Ticket {
    let share = connect(accounts, client);
    accounts.wait(share, bytes, name)
}

#[test]
fn waiters_of_one_account_are_served_in_order() {
    let (mut accounts, node) = with_free(MIB / 2);
    wait(&mut accounts, 1, MIB, "first");
    wait(&mut accounts, 1, MIB / 4, "second");
    assert!(accounts.take_served().is_empty());
    accounts.remove(node, 2 * MIB);
    assert_eq!(accounts.take_served(), ["first", "second"]);
    assert_eq!(accounts.held(), TOTAL - MIB - MIB / 4);
}

#[test]
fn waiter_holds_up_no_other_account_nothing_small_and_nothing_that_must_grow() {
    let (mut accounts, _) = with_free(MIB);
    let growing = connect(&mut accounts, 1);
    accounts.add(growing, 1);
    wait(&mut accounts, 1, 2 * MIB, "large");
    wait(&mut accounts, 2, MIB / 4, "other");
    wait(&mut accounts, 1, SMALL, "small");
    accounts.wait(growing, MIB / 4, "growing");
    assert_eq!(accounts.take_served(), ["other", "small", "growing"]);
    assert!(!accounts.has_plenty(growing, 1), "what is optional gives way");
}

#[test]
fn connection_that_waits_for_its_own_memory_holds_up_no_other() {
    let mut accounts = Accounts::new(TOTAL);
    let full = connect(&mut accounts, 1);
    accounts.add(full, MAX_CONNECTION_BYTES);
    accounts.wait(full, MIB, "full");
    wait(&mut accounts, 1, MIB, "other");
    assert_eq!(accounts.take_served(), ["other"]);
    accounts.remove(full, MIB);
    assert_eq!(accounts.take_served(), ["full"], "although the node has no more than when it began to wait");
}

#[test]
fn waiter_that_gives_up_lets_the_next_one_through() {
    let (mut accounts, _) = with_free(MIB / 2);
    let first = wait(&mut accounts, 1, MIB, "first");
    let second = wait(&mut accounts, 1, MIB / 4, "second");
    assert!(accounts.cancel(first));
    assert_eq!(accounts.take_served(), ["second"]);
    assert!(!accounts.cancel(second), "it has its bytes");
}

#[test]
fn waiter_is_served_when_other_accounts_free_memory_although_the_node_has_taken_more() {
    let mut accounts = Accounts::new(TOTAL);
    let (other, node) = (connect(&mut accounts, 2), accounts.open(Payer::Node, TOTAL));
    accounts.add(other, TOTAL / 3);
    wait(&mut accounts, 1, 3 * MIB, "borrows");
    accounts.add(node, 30 * MIB);
    assert!(accounts.take_served().is_empty());
    accounts.remove(other, 20 * MIB);
    assert_eq!(accounts.take_served(), ["borrows"]);
}

#[test]
fn waiting_and_giving_up_look_at_no_more_waiters_when_there_are_many() {
    let (mut accounts, _) = with_free(MIB / 2);
    let tickets = Vec::from_iter((0..1000).map(|number| wait(&mut accounts, number % 3, MIB, "large")));
    for ticket in tickets {
        assert!(accounts.cancel(ticket));
    }
    assert!(accounts.visits <= 2000, "{} visits", accounts.visits);
    assert!(!accounts.queues.has_any_before(Ticket(u64::MAX)));
}

#[test]
fn waiter_that_gives_up_lets_through_all_that_fit_in_their_order() {
    let (mut accounts, _) = with_free(MIB);
    let first = wait(&mut accounts, 1, 2 * MIB, "first");
    for (bytes, name) in [(MIB / 8, "second"), (MIB / 8, "third"), (MIB, "too large"), (MIB / 8, "behind")] {
        wait(&mut accounts, 1, bytes, name);
    }
    accounts.cancel(first);
    assert_eq!(accounts.take_served(), ["second", "third"]);
}

#[test]
fn later_waiter_is_served_when_less_is_freed_than_the_first_one_needs() {
    let (mut accounts, node) = with_free(4 * MIB);
    wait(&mut accounts, 1, 5 * MIB, "first");
    accounts.add(node, 4 * MIB);
    wait(&mut accounts, 2, MIB, "later");
    accounts.remove(node, 2 * MIB);
    assert_eq!(accounts.take_served(), ["later"]);
}

/// The memory of a read with 20 MiB of pages, and of its reply.
const READ: usize = 40 * MIB;
const REPLY: usize = 20 * MIB;

/// Lets a read of this connection wait for its memory.
fn read(accounts: &mut Accounts, connection: ShareId, name: &'static str) -> ShareId {
    let share = accounts.open(accounts.shares[connection].payer, usize::MAX);
    accounts.allow_overdraft(share, Overdraft::Read { connection: Some(connection) });
    accounts.wait(share, READ, name);
    share
}

/// Ends a read that has got its memory. Its reply stays in its connection.
fn reply(accounts: &mut Accounts, read: ShareId, connection: ShareId) {
    accounts.add(connection, REPLY);
    accounts.remove(read, READ);
}

#[test]
fn connection_that_keeps_a_reply_back_gets_the_memory_for_its_next_one() {
    let goes_on = || {
        let mut accounts = Accounts::new(TOTAL);
        let connections = Vec::from_iter((0..200).map(|_| connect(&mut accounts, 1)));
        fill(&mut accounts, &connections);
        for connection in &connections[..2] {
            let first = read(&mut accounts, *connection, "first");
            assert_eq!(accounts.take_served(), ["first"]);
            reply(&mut accounts, first, *connection);
        }
        read(&mut accounts, connections[2], "of another connection");
        read(&mut accounts, connections[1], "second");
        accounts.take_served() == ["second"]
    };
    assert!(goes_on());
    crate::mutants::plant(Some(Mutant::OwnRepliesBlockOverdraft));
    assert!(!goes_on(), "this test would not notice the mistake");
}

#[test]
fn reads_of_200_clients_that_have_used_their_guarantees_take_turns_until_replies_stay_unread() {
    let mut accounts = Accounts::new(TOTAL);
    let connections = Vec::from_iter((0..200).map(|client| connect(&mut accounts, client)));
    for connection in &connections {
        accounts.add(*connection, MIB);
    }
    let reads = Vec::from_iter(connections.iter().map(|connection| read(&mut accounts, *connection, "read")));
    let mut ended = 0;
    while accounts.take_served() == ["read"] {
        reply(&mut accounts, reads[ended], connections[ended]);
        ended += 1;
    }
    assert_eq!((ended, accounts.held()), (9, (200 + 9 * 20) * MIB));
    accounts.remove(connections[0], REPLY);
    assert_eq!(accounts.take_served(), ["read"]);
    assert_eq!(accounts.held_by(reads[ended]), READ);
}

#[test]
fn command_that_waits_again_passes_on_its_right_to_overdraw() {
    let mut accounts = Accounts::new(TOTAL);
    let [first, second] = [1, 2].map(|client| accounts.open(of(client, Purpose::Requests), usize::MAX));
    for (share, name) in [(first, "first"), (second, "second")] {
        accounts.allow_overdraft(share, Overdraft::Change);
        accounts.wait(share, 150 * MIB, name);
    }
    assert_eq!(accounts.take_served(), ["first"]);
    assert_eq!(accounts.check(first, 300 * MIB), Ok(()));
    accounts.wait(first, 400 * MIB, "too much");
    assert_eq!(accounts.take_served(), ["second"]);
}
