//! Checks a history: every key must be linearizable, and no acknowledged write may be missing.
//!
//! [`check::key`] judges the writes and reads by their versions. Clients of Redis get no versions, but each value was
//! written once, so the replies to others say which version it has.
//!
//! The sums of a counter and the tokens of a lock must grow: each is greater than all that were known before its
//! request began. In the end, a counter has counted every acknowledged increment.

use check::key::{Begun, Write};
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};
use std::io::BufRead;
use thrifty::core::record::Version;

/// The most violations that are reported.
const MANY: usize = 20;

/// The result of the check.
#[derive(Default, Debug)]
pub(crate) struct Verdict {
    /// Writes and deletes that were acknowledged.
    pub(crate) acknowledged: u64,
    /// Deletes that were acknowledged.
    pub(crate) deletes: u64,
    /// Writes and deletes that failed without any effect.
    pub(crate) failed: u64,
    /// Writes and deletes with unknown outcomes.
    pub(crate) unknown: u64,
    /// How many of these were seen by a later read.
    pub(crate) came_to_light: u64,
    /// Conditional writes that took effect.
    pub(crate) replaced: u64,
    /// Increments and locks that were acknowledged.
    pub(crate) numbers: u64,
    /// Reads that succeeded.
    pub(crate) reads: u64,
    /// Keys with an acknowledged write.
    pub(crate) keys: u64,
    /// How many of these keys were read after everything had healed.
    pub(crate) read_back: u64,
    /// The first violations.
    pub(crate) wrong: Vec<String>,
}

#[derive(Default)]
struct Key {
    name: String,
    known: check::key::Key,
    acknowledged: bool,
    read_back: bool,
    /// The sums of a counter, or the tokens of a lock.
    numbers: BTreeSet<u64>,
    /// How many more increments than those in `numbers` may have taken effect.
    perhaps_added: u64,
}

#[derive(Default)]
struct Judge {
    keys: Vec<Key>,
    by_name: HashMap<String, usize>,
    /// By value, which is unique to each write: its key, and what was known when it began.
    writes: HashMap<u64, (usize, Write, Begun)>,
    /// The version of each value, as far as any reply has told it.
    known: HashMap<u64, Version>,
    /// The writes that ended with an unknown outcome.
    unknown: Vec<u64>,
    /// The running reads.
    reads: HashMap<u64, Begun>,
    /// For each running increment and lock, the greatest number that was known when it began.
    floors: HashMap<u64, u64>,
    healed: bool,
    verdict: Verdict,
}

/// Checks a history, which is read twice.
pub(crate) fn judge<R: BufRead>(history: impl Fn() -> R) -> Verdict {
    let lines = || history().lines().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    let known = |line: Value| Some((line["value"].as_str()?.parse().ok()?, version_in(line.get("version")?)));
    // The sum of a counter is not the number of a write.
    let lines_with_values =
        lines().filter(|line| !line["key"].as_str().is_some_and(|key| key.starts_with("n/")));
    let mut judge = Judge { known: lines_with_values.filter_map(known).collect(), ..Judge::default() };
    lines().for_each(|line| judge.line(&line));
    for key in 0..judge.keys.len() {
        match judge.keys[key].known.check_bases() {
            Ok(count) => judge.verdict.replaced += count,
            Err(why) => judge.wrong(key, why),
        }
    }
    let is_known = |(key, write, _): &(usize, Write, Begun)| judge.keys[*key].known.is_known(*write);
    judge.verdict.came_to_light =
        judge.unknown.iter().filter(|id| is_known(&judge.writes[id])).count() as u64;
    let missing: Vec<_> =
        judge.keys.iter().filter(|key| key.acknowledged && !key.read_back).map(|key| &key.name).collect();
    if let Some(first) = missing.first() {
        let what = format!("{} keys were not read back, such as {first}", missing.len());
        judge.verdict.wrong.push(what);
    }
    judge.verdict.keys = judge.keys.iter().filter(|key| key.acknowledged).count() as u64;
    judge.verdict.read_back =
        judge.keys.iter().filter(|key| key.acknowledged && key.read_back).count() as u64;
    judge.verdict
}

