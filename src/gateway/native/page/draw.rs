//! The parts of the page as HTML.
//!
//! The script recognises a row by its `data-key`, so a selection in it survives when other rows come and go.

use super::can_be_typed;
use super::sampler::{Group, HISTORY, Point, Sample};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::core::ring::token::{Segment, Token};
use crate::gateway::activity::Activity;
use crate::gateway::json::{catching_up, id, replica_sets, state};
use crate::text::counted;
use crate::wire::location::{NodeState, NodeStatus};
use maud::{Markup, html};
use std::f64::consts::TAU;
use std::fmt::Write;
use std::time::Duration;

/// The most arcs of the circle. In a ring with more segments, each arc stands for several of them.
const MOST_ARCS: usize = 2048;

/// The radius of the circle, in a picture of 200 by 200.
const RADIUS: f64 = 82.0;

/// A plot shows whole minutes, at most as many as the history has.
const LONGEST_PLOT_MINUTES: f64 = HISTORY.as_secs_f64() / 60.0;

/// The size of a plot.
const PLOT: (f64, f64) = (300.0, 60.0);

/// The colour of a node. Successive ones differ clearly, also if there are many. None is red, which would look like
/// trouble.
fn colour(sample: &Sample, node: NodeId) -> String {
    let number = sample.colours.get(&node).copied().unwrap_or_default();
    format!("hsl({} 58% 52%)", 45 + (175 + number * 107) % 280)
}

/// The point on the circle after this part of it, from 0 to 1, starting at the top.
fn on_circle(part: f64, radius: f64) -> (f64, f64) {
    let (sin, cos) = (part * TAU).sin_cos();
    (100.0 + radius * sin, 100.0 - radius * cos)
}

/// The circle, in the colours of the nodes that answer for each segment first. Those that are away are pale.
pub(super) fn circle(sample: &Sample) -> Markup {
    let (layout, paths) = (&sample.layout, paths(&sample.layout));
    let is_away = |member: NodeId| {
        sample.seen.status.nodes.iter().any(|node| id(node) == member && node.clock_ms.is_none())
    };
    html! {
        svg viewBox="0 0 200 200" role="img" aria-label="The ring: which node answers first for each part of the keys" {
            @for (member, path) in layout.ids().zip(&paths) {
                path class=[is_away(member).then_some("away")] d=(path) fill="none" stroke=(colour(sample, member))
                    stroke-width="18" {}
            }
            text x="100" y="96" class="count" { (layout.members.len()) }
            text x="100" y="114" class="unit" { (if layout.members.len() == 1 { "node" } else { "nodes" }) }
        }
    }
}

/// The parts of the circle that belong to each member.
fn paths(layout: &Layout) -> Vec<String> {
    let arcs = layout.segments.get().min(MOST_ARCS);
    let first = |arc: usize| {
        let segment = Segment((arc * (layout.segments.get() / arcs)) as u16);
        layout.read_owners(segment).first().and_then(|id| layout.ids().position(|member| member == *id))
    };
    let mut paths = vec![String::new(); layout.members.len()];
    let mut begin = 0;
    while begin < arcs {
        let owner = first(begin);
        let end = (begin..arcs).find(|arc| first(*arc) != owner).unwrap_or(arcs);
        // A whole circle would end where it begins, and not be drawn.
        let middle = (begin + end) as f64 / 2.0;
        let [from, over, to] =
            [begin as f64, middle, end as f64].map(|arc| on_circle(arc / arcs as f64, RADIUS));
        if let Some(path) = owner.and_then(|owner| paths.get_mut(owner)) {
            let _never_fails = write!(
                path,
                "M{:.2} {:.2}A{RADIUS} {RADIUS} 0 0 1 {:.2} {:.2}A{RADIUS} {RADIUS} 0 0 1 {:.2} {:.2}",
                from.0, from.1, over.0, over.1, to.0, to.1
            );
        }
        begin = end;
    }
    paths
}

pub(super) fn rate(count: f64) -> String {
    if count > 0.0 && count < 10.0 { format!("{count:.1}") } else { thousands(count.round() as u64) }
}

