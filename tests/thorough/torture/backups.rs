//! The backups of a run, which all go into one folder. Each state of that folder is restored into a new ring, and has
//! to be the truth: what the history allows for the time of the backup. A backup that fails has to keep the last one.

use super::history::History;
use super::ring::{Command, Ring};
use super::work::contended;
use super::{bank, cold, collections};
use crate::rig::{Node, Rig, until};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use thrifty::ClientError;
use thrifty::client::{Client, ScanOptions};

const FOLDER: &str = "backup";

/// All keys of a ring, with their values.
pub(super) type Keys = BTreeMap<String, String>;

/// A copy of the folder.
struct State {
    name: String,
    /// From the start of the last backup that has succeeded until the copy, in the time of the history.
    time: Range<u64>,
    is_of_one_moment: bool,
}

pub(super) struct Backups<'r> {
    rig: &'r Rig,
    history: Arc<History>,
    /// The backup that has not succeeded yet, and when it was first tried.
    running: Option<(Command<'r>, u64)>,
    /// Whether it has failed already. Only the first failure is worth a restore.
    has_failed: bool,
    copies: Vec<State>,
    /// Whether clients still write. On a busy machine there may then be no backup of one moment.
    is_under_load: bool,
}

impl<'r> Backups<'r> {
    pub(super) fn new(rig: &'r Rig, history: Arc<History>) -> Self {
        Backups { rig, history, running: None, has_failed: false, copies: Vec::new(), is_under_load: true }
    }

    pub(super) fn begin(&mut self, ring: &Ring<'r>, one_moment: bool) {
        let flag = if one_moment { "--one-moment" } else { "--allow-scan" };
        self.running = Some((ring.command(&["backup", FOLDER, flag]), self.history.now()));
        self.has_failed = false;
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Repeats the backup if it has failed. Returns whether an attempt has ended.
    pub(super) fn poll(&mut self) -> bool {
        let Some((command, begun)) = &mut self.running else { return false };
        let Some(ended) = command.poll() else { return false };
        if self.is_under_load {
            for flag in command.arguments.iter_mut().filter(|argument| *argument == "--one-moment") {
                *flag = "--allow-scan".into();
            }
        }
        let now = self.history.now();
        let begun = std::mem::replace(begun, now);
        let is_of_one_moment = !ended.stderr.contains("not of one moment");
        if ended.is_success {
            self.running = None;
            self.copy(begun..now, is_of_one_moment);
        } else if let Some(last) = self.copies.last().filter(|_| !self.has_failed) {
            self.copy(last.time.start..now, last.is_of_one_moment && is_of_one_moment);
            self.has_failed = true;
        }
        true
    }

    fn copy(&mut self, time: Range<u64>, is_of_one_moment: bool) {
        let name = format!("{FOLDER}-{}", self.copies.len());
        self.rig.note(&format!("the folder is copied to {name}"));
        fs::create_dir(self.rig.data(&name)).unwrap();
        for file in fs::read_dir(self.rig.data(FOLDER)).unwrap().map(Result::unwrap) {
            fs::hard_link(file.path(), self.rig.data(&name).join(file.file_name())).unwrap();
        }
        self.copies.push(State { name, time, is_of_one_moment });
    }

    /// Checks each copy against the history, which has ended.
    pub(super) fn check_copies(&mut self) {
        let history = fs::read_to_string(self.history.path()).unwrap();
        let changes = changes(history.lines().map(|line| serde_json::from_str(line).unwrap()));
        self.is_under_load = false;
        for State { name, time, is_of_one_moment } in &self.copies {
            let keys = restored(self.rig, name, *is_of_one_moment);
            cold::check(&keys, None, name);
            for (key, changes) in changes.iter().filter(|(key, _)| **key != rewritten()) {
                let found = keys.get(key).map(String::as_str);
                assert!(
                    may_hold(changes, time, found),
                    "{name} of the time {time:?} has {found:?} for {key}"
                );
            }
        }
    }

    /// Ends the running backup, and checks that the folder has exactly these keys.
    pub(super) fn check_folder(&mut self, truth: &Keys) {
        self.running = None;
        let keys = restored(self.rig, FOLDER, true);
        // Locks expire.
        let compared =
            truth.keys().chain(keys.keys()).filter(|key| !key.starts_with("l/") && **key != rewritten());
        let wrong: Vec<_> = compared.filter(|key| keys.get(*key) != truth.get(*key)).collect();
        assert!(
            wrong.is_empty(),
            "the backup differs from the ring in {} keys, such as {}",
            wrong.len(),
            wrong[0]
        );
    }
}

/// A new ring of one node.
pub(super) fn spare_ring(rig: &Rig) -> (Node<'_>, Client) {
    let options = ["--listen", &rig.any_port(), "--bootstrap", "--memory", "--segments", "16"];
    let node = rig.spawn_as("spare", None, &[], "storeserver", &options);
    rig.settled(std::slice::from_ref(&node));
    let client = rig.client(&[node.address()]);
    (node, client)
}

pub(super) fn scan(rig: &Rig, client: &Client, prefix: &'static str) -> Result<Keys, ClientError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    rig.wait(async {
        let mut scan = client.scan(ScanOptions { prefix: prefix.into(), ..ScanOptions::default() });
        let mut keys = Keys::new();
        while let Some(item) = scan.next().await.transpose()? {
            keys.insert(text(&item.key), text(&item.value));
        }
        Ok(keys)
    })
}

