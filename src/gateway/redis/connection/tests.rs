use super::super::interpreter;
use super::super::output::DELIVERY;
use super::*;
use crate::core::ring::layout::Kind;
use crate::core::ring::node::NodeId;
use crate::core::testing::ring_of;
use crate::location::access::Access;
use crate::location::state::NodeState;
use crate::location::{LocationConfig, agent};
use crate::storage::engine::memory::MemoryEngine;
use crate::storage::vault::MemoryVault;
use crate::store::Store;
use crate::store::tests::member_of;
use crate::wire::arrival::ARRIVAL;
use crate::wire::budget::Budget;
use futures_util::FutureExt;
use std::sync::Arc;
use thrifty_redis::pipeline::{Loan, REQUESTS_AT_ONCE};
use tokio::task::JoinSet;

/// The only member of a ring. It runs programs.
async fn store() -> Store {
    let mut state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
    (state.id, state.layout) = (NodeId(1), Some(Arc::new(ring_of(1, 1, 4))));
    let store = Store::new(&state, Arc::new(MemoryEngine::new()), None, Default::default(), interpreter);
    let config = LocationConfig { kind: Kind::Store, ..LocationConfig::default() };
    let address = "127.0.0.1:1".parse().unwrap();
    let sources = crate::location::Sources::default();
    let (location, agent) = agent::start(address, config, state, false, Arc::new(store.clone()), sources);
    store.attach(location.clone());
    tokio::spawn(agent);
    tokio::spawn(store.clone().housekeeping());
    location.watch().wait_for(Option::is_some).await.unwrap();
    store
}