fn thousands(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

pub(super) fn bytes(count: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (count.max(1).ilog2() / 10).min(units.len() as u32 - 1);
    let value = count as f64 / f64::from(1u32 << (10 * unit.min(3))) / if unit == 4 { 1024.0 } else { 1.0 };
    if unit == 0 { format!("{count} B") } else { format!("{value:.1} {}", units[unit as usize]) }
}

fn took(time: Option<Duration>) -> String {
    time.map_or("–".into(), |time| {
        let ms = time.as_secs_f64() * 1e3;
        match ms {
            ..10.0 => format!("{ms:.1} ms"),
            ..1000.0 => format!("{ms:.0} ms"),
            _ => format!("{:.1} s", ms / 1e3),
        }
    })
}

fn clock(node: &NodeStatus) -> String {
    match node.skew_ms {
        None => "?".into(),
        Some(-100..=100) => "right".into(),
        Some(ms) => format!("{:+.1} s", ms as f64 / 1e3),
    }
}

/// Gossip calls a node up for some seconds after it has stopped answering.
fn shown_state(node: &NodeStatus) -> &'static str {
    if node.state() == NodeState::Up && node.clock_ms.is_none() {
        return "unreachable";
    }
    state(node)
}

/// The segments that a node still has to copy, with the time left.
fn moving(node: &NodeStatus, activity: Option<&Activity>) -> Markup {
    let left = f64::from(node.to_pull.saturating_sub(node.pulled));
    let rate = activity.map_or(0.0, |activity| activity.pulled_per_s);
    html! {
        progress max=(node.to_pull) value=(node.pulled) aria-label="Segments copied" {}
        span { (node.pulled * 100 / node.to_pull.max(1)) " %" @if rate > 0.0 { ", " (format!("{:.0}", left / rate)) " s left" } }
    }
}

/// The table of the groups; nothing if there are none.
pub(super) fn groups(groups: &[&Group]) -> Markup {
    html! { @if !groups.is_empty() { div class="card" { table {
        caption { "Groups" }
        thead { tr {
            th scope="col" { "group" } th scope="col" class="text" { "holders, with their shards" }
            th scope="col" { "workers" } th scope="col" { "shards" }
            th scope="col" { "without a holder" } th scope="col" { "failing" }
        } }
        tbody { @for Group { summary: group, holders, more_holders, last_error } in groups { tr data-key=(group.name) {
            th scope="row" { a href={ "group?name=" (group.name) } { (group.name) } }
            td data-label="holders" class="text wraps" {
                @for (at, (name, shards)) in holders.iter().enumerate() {
                    @if at > 0 { ", " }
                    bdi { (name) } " " small { (shards) }
                }
                @if *more_holders > 0 { " and " (thousands(*more_holders as u64)) " more" }
                @if group.lost { "unknown: a disk has lost the state of this group" }
                @if let Some(error) = last_error {
                    br; small {
                        "last error, of shard " (error.shard) " at " bdi { (error.worker) } ": " bdi { (error.text) }
                    }
                }
            }
            @let count = |count: u32| if group.lost { "?".into() } else { thousands(count.into()) };
            td data-label="workers" { (count(group.workers)) }
            td data-label="shards" { (count(group.shards)) }
            td data-label="without a holder" { (count(group.without_holder)) }
            td data-label="failing" { (count(group.failing)) }
        } } }
    } } } }
}

/// Replaces that table while the groups can't be listed.
pub(super) fn unknown_groups() -> Markup {
    html! { section class="card" {
        h2 { "Groups" }
        p class="unknown" { "The groups and their holders are unknown, because this node can't list them now." }
    } }
}

