//! Sends the lines of an import to the ring, one chunk at a time.

use super::chunks::{Chunk, LinePosition, Unit};
use crate::cli::Failure;
use crate::cli::options::Care;
pub(super) use crate::storectl::data::batch::Trouble;
use crate::storectl::data::batch::{self, Ended};
use crate::storectl::data::collections::Fingerprints;
use crate::storectl::data::line::{Line, named};
use crate::storectl::data::lost;
use crate::storectl::shared::clock::RingClock;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use thrifty_client::client::{Client, ClientError, Done, Item, PutOptions, ScanOptions};
use thrifty_core::backup::restore::Replaces;
use thrifty_core::record::Version;
use thrifty_core::record::database::Database;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::convert::{self, Cursor};
use thrifty_wire::status;
use thrifty_wire::text::counted;

/// The numbers of lines by outcome.
#[derive(Serialize, Deserialize, Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Tally {
    /// Stored in the ring.
    pub(super) stored: u64,
    /// Left out because the value has expired.
    pub(super) expired: u64,
    /// Left out because the ring has the same or a newer version.
    pub(super) newer: u64,
    /// Those of `newer` for which the ring has another value.
    #[serde(skip)]
    pub(crate) differing: u64,
    /// Left out because the ring has the same value.
    #[serde(default)]
    pub(super) same: u64,
    /// Left out because the line is invalid, or the ring can't store the key as it is.
    pub(crate) broken: u64,
}

impl Tally {
    /// Adds another tally.
    pub(super) fn add(&mut self, other: &Tally) {
        self.stored += other.stored;
        self.expired += other.expired;
        self.newer += other.newer;
        self.differing += other.differing;
        self.same += other.same;
        self.broken += other.broken;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { stored, expired, newer, same, differing: _, broken: _ } = self;
        write!(f, "stored {}", counted(*stored, "key"))?;
        if *expired > 0 {
            write!(f, ", left out {expired} that {} expired", if *expired == 1 { "has" } else { "have" })?;
        }
        if *newer > 0 {
            write!(
                f,
                ", left out {newer} that {} not newer than in the ring",
                if *newer == 1 { "is" } else { "are" }
            )?;
        }
        if *same > 0 {
            write!(f, ", left out {same} that the ring has already")?;
        }
        Ok(())
    }
}

/// How an import stores its lines.
pub(super) struct Rules<'a> {
    pub(super) clock: RingClock,
    pub(super) replaces: Replaces,
    /// Whether it only counts what it would store.
    pub(super) is_dry_run: bool,
    /// The large collections of the backup that it restores.
    pub(super) fingerprints: &'a Fingerprints,
    /// Whether the pieces of a collection may have a member twice, as after a scan of Redis.
    pub(super) repeats_members: bool,
}

/// An error, with the number of its line.
type OnLine = (u64, ClientError);

/// The result of sending a chunk.
pub(super) struct Sent {
    /// Its lines, with their numbers.
    pub(super) lines: Vec<(u64, Line)>,
    /// The place after its last line, unless that is inside a collection.
    pub(super) end: Option<LinePosition>,
    pub(super) tally: Tally,
    /// The lowest consistency of its writes.
    pub(super) achieved: Option<Consistency>,
    /// Why the import ends with this chunk.
    pub(super) failure: Option<Failure>,
    /// Whether some lines of the chunk could not be stored.
    pub(super) failed: bool,
}

/// Stores a chunk, with retries.
pub(super) async fn send(
    client: &Client,
    (chunk, unit): (Chunk, Unit),
    rules: &Rules<'_>,
    trouble: &Trouble,
    care: &Care,
) -> Sent {
    let Chunk { lines, end, ends_inside, upload, broken, stop, left_out: _ } = chunk;
    let end = (!ends_inside).then_some(end);
    let mut tally = Tally { broken, ..Tally::default() };
    let stored = match (upload, &lines[..]) {
        (Some(upload), [(number, piece)]) => {
            upload.send(client, piece, rules, &mut tally).await.map_err(|error| (*number, error))
        }
        _ => store(client, &lines, rules, &mut tally, trouble).await,
    };
    let (achieved, failed) = match stored {
        Ok(achieved) => (achieved, None),
        Err((number, error)) => {
            let Failure { exit, message: why } = care.failure(error);
            let line = lines.iter().find(|(other, _)| *other == number);
            let message = match (unit, line.map(|(_, line)| Database::of(&line.key))) {
                (None, Some((database, key))) => format!("{}: {why}", named(database.number().into(), key)),
                _ => format!("{} {number}: {why}", unit.unwrap_or("key")),
            };
            (None, Some(Failure::new(exit, message)))
        }
    };
    Sent { lines, end, tally, achieved, failed: failed.is_some(), failure: failed.or(stop) }
}

