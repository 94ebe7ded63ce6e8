//! Checks the order of different keys against a naive model, and counts what it costs in requests and round trips.

use super::*;
use crate::pipeline::stages::Stage;
use crate::pipeline::steps::{CROWD, CROWD_MEMORY, FEW_STEPS};
use crate::pipeline::waiting::MAX_WAITING;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use thrifty_core::mutants::{Mutant, plant};

/// Commands with `; ` between them, once for each number. That replaces `#`.
fn repeated(texts: &str, count: usize) -> Vec<Sent> {
    let mut all = Vec::new();
    for number in 0..count {
        all.extend(parsed(&texts.replace('#', &number.to_string())));
    }
    all
}

/// `EVAL key` is a script that declares and increments this key. `MULTI` has commands with `, ` between them.
fn parsed(texts: &str) -> Vec<Sent> {
    let one = |text: &str| match text.split_once(' ') {
        Some(("EVAL", key)) => {
            let key = KEYS.into_iter().find(|known| *known == key).unwrap();
            Sent::Script { source: format!("call INCR {key}"), keys: vec![key], declares: true }
        }
        Some(("MULTI", inside)) => Sent::Multi(parsed(&inside.replace(", ", "; "))),
        None => Sent::Ping,
        _ => Sent::Command(text.into()),
    };
    texts.split("; ").map(one).collect()
}

impl Connection {
    /// Ends all requests that can run now: those that no earlier one for their keys holds up. Returns their keys.
    fn round_trip(&mut self) -> Vec<String> {
        let mut busy = Vec::new();
        let mut ended = Vec::new();
        for work in std::mem::take(&mut self.pipeline.node.work) {
            let Work::Request(number, request) = work else { panic!("only requests take round trips") };
            let keys = Vec::from_iter(request.keys().map(|(key, ..)| key.clone()));
            if keys.iter().any(|key| busy.contains(key)) {
                self.pipeline.node.work.push(Work::Request(number, request));
            } else {
                let outcome = self.pipeline.node.store.carry_out(&request);
                self.pipeline.ended(number, outcome);
                ended.push(keys.concat().escape_ascii().to_string());
            }
            busy.extend(keys);
        }
        self.begin(false);
        ended
    }

    fn take(&mut self, read: Vec<Sent>) {
        self.read(read);
        self.begin(false);
    }

    /// The keys of each round trip, until all have ended.
    fn round_trips(&mut self) -> String {
        let mut trips = Vec::new();
        while self.pipeline.is_running() {
            let mut keys = self.round_trip();
            keys.sort();
            trips.push(keys.join(" "));
        }
        assert!(self.pipeline.is_idle());
        trips.join(" < ")
    }
}

/// Checks the round trips of commands. ` | ` ends a read.
#[track_caller]
fn check(reads: &str, expected: &str) {
    let mut connection = Connection::new();
    for read in reads.split(" | ") {
        connection.take(parsed(read));
    }
    assert_eq!(connection.round_trips(), expected, "{reads}");
}

#[test]
fn few_steps_run_one_after_the_other() {
    check("SET a 1; DEL b", "a < b");
    check("SET a 1; SET b 1; GET c; GET d", "a < b < c < d");
    check("SET a 1; SET b 1; SET a 2", "a < b < a");
    check("SET a 1; EXPIRE a 9; PING; GET a; SET b 1; GET b; GET c; GET d", "a < b < c < d");
    check("MULTI SET a 1, SET b 1; MSET c 1 d 1; EVAL a; GET b", "ab < cd < a < b");
}

#[test]
fn few_steps_keep_their_order_however_the_network_divides_them() {
    check("SET a 1 | SET b 1 | GET c | GET d", "a < b < c < d");
    check("SET a 1 | EXPIRE a 9; SET b 1 | GET c; GET d", "a < a < b < c < d");
    check("SET a 1 | SET b 1 | GET c | GET d | GET e", "a b c d e");
}

#[test]
fn few_steps_that_arrive_together_keep_their_order_beside_other_commands() {
    check("SET a 1; SET b 1 | GET c; GET d; GET e; GET f; GET g", "a c d e f g < b");
    check("GET c; GET d; GET e; GET f; GET g | SET a 1; SET b 1", "a c d e f g < b");
}