impl Judge {
    fn line(&mut self, line: &Value) {
        let kind = line["type"].as_str().unwrap();
        if kind == "note" {
            self.healed |= line["what"] == "healed";
            return;
        }
        let (id, key) = (line["id"].as_u64().unwrap(), self.key(line["key"].as_str().unwrap()));
        let judged = match line["op"].as_str().unwrap() {
            "add" | "lock" => return self.number(key, id, kind, line),
            "read" if kind == "ok" && self.keys[key].name.starts_with("n/") => {
                return self.read_sum(key, id, line);
            }
            "read" => self.read(key, id, kind, line),
            "write" | "replace" | "delete" => self.write(key, id, kind, line),
            _ => panic!("not a line of a history: {line}"),
        };
        judged.unwrap_or_else(|why| self.wrong(key, format!("request {id}: {why}")));
    }

    fn write(&mut self, key: usize, id: u64, kind: &str, line: &Value) -> Result<(), String> {
        let (version, of) = (self.version(line), &mut self.keys[key]);
        if kind == "invoke" {
            let (write, begun) = of.known.writes(line["op"] == "delete");
            assert!(
                write.deletes || line["value"] == id.to_string().as_str(),
                "a write writes its own number"
            );
            if line["op"] == "replace" {
                of.known.is_based_on(write, version_in(&line["base"]));
            }
            self.writes.insert(id, (key, write, begun));
            // Until it has another outcome.
            self.verdict.unknown += 1;
            return Ok(());
        }
        let (_, write, begun) = self.writes[&id];
        self.verdict.unknown -= u64::from(kind != "unknown");
        match kind {
            "ok" => {
                self.verdict.acknowledged += 1;
                self.verdict.deletes += u64::from(write.deletes);
                of.acknowledged = true;
                of.known.acknowledged(write, begun, version)
            }
            "fail" => {
                self.verdict.failed += 1;
                of.known.refused(write)
            }
            _ => {
                self.unknown.push(id);
                Ok(())
            }
        }
    }

    fn read(&mut self, key: usize, id: u64, kind: &str, line: &Value) -> Result<(), String> {
        let (version, of) = (self.version(line), &mut self.keys[key]);
        if kind == "invoke" {
            self.reads.insert(id, of.known.begins());
            return Ok(());
        }
        let Some(begun) = self.reads.remove(&id).filter(|_| kind == "ok") else { return Ok(()) };
        self.verdict.reads += 1;
        of.read_back |= self.healed;
        let Some(value) = line["value"].as_str() else { return of.known.read(None, begun) };
        let write = value.parse().ok().and_then(|id| self.writes.get(&id)).filter(|(its, ..)| *its == key);
        let (_, write, _) = write.ok_or_else(|| format!("{value:?} was never written there"))?;
        match version {
            Some(version) => of.known.found(write.number, version, None, begun),
            // Only clients of Redis have ever seen this value.
            None => of.known.read(Some(write.number), begun),
        }
    }

    /// The version of the value in a line, if it is known.
    fn version(&self, line: &Value) -> Option<Version> {
        match line["version"].as_str() {
            Some(_) => Some(version(line)),
            None => self.known.get(&line["value"].as_str()?.parse().ok()?).copied(),
        }
    }

    /// An increment or a lock.
    fn number(&mut self, key: usize, id: u64, kind: &str, line: &Value) {
        let of = &mut self.keys[key];
        let highest = of.numbers.last().copied().unwrap_or_default();
        match kind {
            "invoke" => {
                self.floors.insert(id, highest);
                // It may take effect unless it is refused.
                of.perhaps_added += 1;
            }
            "ok" => {
                let (floor, number) = (self.floors.remove(&id).unwrap_or_default(), parsed(line));
                of.perhaps_added -= 1;
                // Locks are not read back.
                of.acknowledged = line["op"] == "add";
                self.verdict.numbers += 1;
                if !of.numbers.insert(number) || number <= floor {
                    self.wrong(key, format!("{} {id} got {number}, after {floor} was known", line["op"]));
                }
            }
            "fail" => of.perhaps_added -= 1,
            _ => self.verdict.unknown += 1,
        }
    }

    /// A read of a counter after everything has healed.
    fn read_sum(&mut self, key: usize, id: u64, line: &Value) {
        let (of, sum) = (&mut self.keys[key], parsed(line));
        of.read_back = true;
        let least = of.numbers.len() as u64;
        let most = least + of.perhaps_added;
        if !(least..=most).contains(&sum) {
            self.wrong(key, format!("read {id} found {sum} after {least} to {most} increments"));
        }
    }