/// The table of all nodes. `me` is the one that serves the page.
pub(super) fn nodes(sample: &Sample, me: NodeId) -> Markup {
    let all = &sample.seen.status.nodes;
    let total = |of: fn(&NodeStatus) -> Option<u64>| all.iter().filter_map(of).sum::<u64>();
    let ring = sample.history.back().map(|point| &point.activity);
    let watches = total(|node| Some(node.watches));
    let has_zones = all.iter().any(|node| !node.zone.is_empty());
    let has_logs = all.iter().any(|node| replica_sets(node).is_some());
    html! {
        table {
            caption { "Nodes" }
            thead { tr {
                th scope="col" { "node" }
                @if has_zones { th scope="col" class="text" { "zone" } }
                th scope="col" class="text" { "state" }
                @if has_logs { th scope="col" { "leads" } }
                th scope="col" { "keys" }
                th scope="col" { "size" } th scope="col" { "free" } th scope="col" { "requests/s" } th scope="col" { "p99" }
                th scope="col" { "clock" }
                @if watches > 0 { th scope="col" { "watches" } }
            } }
            tbody { @for node in all {
                @let activity = sample.nodes.get(&id(node));
                tr data-key=(id(node)) {
                    th scope="row" {
                        svg class="dot" viewBox="0 0 10 10" aria-hidden="true" {
                            circle cx="5" cy="5" r="5" fill=(colour(sample, id(node))) {}
                        }
                        (node.address)
                        " " small { (format!("{:.8}", id(node))) @if id(node) == me { ", this node" } }
                    }
                    @if has_zones { td data-label="zone" class="text" { bdi { (node.zone) } } }
                    td data-label="state" class={ "text " (shown_state(node)) } {
                        (shown_state(node))
                        @if node.full { ", full" }
                        @if let Some(left) = catching_up(node) {
                            ", catching up " small { (counted(left, "segment")) " left" }
                        }
                        @if node.to_pull > node.pulled { " " (moving(node, activity)) }
                    }
                    @if has_logs { td data-label="leads" {
                        (replica_sets(node).map_or("?".into(), |sets| counted(sets.led_segments, "segment")))
                    } }
                    td data-label="keys" { (node.keys.map_or("?".into(), thousands)) }
                    td data-label="size" { (node.bytes.map_or("?".into(), bytes)) }
                    td data-label="free" { (node.health.as_ref().and_then(|h| h.free_bytes).map_or("?".into(), bytes)) }
                    td data-label="requests/s" { (activity.map_or("–".into(), |done| rate(done.requests_per_s))) }
                    td data-label="p99" { (took(activity.and_then(|done| done.p99))) }
                    td data-label="clock" { (clock(node)) }
                    @if watches > 0 { td data-label="watches" {
                        @if node.clock_ms.is_some() { (thousands(node.watches)) } @else { "?" }
                    } }
                }
            } }
            @if all.len() > 1 { tfoot { tr {
                th scope="row" { "all copies together" } @if has_zones { td {} } td {} @if has_logs { td {} }
                td data-label="keys" { (thousands(total(|node| node.keys))) }
                td data-label="size" { (bytes(total(|node| node.bytes))) } td {}
                td data-label="requests/s" { (ring.map_or("–".into(), |done| rate(done.requests_per_s))) }
                td data-label="p99" { (took(ring.and_then(|done| done.p99))) } td {}
                @if watches > 0 { td data-label="watches" { (thousands(watches)) } }
            } } }
        }
    }
}

/// The top of an axis for values up to `most`: 1, 2 or 4 times a power of ten, so that half of it is round, too.
fn axis_top(most: f64) -> f64 {
    let power = 10_f64.powf(most.log10().floor());
    [1.0, 2.0, 4.0].map(|times| times * power).into_iter().find(|top| *top >= most).unwrap_or(10.0 * power)
}

/// A plot of one number over the last minutes. Its axis reaches at least `least_top`.
fn plot(
    sample: &Sample,
    name: &str,
    least_top: f64,
    shown: impl Fn(f64) -> String,
    value: fn(&Activity) -> Option<f64>,
) -> Markup {
    let (width, height) = PLOT;
    let level = |point: &Point| value(&point.activity).unwrap_or_default();
    let top = axis_top(sample.history.iter().map(level).fold(least_top, f64::max));
    let age = |point: &Point| sample.seen.at.saturating_duration_since(point.at).as_secs_f64();
    let minutes = (sample.history.front().map_or(0.0, age) / 60.0).ceil().clamp(1.0, LONGEST_PLOT_MINUTES);
    let x = |point: &Point| (width - age(point) / (minutes * 60.0) * width).max(0.0);
    let y = |point: &Point| height - level(point) / top * height;
    let line: String = sample.history.iter().map(|m| format!("{:.1},{:.1} ", x(m), y(m))).collect();
    let now = sample.history.back().and_then(|now| value(&now.activity)).map_or("–".into(), &shown);
    html! {
        figure {
            figcaption { (name) " " strong { (now) } }
            div class="axis values" aria-hidden="true" { span { (shown(top)) } span { (shown(top / 2.0)) } span { "0" } }
            svg viewBox={"0 0 " (width) " " (height)} preserveAspectRatio="none" role="img"
                aria-label={(name) " in the last " (minutes) " min, from 0 to " (shown(top)) ", now " (now)} {
                @for y in [0.0, height / 2.0] { line class="level" x1="0" x2=(width) y1=(y) y2=(y) {} }
                @for point in sample.history.iter().filter(|point| point.changed) {
                    line class="change" x1=(x(point)) x2=(x(point)) y1="0" y2=(height) {}
                }
                polyline points=(line.trim_end()) {}
            }
            div class="axis times" aria-hidden="true" {
                @for ago in (1..=minutes as u32).rev() { span { (ago) " min ago" } }
                span { "now" }
            }
        }
    }
}