/// The key that the new ring has already when a backup is restored.
fn rewritten() -> String {
    contended(0)
}

/// Restores a folder into a new ring, and returns the keys of that.
fn restored(rig: &Rig, folder: &str, is_of_one_moment: bool) -> Keys {
    let (node, client) = spare_ring(rig);
    rig.wait(client.put(rewritten(), cold::LATER)).unwrap();
    rig.tool("storectl", &["--peer", &node.address(), "restore", folder, "--merge"]).ok();
    let keys = until("the restored keys are listed", || scan(rig, &client, ""));
    assert_eq!(keys[&rewritten()], cold::LATER, "the restore of {folder} has replaced a later write");
    if is_of_one_moment {
        bank::check_sum(rig, &client, folder);
        if keys.contains_key(collections::SCORES) {
            collections::check_sums(&node.address(), folder);
        }
    }
    keys
}

/// A request that changes a key.
struct Change {
    /// It ends never if its outcome is unknown.
    time: Range<u64>,
    is_acknowledged: bool,
    is_increment: bool,
    /// `None` for a delete.
    value: Option<String>,
}

/// The changes of each key in a history.
fn changes(lines: impl Iterator<Item = Value>) -> HashMap<String, Vec<Change>> {
    let mut all = HashMap::<_, Vec<_>>::new();
    for line in lines.filter(|line| line.get("end").is_some() && line["op"] != "read" && line["op"] != "lock")
    {
        let end = if line["type"] == "unknown" { u64::MAX } else { line["end"].as_u64().unwrap() };
        all.entry(line["key"].as_str().unwrap().to_owned()).or_default().push(Change {
            time: line["start"].as_u64().unwrap()..end,
            is_acknowledged: line["type"] == "ok",
            is_increment: line["op"] == "add",
            value: line["value"].as_str().map(str::to_owned),
        });
    }
    all
}

/// Whether a backup that ran during this time may have found this for a key. It may have a request that was in
/// progress, even if that has failed later.
fn may_hold(changes: &[Change], time: &Range<u64>, found: Option<&str>) -> bool {
    let certain = changes.iter().filter(|it| it.is_acknowledged && it.time.end < time.start);
    let mut possible = changes
        .iter()
        .filter(|it| it.time.start < time.end && (it.is_acknowledged || it.time.end >= time.start));
    if changes[0].is_increment {
        return (certain.count()..=possible.count()).contains(&found.map_or(0, |sum| sum.parse().unwrap()));
    }
    // A change that had ended when a certain one began is replaced.
    let floor = certain.map(|it| it.time.start).max();
    (found, floor) == (None, None)
        || possible.any(|it| it.value.as_deref() == found && Some(it.time.end) >= floor)
}

#[test]
fn backup_may_hold_only_what_a_key_could_have_had_meanwhile() {
    // The backup runs from 10 to 20. Each change is `OUTCOME OP START END`, and its value is its start.
    let allowed = |story: &str| {
        let line = |change: &str| {
            let [outcome, op, start, end] = change.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{change}")
            };
            let [start, end] = [start, end].map(|time| time.parse::<u64>().unwrap());
            let value = (op != "delete").then(|| start.to_string());
            serde_json::json!({"key": "a", "type": outcome, "op": op, "start": start, "end": end, "value": value})
        };
        let changes = changes(story.split("; ").map(line));
        let values = ["-", "1", "2", "3", "15", "25"].into_iter();
        let may = |value: &&str| may_hold(&changes["a"], &(10..20), Some(*value).filter(|it| *it != "-"));
        values.filter(may).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(allowed("ok write 1 2; ok write 3 4; ok write 15 30; ok write 25 30"), "3 15");
    assert_eq!(allowed("ok write 1 4; ok write 3 5"), "1 3");
    assert_eq!(allowed("unknown write 1 2; fail write 2 3; fail write 3 12"), "- 1 3");
    assert_eq!(allowed("ok write 1 2; ok delete 3 4"), "-");
    assert_eq!(allowed("ok delete 1 2; ok write 3 4"), "3");
    assert_eq!(allowed("ok add 1 2; fail add 2 3; unknown add 3 4; ok add 25 30"), "1 2");
}