#[test]
fn crowded_connection_keeps_all_order_only_while_it_has_few_steps() {
    let mut connection = Connection::new();
    let trips = |connection: &mut Connection, later: &str| {
        connection.take(parsed("SET a 1; SET b 1"));
        connection.take(parsed(later));
        connection.round_trips()
    };
    connection.take(repeated("SET # 1", CROWD as usize + 1));
    connection.round_trips();
    assert_eq!(trips(&mut connection, "GET c"), "a < b < c");
    assert_eq!(trips(&mut connection, "MGET c d; GET e; GET f"), "a b cd e f");
    for _ in 0..CROWD_MEMORY / 3 {
        trips(&mut connection, "GET c");
    }
    assert_eq!(trips(&mut connection, "MGET c d; GET e; GET f"), "a cd < b e < f");
}

#[test]
fn long_pipeline_runs_by_stages() {
    check("SET a 1; HSET b f 1; INCR c; SADD d 1; DEL e; GET f", "a b f < c d < e");
    check("DEL e; INCR c; SET a 1; SET b 1; GET f", "a b c e f");
    check("SET a 1; INCR b; MULTI SET c 1, DEL d; DEL e; MULTI DEL f, DEL g", "a < b < cd < e fg");
    check("MSET a 1 b 1; RENAME c d; DEL e f; GET g; GET h", "ab g h < cd < ef");
    check("GET a; SET b 1 NX; GET c; GET d; INCR e", "a b e < c d");
    check("SET b 1; DEL c; HSET c f 1; DEL d; GET e; GET f", "b c e f < d");
}

#[test]
fn waiting_command_holds_up_only_its_own_keys() {
    check(
        "SET a 1; DEL b; GET c; GET d; GET e | GET b; SET f 1; GET g; GET h; GET i",
        "a c d e f g h i < b < b",
    );
    check("SET a 1; DEL b; MGET b c; GET c; GET d", "a d < b < bc < c");
}

#[test]
fn write_joins_no_request_that_would_skip_its_wait() {
    check("INCR n; SET a 1; INCR n; SET b 1; INCR n", "a b n < n");
    check("SET a 1; DEL b; SET c 1; DEL a; GET d", "a c d < a b");
    // The delete waits for the first count, and the second count for the store after the delete.
    check("SET a 1; INCR n; DEL b; GET c; SET b 1; INCR n", "a c < n < b < n");
    check("SET a 1; INCR n; EVAL b; SET b 1; INCR n", "a < n < b < b < n");
}

#[test]
fn each_write_has_the_stage_that_the_manual_names() {
    for (stage, texts) in [
        (
            Stage::Store,
            "SET a 1 EX 9; GETSET a 1; MSET a 1; APPEND a 1; SETRANGE a 1 1; HSET a f 1; HMSET a f 1",
        ),
        (Stage::Count, "DECR a; INCRBYFLOAT a 1; HINCRBY a f 1; SADD a 1; ZADD a 1 m; ZINCRBY a 1 m"),
        (Stage::Claim, "SETNX a 1; SET a 1 XX; SET a 1 IFEQ 0; HSETNX a f 1"),
        (Stage::Transaction, "RENAME a b; COPY a b; MSETNX a 1; SMOVE a b 1; SUNIONSTORE a b"),
        (
            Stage::Release,
            "UNLINK a; GETDEL a; DELIFEQ a 1; PERSIST a; GETEX a EX 9; HDEL a f; SPOP a; EVAL a",
        ),
        (Stage::Store, "LSET a 0 1"),
        (Stage::Count, "LPUSH a 1; RPUSH a 1; LINSERT a BEFORE 1 2; XADD a * f 1"),
        (Stage::Transaction, "LMOVE a b LEFT RIGHT"),
        (Stage::Release, "LPOP a; LREM a 0 1; LTRIM a 0 1; XTRIM a MAXLEN 1"),
        (Stage::Read, "GET a; GETEX a; SUNION a b; TOUCH a"),
    ] {
        for sent in parsed(texts) {
            let Task::Command(command) = sent.task() else { panic!("{sent:?}") };
            assert_eq!(command.stage, stage, "{sent:?}");
        }
    }
}

#[test]
fn parsing_goes_on_until_too_many_requests_wait() {
    let mut connection = Connection::new();
    connection.take(parsed("SET a 1"));
    connection.take(repeated("DEL #", MAX_WAITING - 1));
    assert!(!connection.pipeline.is_behind());
    connection.take(parsed("DEL b"));
    assert!(connection.pipeline.is_behind());
    connection.round_trips();
}

#[test]
fn request_begins_after_the_one_before_it_has_failed() {
    let mut connection = Connection::new();
    connection.take(parsed("SET a 1; SET b 1"));
    connection.pipeline.node.work.clear();
    connection.pipeline.ended(0, Outcome::Failed(Error::fixed(Code::TryAgain, "no quorum")));
    connection.begin(false);
    assert_eq!(connection.round_trips(), "b");
}