/// The last minutes.
pub(super) fn history(sample: &Sample) -> Markup {
    let time = |seconds: f64| took(Some(Duration::from_secs_f64(seconds)));
    html! {
        (plot(sample, "requests per second", 2.0, rate, |activity| Some(activity.requests_per_s)))
        (plot(sample, "latency (p99)", 0.001, time, |activity| activity.p99.map(|p99| p99.as_secs_f64())))
        @if sample.history.iter().any(|point| point.changed) {
            small class="legend" { "a node joined, left or changed its state" }
        }
    }
}

/// The last changes of the ring.
pub(super) fn events(sample: &Sample) -> Markup {
    html! {
        @if sample.events.is_empty() { p { small { "This node has seen no member come, go or fail." } } }
        ol { @for (at, what) in &sample.events { li data-key=(what) { time { (ago(at.elapsed())) } " " (what) } } }
    }
}

pub(super) fn ago(time: Duration) -> String {
    match time.as_secs() {
        0..10 => "just now".into(),
        seconds @ 10..120 => format!("{} s ago", seconds / 10 * 10),
        seconds @ 120..7200 => format!("{} min ago", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h ago", seconds / 3600),
        seconds => format!("{} days ago", seconds / 86_400),
    }
}

/// A line on the circle at the token of a key.
pub(super) fn mark(key: &[u8]) -> Markup {
    let part = (Token::of(key).0 >> 64) as f64 / 2f64.powi(64);
    let ((x1, y1), (x2, y2)) = (on_circle(part, RADIUS - 14.0), on_circle(part, RADIUS + 14.0));
    html! { svg viewBox="0 0 200 200" aria-hidden="true" { line x1=(x1) y1=(y1) x2=(x2) y2=(y2) {} } }
}

/// Where a key lives.
pub(super) fn key(layout: &Layout, key: &[u8], address: impl Fn(NodeId) -> String) -> Markup {
    let token = Token::of(key);
    let segment = layout.segments.segment(token);
    html! {
        p {
            @if can_be_typed(key) { "It" } @else { "The key " code { (key.escape_ascii()) } }
            " belongs to these nodes, in segment " (segment.0) ":"
        }
        ol { @for owner in layout.read_owners(segment) { li { (address(owner)) } } }
        p { small { "Its token, the MD5 hash, is " code { (format!("{:032x}", token.0)) } } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;

    #[test]
    fn numbers_are_easy_to_read() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(thousands), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!(
            [0, 1023, 1536, 5 << 30, 3 << 40].map(bytes),
            ["0 B", "1023 B", "1.5 KiB", "5.0 GiB", "3.0 TiB"]
        );
        assert_eq!([0.0, 2.34, 12_345.6].map(rate), ["0", "2.3", "12,346"]);
    }

    #[test]
    fn an_axis_ends_at_a_round_number() {
        assert_eq!([2.0, 2.1, 7.0, 10.0, 459.0, 12_345.0].map(axis_top), [2.0, 4.0, 10.0, 10.0, 1e3, 2e4]);
    }

    #[test]
    #[ignore = "gate"]
    fn rings_of_any_size_can_be_drawn() {
        for (members, segments) in [(1, 1), (3, 1024), (300, 4096)] {
            let drawn = paths(&ring_of(members, 3, segments));
            let bytes: usize = drawn.iter().map(String::len).sum();
            assert_eq!(drawn.len(), members as usize);
            assert!(bytes < 300_000, "{bytes}");
        }
    }

    #[test]
    fn keys_are_only_shown_by_their_hash() {
        let drawn = key(&ring_of(3, 3, 8), b"<script>", |id| format!("<{id:.4}>")).into_string();
        assert!(!drawn.contains("<script>") && drawn.contains("&lt;0000&gt;"), "{drawn}");
    }
}