async fn store(
    client: &Client,
    lines: &[(u64, Line)],
    &Rules { clock, replaces, is_dry_run, .. }: &Rules<'_>,
    tally: &mut Tally,
    trouble: &Trouble,
) -> Result<Option<Consistency>, OnLine> {
    let (lines, mut puts) = (one_for_each_key(lines, replaces, clock.now_ms(), tally), Vec::new());
    if replaces != Replaces::All {
        let gets = lines.iter().map(|(number, line)| (*number, Item::Get(line.key.clone()))).collect();
        for ((number, line), found) in lines.iter().zip(carried_out(client, gets, trouble).await?) {
            let is_exact = replaces == Replaces::Different;
            let condition = match found {
                Ended::Lost if !is_exact => {
                    lost_version(client, line, replaces).await.map_err(|error| (*number, error))?
                }
                Ended::Done(Done::Got(Some(found))) => {
                    let is_same = line.is(&found);
                    if !replaces.replaces(line.version, found.version, is_same) {
                        *(if is_exact { &mut tally.same } else { &mut tally.newer }) += 1;
                        tally.differing += u64::from(!is_same);
                        continue;
                    }
                    Condition::Version(found.version)
                }
                Ended::Large(version) if replaces.replaces(line.version, version, false) => {
                    Condition::Version(version)
                }
                Ended::Large(_) => {
                    tally.add(&Tally { newer: 1, differing: 1, ..Tally::default() });
                    continue;
                }
                _ => Condition::Absent,
            };
            puts.push((*number, put(line, (!is_exact).then_some(condition), clock.now_ms())));
        }
    } else {
        puts.extend(lines.iter().map(|(number, line)| (*number, put(line, None, clock.now_ms()))));
    }
    let all = puts.len();
    let puts: Vec<_> = puts.into_iter().filter_map(|(number, put)| Some((number, put?))).collect();
    tally.expired += (all - puts.len()) as u64;
    if is_dry_run {
        tally.stored += puts.len() as u64;
        return Ok(None);
    }
    let mut achieved = None;
    for ended in carried_out(client, puts, trouble).await? {
        match ended {
            Ended::Done(Done::Written(written)) => {
                tally.stored += 1;
                achieved = Some(achieved.map_or(written.consistency, |least| written.consistency.min(least)));
            }
            Ended::Done(Done::Got(_)) | Ended::Lost | Ended::Large(_) => {}
            Ended::Overtaken => tally.newer += 1,
        }
    }
    Ok(achieved)
}

/// Of lines with the same key, keeps the one whose value the ring has in the end, and counts the others. A batch
/// could not retry the requests of a key that it writes twice, because their order matters.
fn one_for_each_key<'a>(
    lines: &'a [(u64, Line)],
    replaces: Replaces,
    now_ms: u64,
    tally: &mut Tally,
) -> Vec<&'a (u64, Line)> {
    let rank = |(number, line): &(u64, Line)| {
        (line.version.filter(|_| matches!(replaces, Replaces::Older(_))), !line.has_expired(now_ms), *number)
    };
    let mut best = HashMap::new();
    for entry in lines {
        let best = best.entry(&entry.1.key).or_insert(rank(entry));
        *best = rank(entry).max(*best);
    }
    let (kept, others): (Vec<_>, Vec<_>) = lines.iter().partition(|entry| best[&entry.1.key] == rank(entry));
    for (_, line) in others {
        match replaces {
            _ if line.has_expired(now_ms) => tally.expired += 1,
            Replaces::Older(_) => tally.newer += 1,
            Replaces::All | Replaces::Different => tally.stored += 1,
        }
    }
    kept
}

/// The condition under which a line replaces a value that is lost. Fails if that could be newer, and a member that is
/// down may have a good copy.
pub(super) async fn lost_version(
    client: &Client,
    line: &Line,
    replaces: Replaces,
) -> Result<Condition, ClientError> {
    // A listing has the version. A key is the first one with itself as prefix, after the start of its segment.
    let page_token =
        convert::page_token_to(&Cursor { segment: client.layout().segment(&line.key), after: Bytes::new() });
    let options =
        ScanOptions { prefix: line.key.clone(), keys_only: true, limit: 1, page_token, local: None };
    let listed = client
        .scan(options)
        .include_large()
        .next()
        .await
        .transpose()?
        .filter(|listed| listed.key == line.key);
    let Some(version) = listed.map(|listed| listed.version) else { return Ok(Condition::Absent) };
    let may_be_newer = Some(version) != line.version && !replaces.replaces(line.version, version, false);
    match client.get(line.key.clone()).await {
        Err(lost) if lost.is_value_lost() && may_be_newer => give_up_newer(client, line, lost).await?,
        Err(error) if !error.is_value_lost() => return Err(error),
        Err(_) => {}
        // It was mended or replaced meanwhile.
        Ok(_) => return Ok(Condition::Absent),
    }
    Ok(Condition::Version(version))
}