#[test]
fn commands_that_have_waited_for_a_timeout_fail_with_it() {
    for sent in
        ["SET a 1; SET b 1; MULTI SET c 1, SET d 1; EVAL b", "SET a 1; DEL b; DEL c; INCR d; EVAL b; DEL e"]
    {
        let mut connection = Connection::new();
        connection.take(parsed(sent));
        connection.pipeline.node.work.clear();
        connection.pipeline.node.now += Moment::from_secs(2);
        connection.pipeline.ended(0, Outcome::Unknown(Error::fixed(Code::Unknown, "timeout")));
        connection.begin(false);
        assert_eq!(connection.round_trips(), "", "{sent}");
        connection.take(parsed("SET b 2"));
        assert_eq!(connection.round_trips(), "b");
    }
}

#[test]
fn script_does_not_run_again_ahead_of_an_earlier_command_that_waits() {
    let mut connection = Connection::new();
    let script = Sent::Script { source: "SET a 1".into(), keys: vec!["b"], declares: true };
    connection.take(parsed("GET c; GET a"));
    connection.take([parsed("GET d; GET e"), vec![script], parsed("GET f; GET g")].concat());
    let first = connection.pipeline.node.work.remove(0);
    connection.round_trip();
    connection.pipeline.node.work.push(first);
    assert_eq!(connection.round_trips(), "c < a");
    assert_eq!(connection.replies[1], Reply::Null);
    std::assert_matches!(&connection.replies[4], Reply::Error(why) if why.code() == Code::TryAgain);
}

#[test]
fn later_reads_leave_memory_to_the_commands_that_wait() {
    // The first request ends last. The read that waits for it must not displace those that have passed it.
    let first = parsed("SET a 1; EXPIRE b 9; GET c; EXPIRE 0 9; GET 0");
    let reads = first.into_iter().chain(commands("GET #", 100).skip(1));
    assert_eq!(served(&[1_000_000; 100], reads)[4..], [true; 100]);
}

/// The requests and the round trips of a pipeline that arrives in reads of this length.
fn cost(all: &[Sent], read: usize) -> (usize, usize) {
    let mut connection = Connection::new();
    let mut reads = all.chunks(read);
    let mut requests = 0;
    let mut trips = 0;
    loop {
        while !connection.pipeline.is_behind()
            && let Some(read) = reads.next()
        {
            connection.take(read.to_vec());
        }
        if connection.pipeline.is_idle() {
            return (requests, trips);
        }
        requests += connection.round_trip().len();
        trips += 1;
    }
}

#[test]
fn bulk_loads_take_no_more_requests_or_round_trips_than_without_an_order() {
    // An odd length puts the commands for some keys into two reads.
    for (texts, read, expected) in [
        ("SET # 1", 200, (1000, 2)),
        ("SET # 1; EXPIRE # 9", 200, (1000, 2)),
        ("SET # 1; EXPIRE # 9", 199, (1005, 3)),
        ("DEL #; HSET # f 1", 200, (1000, 2)),
        ("DEL #; HSET # f 1", 199, (1005, 3)),
        ("SET # 1 NX; GET #", 200, (1000, 9)),
        ("INCR n", 200, (10, 10)),
    ] {
        let all = repeated(texts, 1000);
        assert_eq!(cost(&all, read), expected, "{texts}");
        plant(Some(Mutant::StagesIgnored));
        assert_eq!(cost(&all, read), expected, "{texts} without stages");
        plant(None);
    }
}

#[test]
fn stores_and_their_announcements_take_one_wave_for_each_stage() {
    for (texts, expected) in [
        ("HSET user# f 1; SADD users #", (51, 2)),
        ("SADD users #; HSET user# f 1", (52, 2)),
        ("SET a# 1; INCR n; DEL lock#", (101, 3)),
        ("EVAL a; INCR n; HINCRBY by f 1", (52, 50)),
        ("HSET stats last #; SET a# 1; HINCRBY stats n 1; SET b# 1", (102, 2)),
    ] {
        assert_eq!(cost(&repeated(texts, 50), 200), expected, "{texts}");
    }
}

/// The round trips for a hundred commands of each of these callers, which share a connection. They send these commands
/// in turns, and up to three arrive together.
fn multiplexed(callers: usize, texts: &str) -> usize {
    let mut connection = Connection::new();
    let total = 100 * callers;
    let mut unsent = repeated(texts, total).into_iter().take(total);
    let mut lengths = [2, 1, 3].into_iter().cycle();
    let mut idle = callers;
    let mut trips = 0;
    loop {
        while idle > 0 {
            let length = lengths.next().unwrap().min(idle);
            connection.take(unsent.by_ref().take(length).collect());
            idle -= length;
        }
        if connection.pipeline.is_idle() {
            return trips;
        }
        connection.round_trip();
        trips += 1;
        idle = connection.replies.drain(..).count();
    }
}