    fn key(&mut self, name: &str) -> usize {
        if let Some(key) = self.by_name.get(name) {
            return *key;
        }
        self.keys.push(Key { name: name.to_owned(), ..Key::default() });
        self.by_name.insert(name.to_owned(), self.keys.len() - 1);
        self.keys.len() - 1
    }

    fn wrong(&mut self, key: usize, what: String) {
        if self.verdict.wrong.len() < MANY {
            self.verdict.wrong.push(format!("{}: {what}", self.keys[key].name));
        }
    }
}

/// The number in a line; 0 for a counter that was never incremented.
fn parsed(line: &Value) -> u64 {
    line["value"].as_str().map_or(0, |value| value.parse().unwrap())
}

fn version(line: &Value) -> Version {
    version_in(&line["version"])
}

fn version_in(text: &Value) -> Version {
    let Some(text) = text.as_str() else { return Version::ABSENT };
    let (hlc, node) = text.split_once('-').unwrap();
    Version { hlc: u64::from_str_radix(hlc, 16).unwrap(), node: u64::from_str_radix(node, 16).unwrap() }
}

#[cfg(test)]
mod tests {
    use super::{Verdict, judge};

    /// Judges a history in short form: `1 write a`, `1 ok 5` (its version), `2 read a`, `2 ok 5 1` (version and value),
    /// `2 ok` (nothing found), `1 fail`, `1 unknown`, `healed`, `1 delete a` and `1 replace a 5` (the version that the
    /// key must have). The result of `1 add n/a`, `1 lock l/a` and `1 read n/a` is a number.
    fn told(story: &str) -> Verdict {
        let mut begun = std::collections::HashMap::new();
        let mut lines = String::new();
        for step in story.split(';').map(str::trim) {
            let words: Vec<&str> = step.split(' ').collect();
            if words == ["healed"] {
                lines += "{\"type\":\"note\",\"what\":\"healed\"}\n";
                continue;
            }
            let id: u64 = words[0].parse().unwrap();
            let mut line = match words[1] {
                op @ ("read" | "write" | "replace" | "delete" | "add" | "lock") => {
                    let base = words.get(3).map(|base| format!("{base}-1"));
                    let line = serde_json::json!({"type": "invoke", "id": id, "op": op, "key": words[2],
                        "value": id.to_string(), "base": base});
                    begun.insert(id, line.clone());
                    line
                }
                outcome => {
                    let mut line = begun[&id].clone();
                    line["type"] = outcome.into();
                    line
                }
            };
            if let Some(version) = words.get(2).and_then(|word| word.parse::<u64>().ok()) {
                line["version"] = format!("{version:x}-1").into();
            }
            if line["op"] == "read" {
                line["value"] = words.get(3).copied().into();
            }
            if line["type"] == "ok" && line["key"].as_str().unwrap().contains('/') {
                line["value"] = words.get(2).copied().into();
            }
            lines += &format!("{line}\n");
        }
        judge(|| lines.as_bytes())
    }

    #[track_caller]
    fn right(story: &str) {
        let wrong = told(story).wrong;
        assert!(wrong.is_empty(), "{wrong:?}");
    }

    #[track_caller]
    fn wrong(story: &str, words: &str) {
        let wrong = told(story).wrong;
        assert!(wrong.len() == 1 && wrong[0].contains(words), "{words:?} is not all of {wrong:?}");
    }

    #[test]
    fn judge_accepts_linearizable_histories() {
        right("1 write a; 1 ok 5; healed; 2 read a; 2 ok 5 1");
        right("1 read a; 1 ok; 2 write a; 2 fail; 3 read a; 3 ok");
        right("1 write a; 2 read a; 3 read a; 2 ok; 3 ok 5 1; 1 ok 5; healed; 4 read a; 4 ok 5 1");
        right("1 write a; 1 unknown; 2 read a; 2 ok; 3 read a; 3 ok 5 1");
        right("1 write a; 1 unknown; 2 write a; 2 ok 6; healed; 3 read a; 3 ok 6 2");
        right("1 write a; 1 ok 5; 2 delete a; 2 ok 6; healed; 3 read a; 3 ok");
        right("1 write a; 1 ok 5; 2 delete a; 3 read a; 3 ok; 2 ok 6; healed; 4 read a; 4 ok");
        right("1 write a; 1 ok 5; 2 delete a; 2 unknown; healed; 3 read a; 3 ok; 4 read a; 4 ok 5 1");
        let verdict = told("1 write a; 1 unknown; 2 write a; 3 read a; 3 ok 5 1");
        assert_eq!((verdict.unknown, verdict.came_to_light, verdict.acknowledged), (2, 1, 0));
    }