/// The same for a collection of this version that has lost a page, and that the line would not replace otherwise.
pub(super) async fn lost_page(client: &Client, line: &Line, version: Version) -> Result<(), ClientError> {
    if Some(version) == line.version {
        return Ok(());
    }
    give_up_newer(client, line, ClientError::Refused(status::lost_value(&line.key, false))).await
}

/// Fails with `lost` unless all members are up.
async fn give_up_newer(client: &Client, line: &Line, lost: ClientError) -> Result<(), ClientError> {
    if client.status().await?.nodes.iter().any(|node| node.clock_ms.is_none()) {
        return Err(lost);
    }
    lost::report(&line.key, "it gets the value that was saved, which may be older");
    Ok(())
}

/// The request that stores a line if this condition holds; `None` if its value has expired by `now_ms`.
fn put(line: &Line, condition: Option<Condition>, now_ms: u64) -> Option<Item> {
    let ttl = match line.expires_at_ms {
        None => None,
        Some(at) => {
            // A node demands the time that is left, but takes the expiry, however far it is.
            let left = at.saturating_sub(now_ms).min(Ttl::MOST.as_millis() as u64);
            Some(Ttl::from_ms(left).ok()?.ending_at(Some(at)))
        }
    };
    let options =
        PutOptions { ttl, content_type: line.content_type.clone(), condition, ..PutOptions::default() };
    Some(Item::Put(line.key.clone(), line.value.clone(), options))
}

/// Carries out these requests, each with the number of its line.
async fn carried_out(
    client: &Client,
    items: Vec<(u64, Item)>,
    trouble: &Trouble,
) -> Result<Vec<Ended>, OnLine> {
    let (numbers, items): (Vec<_>, _) = items.into_iter().unzip();
    batch::carry_out(client, items, trouble).await.map_err(|(at, error)| (numbers[at], error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn line(expires_at_ms: Option<u64>) -> Line {
        Line { expires_at_ms, ..Line::new(0, "a".into(), "apple".into(), "text/plain").unwrap() }
    }

    #[test]
    fn of_lines_with_one_key_the_last_or_the_newest_is_stored() {
        let of = |hlc, line| Line { version: Some(Version { hlc, node: 1 }), ..line };
        let other = Line { key: "b".into(), ..line(None) };
        let lines = [(1, of(9, line(None))), (2, other), (3, of(5, line(None))), (4, of(7, line(Some(1))))];
        let check = |replaces, numbers: [u64; 2], others: Tally| {
            let mut tally = Tally::default();
            let kept: Vec<_> =
                one_for_each_key(&lines, replaces, NOW_MS, &mut tally).iter().map(|it| it.0).collect();
            assert_eq!((kept, tally), (numbers.into(), others));
        };
        check(Replaces::All, [2, 3], Tally { stored: 1, expired: 1, ..Tally::default() });
        check(Replaces::Older(u64::MAX), [1, 2], Tally { newer: 1, expired: 1, ..Tally::default() });
    }

    #[test]
    fn an_expiry_beyond_the_longest_time_to_live_is_kept() {
        let Some(Item::Put(_, _, options)) = put(&line(Some(u64::MAX)), None, NOW_MS) else {
            panic!("it has expired")
        };
        assert_eq!(options.ttl.and_then(Ttl::ends_at_ms), Some(u64::MAX));
    }

    #[test]
    fn a_value_is_stored_with_the_rest_of_its_time_to_live() {
        let ttl = |expires_at_ms| match put(&line(expires_at_ms), None, NOW_MS) {
            Some(Item::Put(_, _, options)) => Some(options.ttl.map(Ttl::as_ms)),
            _ => None,
        };
        assert_eq!(ttl(None), Some(None));
        assert_eq!((ttl(Some(0)), ttl(Some(NOW_MS))), (None, None));
        assert_eq!(ttl(Some(NOW_MS + 60_000)), Some(Some(60_000)));
        assert_eq!(ttl(Some(u64::MAX)), Some(Some(Ttl::MOST.as_millis() as u64)));
    }
}