#[test]
fn callers_that_share_a_connection_wait_once_for_each_stage_that_they_use() {
    let trips = [
        multiplexed(16, "EXISTS a#; SET b# 1"),
        multiplexed(64, "EXISTS a#; SET b# 1"),
        multiplexed(64, "EXISTS a#; INCR b#"),
        multiplexed(64, "EXISTS a#; SET b# 1; DEL c#"),
        multiplexed(64, "EXISTS a#; SET b# 1; INCR c#; DEL d#"),
    ];
    assert_eq!(trips, [102, 102, 102, 195, 290]);
}

/// A step as the manual describes it.
struct ModelStep {
    stage: Stage,
    /// Set if further commands for this key belong to it.
    key: Option<String>,
    /// The slots of its commands for keys, each with whether it writes.
    slots: Vec<(u64, bool)>,
}

/// The steps of all that a client sends, wherever its reads end.
#[derive(Default)]
struct Model {
    steps: Vec<ModelStep>,
    slots: u64,
}

fn model_stage(sent: &Sent) -> Option<Stage> {
    match sent {
        Sent::Command(text) if text.ends_with(" NX") => Some(Stage::Claim),
        Sent::Command(text) => Some(match text.split(' ').next()? {
            "SET" | "MSET" | "APPEND" | "SETRANGE" | "HSET" => Stage::Store,
            "INCR" => Stage::Count,
            "RENAME" => Stage::Transaction,
            "DEL" => Stage::Release,
            _ => Stage::Read,
        }),
        Sent::Script { .. } => Some(Stage::Release),
        Sent::Watch(_) => Some(Stage::Read),
        Sent::Multi(all) => all.iter().filter_map(model_stage).min().map(|it| it.max(Stage::Transaction)),
        Sent::Ping | Sent::Publish(_) | Sent::List | Sent::LogIn(_) => None,
    }
}

fn model_key(sent: &Sent) -> Option<String> {
    match sent {
        Sent::Watch(key) => Some((*key).into()),
        Sent::Command(text) => {
            let keys = Vec::from_iter(text.split(' ').filter(|word| KEYS.contains(word)));
            (keys.len() == 1).then(|| keys[0].into())
        }
        _ => None,
    }
}

fn must_wait(later: Stage, earlier: Stage) -> bool {
    match later {
        Stage::Read => earlier == Stage::Claim,
        Stage::Claim => earlier == Stage::Store,
        _ => earlier < later,
    }
}

impl Model {
    fn add(&mut self, sent: &Sent, has_watches: bool) {
        let slots = self.take_slots(sent);
        let key = model_key(sent);
        let is_checked = has_watches && matches!(sent, Sent::Multi(_));
        match (model_stage(sent).or(is_checked.then_some(Stage::Read)), self.steps.last_mut()) {
            (Some(stage), Some(last)) if key.is_some() && key == last.key => {
                last.stage = last.stage.min(stage);
                last.slots.extend(slots);
            }
            (Some(stage), _) => self.steps.push(ModelStep { stage, key, slots }),
            (None, Some(last)) if !matches!(sent, Sent::Ping) => last.key = None,
            (None, _) => {}
        }
    }