    #[test]
    fn a_conditional_write_directly_follows_its_base() {
        right("1 write a; 1 ok 5; 2 replace a 5; 2 ok 8; healed; 3 read a; 3 ok 8 2");
        wrong(
            "1 write a; 1 ok 5; 2 write a; 3 replace a 5; 2 ok 6; 3 ok 8; healed; 4 read a; 4 ok 8 3",
            "not",
        );
        right("1 replace a; 1 ok 5; 2 delete a; 2 ok 6; 3 replace a; 3 ok 7; healed; 4 read a; 4 ok 7 3");
        wrong("1 write a; 1 ok 5; 2 replace a; 2 ok 7; healed; 4 read a; 4 ok 7 2", "not");
    }

    #[test]
    fn requests_without_versions_are_judged_by_what_others_have_seen() {
        right("1 write a; 1 ok; 2 read a; 2 ok ? 1; 3 write a; 3 ok 6; healed; 4 read a; 4 ok 6 3");
        wrong("1 write a; 1 ok; 2 write a; 2 ok 6; 3 read a; 3 ok 7 1; healed; 4 read a; 4 ok 7 1", "older");
        wrong(
            "1 write a; 1 ok 5; 2 write a; 2 ok 6; 3 read a; 3 ok ? 1; healed; 4 read a; 4 ok 6 2",
            "known before",
        );
        wrong("1 write a; 1 fail; 2 read a; 2 ok ? 1", "and yet");
    }

    #[test]
    fn sums_and_tokens_grow_and_nothing_is_lost() {
        right("1 add n/a; 2 add n/a; 2 ok 1; 1 ok 2; healed; 3 read n/a; 3 ok 2");
        right("1 add n/a; 1 ok 1; 2 add n/a; 2 unknown; 3 add n/a; 3 fail; healed; 3 read n/a; 3 ok 2");
        wrong("1 add n/a; 1 ok 1; 2 add n/a; 2 fail; healed; 3 read n/a; 3 ok 2", "after 1 to 1 increments");
        wrong("1 add n/a; 2 add n/a; 1 ok 1; 2 ok 1; healed; 3 read n/a; 3 ok 1", "2 got 1");
        right("1 lock l/a; 2 lock l/a; 2 ok 7; 1 ok 5; 3 lock l/a; 3 ok 9");
        wrong("1 lock l/a; 1 ok 5; 2 lock l/a; 2 ok 4", "after 5 was known");
    }

    #[test]
    fn judge_reports_violations() {
        let stored = "1 write a; 1 ok 5; healed";
        wrong(stored, "1 keys were not read back");
        wrong(&format!("{stored}; 2 read a; 2 ok"), "nothing was found");
        wrong(&format!("{stored}; 3 read b; 2 read a; 3 ok 4 1; 2 ok 5 1"), "b: request 3");
        wrong(&format!("{stored}; 2 read a; 2 ok 5 2"), "never written there");
        wrong(&format!("{stored}; 2 read a; 2 ok 6 1"), "two versions");
        wrong(&format!("{stored}; 2 read a; 2 ok 5 1; 3 write a; 3 ok 4"), "older than the known");
        wrong("1 write a; 2 write a; 1 ok 5; 2 ok 5; healed; 3 read a; 3 ok 5 1", "two values");
        wrong("1 write a; 1 fail; 2 read a; 2 ok 5 1", "and yet");
        wrong("1 write a; 2 read a; 2 ok 5 1; 1 fail", "and yet");
        wrong("1 write a; 2 read a; 2 ok 5 1; 3 read a; 3 ok", "was known before");
        wrong("1 write a; 1 ok 5; 2 delete a; 2 ok 6; healed; 3 read a; 3 ok 5 1", "was known before");
        wrong("1 delete a; 1 ok 6; 2 write a; 2 ok 7; healed; 3 read a; 3 ok", "was known before");
        wrong("1 write a; 1 ok 5; 2 delete a; 2 fail; healed; 3 read a; 3 ok", "was known before");
        wrong("1 write a; 1 ok 5; 2 delete a; 2 ok 4; healed; 3 read a; 3 ok 5 1", "older than the known");
    }
}
