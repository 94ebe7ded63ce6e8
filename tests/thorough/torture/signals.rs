//! Compares what a node tells its operator with [the truth](super::truth).
//!
//! Each check is one look, which the caller repeats because signals lag. A signal is true if it is between its values
//! in the worst and in the best case. Usually these are the same.

use super::machine::Machine;
use super::truth::{Case, State, Truth};
use crate::rig::Rig;
use crate::rig::http::{Answer, ask};
use std::fmt::Debug;
use thrifty::core::ring::token::Token;

/// A node whose signals are checked.
pub(super) struct Witness<'a> {
    rig: &'a Rig,
    machine: &'a Machine<'a>,
    /// The worst and the best case.
    cases: [Case<'a>; 2],
    may_any_be_full: bool,
    partly_cut_off: usize,
    may_have_broken_links: bool,
    has_bad_link: bool,
}

/// Looks at the node at a place. The error says what is false.
pub(super) fn look<T>(
    rig: &Rig,
    truth: &Truth<'_, '_>,
    place: usize,
    check: impl Fn(&Witness<'_>) -> Result<T, String>,
) -> Result<T, String> {
    let machine = &truth.ring.machines[place];
    let layout = rig.layout(&machine.address).ok_or("it tells no layout")?;
    let may_any_be_full = truth.ring.machines.iter().any(Machine::may_be_full);
    let (cases, partly_cut_off) = (truth.cases(place, &layout), truth.partly_cut_off(place));
    let (may_have_broken_links, has_bad_link) = (truth.may_have_broken_links(), truth.bad_link().is_some());
    let witness =
        Witness { rig, machine, cases, may_any_be_full, partly_cut_off, may_have_broken_links, has_bad_link };
    check(&witness).map_err(|why| {
        let members: Vec<_> = layout.members.iter().map(|member| member.address.to_string()).collect();
        let [worst, best] = witness.cases.map(|case| case.states);
        format!("{why}\nthe members {members:?} ({:?}) are between {worst:?} and {best:?}", layout.phase)
    })
}

impl<'a> Witness<'a> {
    /// The metrics of the alerts for outages and copies, and `/readyz`.
    pub(super) fn metrics_and_readiness(&self) -> Result<(), String> {
        let (metrics, [worst, best]) = (self.get("/metrics")?, &self.cases);
        let value = |name: &str| {
            let prefix = format!("thrifty_{name} ");
            let value = metrics.text().lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
            value.ok_or_else(|| format!("{prefix}is missing"))
        };
        let gauge = |name: &str, bounds: [usize; 2]| between(name, value(name)?, bounds);
        // Without this, a signal could pass only because the node has noticed nothing yet.
        gauge("members{state=\"down\"}", self.both(Case::unreachable))?;
        gauge("members_unreachable", [0, self.partly_cut_off])?;
        let cut_off = value("members_unreachable")?;
        gauge(
            "members_unknown",
            self.both(|it| if it.reaches_majority() { cut_off } else { it.unreachable() }),
        )?;
        // The programs of 0.5.0 don't have this metric.
        let has_broken_links =
            metrics.text().lines().any(|it| it.starts_with("thrifty_links_broken") && !it.ends_with(" 0"));
        between("a broken link", has_broken_links, [false, self.may_have_broken_links])?;
        gauge("segments", self.both(|it| it.layout.segments.get()))?;
        gauge("nodes_may_fail", self.both(Case::may_fail))?;
        gauge("segments_without_all_owners", self.both(Case::lacking))?;
        gauge("refuses_values", [self.machine.is_filled(), self.machine.may_be_full()].map(usize::from))?;
        gauge(
            "segments_without_quorum",
            [worst.without_quorum(State::Good), best.without_quorum(State::Full)],
        )?;
        let unwritable = value("segments_without_quorum")? + value("segments_without_room")?;
        between(
            "segments without quorum or room",
            unwritable,
            self.both(|it| it.without_quorum(State::Good)),
        )?;
        between("may_lose_zone", value("may_lose_zone").ok().map(|it| it == 1), self.may_lose_zone())?;

        let is_ready = |case: &Case<'_>, least| case.reaches_majority() || case.without_quorum(least) == 0;
        let ready = [is_ready(worst, State::Good), is_ready(best, State::Hangs)];
        gauge("ready", ready.map(usize::from))?;
        between("/readyz", self.get("/readyz")?.status == 200, ready)
    }

    pub(super) fn headline(&self) -> Result<(), String> {
        let page = self.get("/")?;
        let headline =
            page.text().split("<p class=\"headline ").nth(1).and_then(|it| it.split("</p>").next());
        let headline = headline.ok_or("the page has no headline")?;
        let may_fail = number_before(headline, " more may fail");
        between("red", headline.starts_with("bad"), self.has_outage())
            .and_then(|()| between("nodes that may fail", may_fail, self.both(Case::may_fail)))
            .and_then(|()| self.words(headline))
            .map_err(|why| format!("{why}, in the headline {headline}"))
    }

    /// `doctor` may ask any node, so it runs on this one's side of a cut. A bad link is only between nodes, so
    /// then it runs on the test's machine.
    pub(super) fn doctor(&self) -> Result<(), String> {
        let Machine { namespace, address, .. } = self.machine;
        let namespace = namespace.as_deref().filter(|_| !self.has_bad_link);
        let ran = self.rig.tool_in(namespace, "storectl", &["--peer", address, "doctor"], b"");
        let said = String::from_utf8_lossy(&ran.stdout);
        if !matches!(ran.code, Some(0 | 4)) {
            return Err(format!("doctor has failed: {}", ran.stderr));
        }
        self.findings(&said).map_err(|why| format!("{why}, in what doctor says:\n{said}"))
    }

    /// A client of this node can't read a key whose quorum is surely out of its reach.
    pub(super) fn outage_is_real(&self) -> Result<(), String> {
        let best = &self.cases[1];
        if best.without_quorum(State::Hangs) == 0 {
            return Ok(());
        }
        let segment = |key: &str| best.layout.segments.segment(Token::of(key.as_bytes()));
        let mut keys = (0..u32::MAX).map(|number| format!("p/{number}"));
        let key = keys.find(|key| best.spare(segment(key), State::Hangs) < 0).unwrap();
        between("the status of a read", self.get(&format!("/v1/kv/{key}"))?.status, [503, 504])
    }

    /// Whether its metrics say that all keys can be used. One such node keeps the alert for outages quiet.
    pub(super) fn promises_all_keys(&self) -> Result<bool, String> {
        let metrics = self.get("/metrics")?;
        let promise = ["thrifty_segments_without_quorum 0", "thrifty_segments_without_room 0"];
        Ok(promise.iter().all(|wanted| metrics.text().lines().any(|line| line == *wanted)))
    }

    fn findings(&self, said: &str) -> Result<(), String> {
        for (index, member) in self.cases[0].layout.members.iter().enumerate() {
            let words = format!("at {} does not answer", member.address);
            between(&words, said.contains(&words), self.both(|it| it.states[index] == State::Unreachable))?;
        }
        // While copies are missing, it names those instead.
        let may_fail = number_before(said, " node may fail") + number_before(said, " nodes may fail");
        between(
            "nodes that may fail",
            may_fail,
            self.both(|it| if it.lacking() > 0 { 0 } else { it.may_fail() }),
        )?;
        let is_safe = said.contains("any one zone may fail");
        between("a zone may be lost", is_safe, self.may_lose_zone().map(|it| it == Some(true)))?;
        // The finding about machines says what would happen.
        let facts: Vec<_> = said.lines().filter(|line| !line.contains("one machine")).collect();
        self.words(&facts.join("\n"))
    }

    /// What `doctor` and the headline both say.
    fn words(&self, said: &str) -> Result<(), String> {
        let has_outage = said.contains("segments have no quorum") || said.contains("take no new values");
        between("an outage", has_outage, self.has_outage())?;
        let lacks_copies = self.both(|it| it.lacking() + it.without_quorum(State::Good) > 0);
        between("missing copies", has_outage || said.contains("good copies"), lacks_copies)?;
        between("the advice to free space", said.contains("free some"), [false, self.may_any_be_full])
    }

    fn has_outage(&self) -> [bool; 2] {
        self.both(|it| it.without_quorum(State::Good) > 0)
    }

    /// `None` in a ring without zones.
    fn may_lose_zone(&self) -> [Option<bool>; 2] {
        self.both(|it| self.machine.has_zone.then(|| it.may_lose_zone()))
    }

    fn get(&self, path: &str) -> Result<Answer, String> {
        let answer = ask(&self.machine.address, &format!("GET {path}"), &["accept: text/html"], b"");
        answer.map_err(|why| format!("{path} fails: {why}"))
    }

    fn both<T>(&self, fact: impl Fn(&Case<'a>) -> T) -> [T; 2] {
        self.cases.each_ref().map(fact)
    }
}

fn between<T: Ord + Debug>(what: &str, said: T, mut bounds: [T; 2]) -> Result<(), String> {
    bounds.sort();
    match bounds[0] <= said && said <= bounds[1] {
        true => Ok(()),
        false => Err(format!("{what}: {said:?} is not within {bounds:?}")),
    }
}

/// The number before these words, or 0 without them.
fn number_before(text: &str, words: &str) -> usize {
    text.split_once(words).and_then(|(before, _)| before.rsplit(' ').next()?.parse().ok()).unwrap_or(0)
}