    fn take_slots(&mut self, sent: &Sent) -> Vec<(u64, bool)> {
        let first = self.slots;
        self.slots += 1;
        match (sent, sent.task()) {
            (Sent::Multi(all), _) => all.iter().flat_map(|inner| self.take_slots(inner)).collect(),
            (Sent::Watch(_), _) => vec![(first, false)],
            (_, Task::Command(command)) => {
                self.slots += command.others.len() as u64;
                (first..self.slots).map(|slot| (slot, model_stage(sent) != Some(Stage::Read))).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// When the command of a slot had its effect, in ticks of the test.
#[derive(Clone, Copy, Default, Debug)]
struct Effect {
    group: u64,
    /// The last tick at which its request had never begun, and the last one at which it was not carried out.
    unbegun_at: usize,
    undone_at: usize,
    has_begun: bool,
}

fn observe(pipeline: &Pipeline<Simulated>, tick: usize, effects: &mut BTreeMap<u64, Effect>) {
    let groups = &pipeline.grouping.groups;
    for number in groups.start()..groups.end() {
        let group = &groups[number];
        let is_unbegun = group.is_queued() || group.is_waiting();
        let is_its =
            |work: &Work| matches!(work, Work::Request(it, _) | Work::Program(it, _) if *it == number);
        let is_undone = is_unbegun || pipeline.node.work.iter().any(is_its);
        for (slot, _) in &group.parts {
            let effect = effects.entry(*slot).or_insert(Effect { group: number, ..Effect::default() });
            effect.has_begun |= !is_unbegun;
            if !effect.has_begun {
                effect.unbegun_at = tick;
            }
            if is_undone {
                effect.undone_at = tick;
            }
        }
    }
}

/// What happens next: so many commands arrive, or else this work goes on.
type Choice = (usize, usize);

/// Runs a pipeline, and fails if a command has begun before one was carried out that it must wait for.
fn check_order(all: &[Sent], choices: &[Choice]) -> Result<(), TestCaseError> {
    let mut connection = Connection::new();
    let mut unread = all;
    let mut model = Model::default();
    let mut effects = BTreeMap::new();
    // The steps between two moments at which all was answered.
    let mut bursts = vec![0];
    for (tick, &(commands, choice)) in choices.iter().cycle().enumerate() {
        let may_read = !unread.is_empty() && !connection.pipeline.is_behind();
        if connection.pipeline.is_running() && (!may_read || choice % 4 > 0) {
            connection.work(choice / 4);
        } else if may_read {
            if connection.pipeline.is_idle() {
                bursts.push(model.steps.len());
            }
            let (read, rest) = unread.split_at(unread.len().min(commands));
            let mut has_watches = !connection.watched.is_empty();
            for sent in read {
                model.add(sent, has_watches);
                has_watches =
                    matches!(sent, Sent::Watch(_)) || (has_watches && !matches!(sent, Sent::Multi(_)));
            }
            connection.read(read.to_vec());
            unread = rest;
        } else {
            break;
        }
        observe(&connection.pipeline, 2 * tick + 1, &mut effects);
        connection.begin(false);
        observe(&connection.pipeline, 2 * tick + 2, &mut effects);
    }
    prop_assert!(unread.is_empty() && connection.pipeline.is_idle(), "requests wait for each other");
    bursts.push(model.steps.len());
    for burst in bursts.windows(2) {
        // The last step before a burst may go on in it, so one is left for that.
        check_burst(&model.steps[burst[0]..burst[1]], burst[1] - burst[0] < FEW_STEPS as usize, &effects)?;
    }
    prop_assert_eq!(connection.pipeline.node.store.list(), check_replies(all, connection.replies));
    Ok(())
}

fn check_burst(
    steps: &[ModelStep],
    are_few: bool,
    effects: &BTreeMap<u64, Effect>,
) -> Result<(), TestCaseError> {
    for (at, later) in steps.iter().enumerate() {
        for earlier in steps[..at].iter().filter(|earlier| are_few || must_wait(later.stage, earlier.stage)) {
            let waiting =
                later.slots.iter().filter(|(_, writes)| are_few || *writes || later.stage == Stage::Read);
            for (slot, _) in waiting {
                for (other, _) in &earlier.slots {
                    let shares_request = effects[other].group == effects[slot].group;
                    let has_waited = effects[other].undone_at < effects[slot].unbegun_at;
                    prop_assert!(shares_request || has_waited, "slot {slot} has overtaken slot {other}");
                }
            }
        }
    }
    Ok(())
}

/// Returns the first failure among so many random pipelines.
fn search(cases: u32, shrinks: bool) -> Option<String> {
    let lengths = prop_oneof![1..4_usize, 1..40_usize];
    let choices = prop::collection::vec((lengths, any::<usize>()), 1..50);
    let max_shrink_iters = if shrinks { u32::MAX } else { 0 };
    let config =
        ProptestConfig { cases, max_shrink_iters, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let inputs = (prop::collection::vec(sent(), 0..40), choices);
    runner.run(&inputs, |(all, choices)| check_order(&all, &choices)).err().map(|why| why.to_string())
}

#[test]
fn no_command_overtakes_one_that_it_must_wait_for() {
    assert_eq!(search(200, true), None);
}

#[test]
#[ignore = "gate"]
fn no_command_overtakes_one_that_it_must_wait_for_in_many_pipelines() {
    assert_eq!(search(5_000, true), None);
}

#[test]
fn model_notices_a_missing_wait() {
    for mutant in [Mutant::FewStepsUnordered, Mutant::StagesIgnored] {
        plant(Some(mutant));
        let failure = search(200, false);
        plant(None);
        assert!(failure.is_some_and(|why| why.to_string().contains("has overtaken")), "{mutant:?}");
    }
}