async fn client(budget: usize) -> Client {
    let (budget, memory) = (Budget::new(budget), Arc::default());
    let store = store().await;
    let period = store.ring.interruptions().period();
    Client { store, budget, login: None, memory, address: None, period, is_at_sentinel_port: false }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_sent_its_whole_pipeline_may_read_slowly() {
    let (mut ours, theirs) = tokio::io::duplex(1 << 14);
    tokio::spawn(serve(theirs, client(4 << 20).await));
    let value = format!("$100000\r\n{}\r\n", "x".repeat(100_000));
    let mut expect = async |sent: String, expected: String| {
        ours.write_all(sent.as_bytes()).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        let mut replies = vec![0; expected.len()];
        for (part, expected) in replies.chunks_mut(100).zip(expected.as_bytes().chunks(100)) {
            ours.read_exact(part).await.unwrap();
            assert_eq!(part.escape_ascii().to_string(), expected.escape_ascii().to_string());
        }
    };
    expect(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{value}"), "+OK\r\n".into()).await;
    expect("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n".repeat(100), value.repeat(100)).await;
}

#[tokio::test(start_paused = true)]
async fn deep_pipelines_of_many_connections_share_the_credits_of_their_node_and_return_them() {
    // The other owners never answer.
    let client = Client { store: member_of(ring_of(3, 3, 4)).await, ..client(1 << 30).await };
    let mut connections = JoinSet::new();
    for number in 0..100 {
        let (mut ours, theirs) = tokio::io::duplex(1 << 20);
        let commands: String = (0..REQUESTS_AT_ONCE).map(|key| format!("SET {number}/{key} v\r\n")).collect();
        ours.write_all(commands.as_bytes()).await.unwrap();
        connections.spawn(serve(theirs, client.clone()).map(|()| ours));
    }
    sleep(Duration::from_millis(10)).await;
    let in_flight = client.store.requests.in_flight();
    assert!((4_000..6_000).contains(&in_flight), "{in_flight}");
    connections.shutdown().await;
    let (credits, id) = (&client.memory.credits, Access::FULL.client().id);
    assert_eq!(credits.lock().resize(&mut Loan::default(), id, REQUESTS_AT_ONCE), REQUESTS_AT_ONCE);
}

/// The replies to these commands, of which each word is an argument. They are sent before the first reply is read.
async fn replies(budget: usize, commands: &[&str]) -> String {
    let client = client(budget).await;
    let (mut ours, theirs) = tokio::io::duplex(1 << 14);
    let sent = commands.iter().map(|command| {
        let words: Vec<&str> = command.split(' ').collect();
        let arguments = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
        format!("*{}\r\n{}", words.len(), arguments.collect::<String>())
    });
    let sent: String = sent.collect();
    let asks = async {
        let mut replies = String::new();
        ours.write_all(sent.as_bytes()).await.unwrap();
        ours.read_to_string(&mut replies).await.unwrap();
        drop(ours);
        replies
    };
    tokio::join!(serve(theirs, client), asks).1
}

#[tokio::test]
async fn commands_for_one_key_see_each_other() {
    let commands = ["SET n 1", "INCR n", "INCRBY n 5", "GET n", "APPEND n x", "INCR n", "SET n 3", "INCR n"];
    let all = replies(1 << 20, &[&commands[..], &["DEL n", "EXISTS n n", "QUIT"]].concat()).await;
    let error = "-ERR value is not an integer or out of range\r\n";
    assert_eq!(all, format!("+OK\r\n:2\r\n:7\r\n$1\r\n7\r\n:2\r\n{error}+OK\r\n:4\r\n:1\r\n:0\r\n+OK\r\n"));
}

#[tokio::test]
async fn each_command_of_a_pipeline_fails_by_itself() {
    let error = "-ERR value is not an integer or out of range";
    let commands = ["SET n 9223372036854775806", "PING", "INCR n", "INCR n", "GET n", "QUIT"];
    let all = replies(1 << 20, &commands).await;
    let most = "9223372036854775807";
    assert_eq!(
        all,
        format!(
            "+OK\r\n+PONG\r\n:{most}\r\n-ERR increment or decrement would overflow\r\n$19\r\n{most}\r\n+OK\r\n"
        )
    );
    let commands = ["MULTI", "SET n 1", "PING", "INCRBY n soon", "INCR n", "EXEC", "QUIT"];
    let all = replies(1 << 20, &commands).await;
    assert!(all.ends_with(&format!("*4\r\n+OK\r\n+PONG\r\n{error}\r\n:2\r\n+OK\r\n")), "{all}");
}

#[tokio::test]
async fn a_client_may_send_a_whole_pipeline_before_it_reads() {
    let echo = format!("ECHO {}", "x".repeat(10_000));
    let all = replies(32 << 20, &[&[&echo[..]; 500][..], &["QUIT"]].concat()).await;
    assert_eq!(all.matches("$10000").count(), 500);
}

#[tokio::test]
async fn values_for_which_there_is_no_memory_are_left_out() {
    let (set, get) = (format!("SET a {}", "x".repeat(10_000)), format!("MGET{}", " a".repeat(100)));
    let all = replies(200_000, &[&set, &get, "GET a", "QUIT"]).await;
    assert!(all.starts_with("+OK\r\n-OOM ") && all.len() < 20_000, "{:.200}", all);
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_memory_that_other_connections_use() {
    let (all, client) = (Budget::new(1 << 20), client(0).await);
    let others = all.hold(all.most()).unwrap();
    let (mut ours, theirs) = tokio::io::duplex(1 << 14);
    ours.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n").await.unwrap();
    let mut serving = Box::pin(serve(theirs, Client { budget: all.share(1 << 19), ..client }));
    assert!(timeout(DELIVERY / 2, &mut serving).await.is_err());
    drop(others);
    tokio::spawn(serving);
    assert_eq!(ours.read_u8().await.unwrap(), b'+');
}

fn set(bytes: usize) -> String {
    format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${bytes}\r\n{}\r\n", "x".repeat(bytes))
}

#[tokio::test(start_paused = true)]
async fn a_large_command_waits_for_the_memory_of_others_and_is_answered_even_if_none_comes() {
    for (kept_for, word) in [(DELIVERY / 2, "+OK"), (2 * DELIVERY, "-OOM")] {
        let (all, client) = (Budget::new(4 << 20), client(0).await);
        let others = all.hold(all.most() - 200_000).unwrap();
        tokio::spawn(sleep(kept_for).map(|()| drop(others)));
        let (mut ours, theirs) = tokio::io::duplex(1 << 14);
        tokio::spawn(serve(theirs, Client { budget: all.share(2 << 20), ..client }));
        let (began, mut replies) = (Instant::now(), String::new());
        ours.write_all(format!("{}PING\r\nQUIT\r\n", set(500_000)).as_bytes()).await.unwrap();
        assert_eq!(began.elapsed(), kept_for.min(DELIVERY));
        ours.read_to_string(&mut replies).await.unwrap();
        assert!(replies.starts_with(word) && replies.ends_with("\r\n+PONG\r\n+OK\r\n"), "{replies}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_large_command_gets_a_reply_although_unread_replies_have_all_the_memory() {
    let echo = format!("ECHO {}", "x".repeat(300_000));
    let all = replies(1 << 20, &[&[&echo[..]; 10][..], &["QUIT"]].concat()).await;
    let (served, refused) = (all.matches("$300000").count(), all.matches("-OOM ").count());
    assert!(served >= 3 && refused > 0 && served + refused == 10, "{served} and {refused}");
}

#[tokio::test]
async fn a_large_command_gets_no_memory_before_a_login() {
    let login: super::super::Login = Arc::new(|_| Err(tonic::Status::unauthenticated("no token")));
    let client = Client { login: Some(login), ..client(4 << 20).await };
    let (mut ours, theirs) = tokio::io::duplex(1 << 14);
    tokio::spawn(serve(theirs, client.clone()));
    let (set, mut replies) = (set(1_000_000), String::new());
    ours.write_all(&set.as_bytes()[..500_000]).await.unwrap();
    assert!(client.budget.held() < READ_AHEAD);
    ours.write_all(format!("{}QUIT\r\n", &set[500_000..]).as_bytes()).await.unwrap();
    ours.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, format!("-{NO_AUTH}\r\n+OK\r\n"));
}

#[tokio::test]
async fn a_transaction_after_a_watch_that_is_too_large_is_not_carried_out() {
    let watch = format!("WATCH {}", "x".repeat(5 << 20));
    let all = replies(32 << 20, &[&watch, "MULTI", "SET n 1", "EXEC", "GET n", "QUIT"]).await;
    assert!(all.starts_with("-ERR a command has at most") && all.ends_with("$-1\r\n+OK\r\n"), "{all}");
}

#[tokio::test]
async fn a_transaction_without_one_of_its_commands_is_not_carried_out() {
    let commands = [&["MULTI"][..], &["INCR n"; 20], &["EXEC", "GET n", "QUIT"]].concat();
    for budget in 4..24 {
        let few = replies(budget * COMMAND_BYTES, &commands).await;
        assert!(few.contains("-OOM ") && few.ends_with("nothing was done\r\n$-1\r\n+OK\r\n"), "{few}");
    }
    let enough = replies(64 * COMMAND_BYTES, &commands).await;
    assert!(enough.ends_with(":20\r\n$2\r\n20\r\n+OK\r\n"), "{enough}");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_exceeds_the_memory_of_its_connection_hears_the_limit() {
    // The limit is reached at many points of a command that is still arriving.
    let large = (0..8).map(|step| (300_000 + 700 * step, 5));
    for (size, count) in large.chain([(1, 2000)]) {
        let set = format!("SET k {}", "x".repeat(size));
        let commands = [&["MULTI"][..], &vec![&*set; count], &["EXEC", "GET k", "QUIT"]].concat();
        let replies = replies(1 << 20, &commands).await;
        assert!(replies.contains("-EXECABORT the commands of a MULTI have at most"), "{replies}");
        assert!(replies.ends_with("$-1\r\n+OK\r\n"), "{replies}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_is_not_too_slow_because_its_connection_waits_for_a_thread() {
    let threads = offload::THREADS.free.acquire_many(offload::cores() as u32).await.unwrap();
    let (mut ours, theirs) = tokio::io::duplex(1 << 20);
    tokio::spawn(serve(theirs, client(4 << 20).await));
    let set = set(300_000);
    ours.write_all(format!("MULTI\r\n{set}*1\r\n$4\r\nQU").as_bytes()).await.unwrap();
    sleep(2 * ARRIVAL).await;
    drop(threads);
    sleep(ARRIVAL / 2).await;
    ours.write_all(b"IT\r\n").await.unwrap();
    let mut replies = String::new();
    ours.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, "+OK\r\n+QUEUED\r\n+OK\r\n");
}

#[tokio::test]
async fn a_transaction_after_a_refused_watch_is_not_carried_out() {
    let check = async |before: &[&str], is_carried_out: bool| {
        let commands = [before, &["SET n 1", "EXEC", "GET n", "QUIT"]].concat();
        let all = replies(1 << 20, &commands).await;
        let end =
            if is_carried_out { "*1\r\n+OK\r\n$1\r\n1\r\n" } else { "refused; nothing was done\r\n$-1\r\n" };
        assert!(all.ends_with(&format!("{end}+OK\r\n")), "{before:?}: {all}");
        assert_eq!(all.contains("QUEUED"), is_carried_out, "{before:?}: {all}");
    };
    // One has no key, and the other an empty one.
    for refused in ["WATCH", "WATCH "] {
        check(&[refused, "GET n", "MULTI"], false).await;
        check(&[refused, "WATCH other", "MULTI"], false).await;
        check(&[refused, "MULTI", "UNWATCH"], false).await;
        check(&[refused, "EXEC", "DISCARD", "MULTI"], false).await;
        // The watch ends where it would in Redis, so a connection in a pool stays usable.
        check(&[refused, "UNWATCH", "MULTI"], true).await;
        check(&[refused, "RESET", "MULTI"], true).await;
        check(&[refused, "MULTI", "RESET", "MULTI"], true).await;
        check(&[refused, "MULTI", "DISCARD", "MULTI"], true).await;
        check(&[refused, "MULTI", "EXEC", "MULTI"], true).await;
    }
    check(&["MULTI", "WATCH n", "EXEC", "MULTI"], true).await;
}

#[tokio::test]
async fn replies_leave_a_stream_that_buffers_them() {
    let (mut ours, theirs) = tokio::io::duplex(1 << 14);
    tokio::spawn(serve(tokio::io::BufWriter::new(theirs), client(1 << 20).await));
    ours.write_all(b"*1\r\n$4\r\nPING\r\n").await.unwrap();
    assert_eq!(timeout(DELIVERY, ours.read_u8()).await.unwrap().unwrap(), b'+');
}

#[tokio::test]
async fn a_value_that_is_too_large_fails_only_its_own_command() {
    let large = format!("SET a {}", "x".repeat(2 << 20));
    let all = replies(32 << 20, &["SET a 1", &large, "GET a", "QUIT"]).await;
    assert!(all.starts_with("+OK\r\n-ERR ") && all.ends_with("$1\r\n1\r\n+OK\r\n"), "{all:.300}");
}

#[tokio::test]
async fn scripts_see_the_commands_around_them() {
    let (adds, fails) =
        ("EVAL return(redis.call('incr',KEYS[1])) 1 n", "EVAL return(redis.call('incr',KEYS[1])+{}) 1 n");
    let all = replies(1 << 20, &["SET n 1", adds, fails, "INCR n", adds, "GET n", "QUIT"]).await;
    assert!(
        all.starts_with("+OK\r\n:2\r\n-ERR ") && all.ends_with(":3\r\n:4\r\n$1\r\n4\r\n+OK\r\n"),
        "{all}"
    );
}

#[tokio::test]
async fn scripts_are_limited_in_what_they_return_and_change() {
    let endless = "EVAL t={};for\ti=1,1000\tdo\tt[i]=t;end;return(t) 1 a";
    let writes = "EVAL_RO return(redis.call('set',KEYS[1],1)) 1 b";
    let all = replies(32 << 20, &[endless, writes, "EXISTS b", "QUIT"]).await;
    assert!(
        all.contains("too large") && all.contains("read-only") && all.ends_with(":0\r\n+OK\r\n"),
        "{all}"
    );
}

#[tokio::test]
async fn commands_that_have_arrived_whole_are_answered_after_the_client_has_shut_its_side() {
    let (mut ours, theirs) = tokio::io::duplex(1 << 20);
    ours.write_all(format!("{}*2\r\n$4\r\nINCR\r\n$1", "INCR n\r\n".repeat(5000)).as_bytes()).await.unwrap();
    ours.shutdown().await.unwrap();
    let mut replies = String::new();
    tokio::join!(serve(theirs, client(1 << 20).await), ours.read_to_string(&mut replies)).1.unwrap();
    assert_eq!(replies, (1..=5000).map(|sum| format!(":{sum}\r\n")).collect::<String>());
}

fn large_set() -> String {
    (0..20_000).fold("SADD ids".into(), |command, member| format!("{command} {member}"))
}

#[tokio::test]
async fn a_transaction_may_read_a_large_set_thousands_of_times() {
    let reads = ["SISMEMBER ids 19999", "SISMEMBER ids none"].repeat(1_500);
    let all = replies(32 << 20, &[&[&*large_set(), "MULTI"][..], &reads, &["EXEC", "QUIT"]].concat()).await;
    assert!(all.ends_with(&format!("*3000\r\n{}+OK\r\n", ":1\r\n:0\r\n".repeat(1_500))));
}

#[tokio::test]
async fn reads_of_a_set_stop_when_their_replies_fill_the_memory() {
    let set = large_set();
    let commands = [&[&*set, "MULTI"][..], &["SMEMBERS ids"; 500], &["EXEC", "SCARD ids", "QUIT"]];
    let all = replies(4 << 20, &commands.concat()).await;
    let (listed, refused) = (all.matches("*20000\r\n").count(), all.matches("-OOM ").count());
    assert!((1..=20).contains(&listed) && listed + refused == 500, "{listed} and {refused}");
    assert!(all.ends_with(":20000\r\n+OK\r\n"));
}

#[tokio::test]
async fn long_replies_have_the_version_of_their_command() {
    let set = format!("HSET h field {}", "x".repeat(200_000));
    let all = replies(32 << 20, &[&set, "HGETALL h", "HELLO 3", "HGETALL h", "HGETALL h", "QUIT"]).await;
    assert_eq!(["*2", "%1"].map(|head| all.matches(&format!("{head}\r\n$5\r\nfield")).count()), [1, 2]);
}

#[tokio::test]
async fn the_padding_of_values_counts_as_memory_of_their_connection() {
    let (client, (mut ours, theirs)) = (client(4 << 20).await, tokio::io::duplex(1 << 14));
    let commands: String = (0..10).map(|key| format!("SETRANGE {key} 999999 x\r\n")).collect();
    ours.write_all(format!("{commands}QUIT\r\n").as_bytes()).await.unwrap();
    let mut serving = Box::pin(serve(theirs, client.clone()));
    assert!((&mut serving).now_or_never().is_none());
    assert!((3 << 20..=4 << 20).contains(&client.budget.held()), "{}", client.budget.held());
    tokio::spawn(serving);
    let mut all = String::new();
    ours.read_to_string(&mut all).await.unwrap();
    assert_eq!(all, ":1000000\r\n".repeat(10) + "+OK\r\n");
}

#[tokio::test]
async fn a_pipeline_may_have_more_reports_than_a_transaction() {
    let all = replies(
        32 << 20,
        &[&["COMMAND"; 101][..], &["MULTI"], &["COMMAND"; 101], &["EXEC", "QUIT"]].concat(),
    )
    .await;
    assert_eq!((all.matches("\r\nzadd\r\n").count(), all.matches("-EXECABORT").count()), (101, 1));
}

#[tokio::test(start_paused = true)]
async fn confirmations_that_are_not_read_count_as_memory() {
    let ((mut ours, theirs), client) = (tokio::io::duplex(1 << 14), client(32 << 20).await);
    let served = tokio::spawn(serve(theirs, client.clone()));
    let command = format!("*20001\r\n$11\r\nUNSUBSCRIBE\r\n{}", "$1\r\na\r\n".repeat(20_000));
    ours.write_all(command.as_bytes()).await.unwrap();
    ours.read_u8().await.unwrap();
    assert!(client.budget.held() > 20_000 * 64, "{}", client.budget.held());
    drop(ours);
    served.await.unwrap();
    assert_eq!(client.budget.held(), 0);
}

#[tokio::test(start_paused = true)]
async fn commands_that_wait_for_earlier_ones_are_carried_out_after_their_client_has_gone() {
    let client = client(1 << 20).await;
    let (mut ours, theirs) = tokio::io::duplex(1 << 20);
    // The first reply is large, so it leaves at once and shows that the client has gone.
    let commands = format!("ECHO {}\r\nSET a 1\r\nSET b 2\r\nSET c 3\r\nSET d 4\r\n", "x".repeat(17_000));
    ours.write_all(commands.as_bytes()).await.unwrap();
    drop(ours);
    serve(theirs, client.clone()).await;

    let (mut ours, theirs) = tokio::io::duplex(1 << 14);
    tokio::spawn(serve(theirs, client));
    ours.write_all(b"GET d\r\nQUIT\r\n").await.unwrap();
    let mut replies = String::new();
    ours.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, "$1\r\n4\r\n+OK\r\n");
}
