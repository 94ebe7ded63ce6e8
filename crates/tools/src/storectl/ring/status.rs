//! `storectl status`: one line about the ring, and a table of its nodes.

use crate::cli::options::Care;
use crate::cli::{self, Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::keys::ls;
use crate::storectl::shared::target::Target;
use clap::Args;
use comfy_table::{Cell, CellAlignment, Color, Table, presets};
use std::io::IsTerminal;
use std::net::SocketAddr;
use thrifty_client::client::{ScanOptions, Scanned};
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_report::doctor::{
    SURVIVES_ZONE, optional_tls, outdated, shortage, unfinished_upgrade, zone_problems,
};
use thrifty_report::json::{self as told, from_median, id, phase, redundancy, state};
use thrifty_wire::convert;
use thrifty_wire::location::{NodeStatus, StatusResponse};
use thrifty_wire::text;
use thrifty_wire::text::counted;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl status
  storectl status --json | jq .may_lose
  storectl status --keys | less             also each key with the time of its last write, in UTC

A node's keys include those that have expired, and its bytes also the names of deleted keys, until the next
collection. `storectl ls | wc -l` counts exactly.

With --keys --json, the first line is the status. One line follows for each key, with key (key_base64 if
it is not UTF-8), version, written_at and expires_at_ms.

Exit codes: 0 all segments have a quorum, 2 wrong usage, 3 some have none (the first line says how many),
or no node answers. A full node counts in no quorum, unless all owners of the segment are up.")]
pub(crate) struct Status {
    /// Also list every key of the ring, as `ls` prints it, with the time of its last write
    #[arg(long)]
    keys: bool,

    #[command(flatten)]
    care: Care,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Status {
    /// Prints the state of the ring, and with `keys` also its keys.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = if self.keys { target.store(&self.care).await? } else { target.client().await? };
        let mut status = client.status().await?;
        from_median(&mut status.nodes);
        let layout = client.layout();
        let open = |address: &str| match address.parse::<SocketAddr>() {
            Ok(address) => !address.ip().is_loopback(),
            Err(_) => !address.starts_with("localhost:"),
        };
        if let Some(warning) = optional_tls(&status) {
            notice(TOOL, warning);
        } else if !target.connect.uses_tls() && status.nodes.iter().any(|node| open(&node.address)) {
            notice(
                TOOL,
                "this ring is NOT ENCRYPTED: anyone who can reach a node can read and change everything",
            );
        }
        match self.json {
            true => cli::print(told::status(&status, &layout))?,
            false => cli::print(report(&status, &layout))?,
        }
        if !self.json
            && std::io::stdout().is_terminal()
            && status.nodes.iter().any(|node| node.keys > Some(0))
        {
            cli::print("Until the next collection, keys include expired ones, and bytes also deleted ones.")?;
        }
        if self.keys {
            let line = |key: &Scanned| match self.json {
                true => ls::object(key).to_string(),
                false => format!("{}  {}", text::utc(key.version.wall_ms()), text::escape(&key.key)),
            };
            let options = ScanOptions { keys_only: true, ..ScanOptions::default() };
            let achieved = ls::list(client.scan(options), &self.care, u64::MAX, line).await?;
            self.care.must_be_complete(achieved)?;
        }
        match redundancy(&status, &layout).without_quorum {
            0 => Ok(()),
            _ if !layout.keeps_data => Err(Failure::new(
                Exit::Unavailable,
                "owners of some segments are down: others take over if a majority of the members is up",
            )),
            _ if status.nodes.iter().all(|node| node.clock_ms.is_some()) => Err(Failure::new(
                Exit::Unavailable,
                "some keys have no quorum, because their owners have lost data, are full, or their disks hang: \
                 `storectl doctor` says what to do",
            )),
            _ => Err(Failure::new(
                Exit::Unavailable,
                "some keys have no quorum: requests at QUORUM for them fail until more of their owners are up",
            )),
        }
    }
}

/// The headline, the table, and lines for upgrades, for missing copies, for zones and for nodes that leave.
fn report(status: &StatusResponse, layout: &Layout) -> String {
    let mut lines = vec![headline(status, layout), table(status).to_string()];
    lines.extend(status.nodes.iter().filter_map(outdated));
    lines.extend(unfinished_upgrade(status));
    lines.extend(shortage(status, layout));
    match zone_problems(status, layout) {
        Some(problems) if problems.is_empty() => lines.push(SURVIVES_ZONE.into()),
        problems => lines.extend(problems.into_iter().flatten()),
    }
    for node in &status.nodes {
        let sent = node.sent.filter(|sent| sent.all_bytes > 0).map(convert::sent);
        lines.extend(sent.map(|sent| format!("node {:.8} is leaving: {sent}", id(node))));
    }
    lines.join("\n")
}

/// An empty table in the style that all tools use.
pub(crate) fn fresh_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(header.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
    table
}

/// A summary of the ring's state in one line.
pub(crate) fn headline(status: &StatusResponse, layout: &Layout) -> String {
    let (stuck, short) = (redundancy(status, layout).without_quorum, layout.short());
    let nodes = counted(status.nodes.len(), "node");
    let replicas = told::replicas_in_words(layout);
    let mut line = format!(
        "ring {}: {nodes}, {replicas}, may lose {}",
        thrifty_wire::text::one_line(&status.ring),
        status.may_lose
    );
    let have = |n| if n == 1 { "has" } else { "have" };
    if stuck > 0 {
        line += &format!("; {stuck} of {} segments {} no quorum", status.segments, have(stuck));
    }
    if short > 0 {
        line += &format!("; {short} of {} segments {} too few owners", status.segments, have(short));
    }
    let full = status.nodes.iter().filter(|node| node.full).count();
    if full > 0 {
        line += &format!(
            "; {} no room for new values",
            if full == 1 { "1 node has".into() } else { format!("{full} nodes have") }
        );
    }
    let healing = status.nodes.iter().filter(|node| told::is_healing(node)).count();
    if healing > 0 {
        line += &format!(
            "; {} healing",
            if healing == 1 { "1 node is".into() } else { format!("{healing} nodes are") }
        );
    }
    let catching_up = status.nodes.iter().filter_map(told::catching_up).count();
    if catching_up > 0 {
        let is = if catching_up == 1 { "is" } else { "are" };
        line += &format!("; {} {is} catching up", counted(catching_up, "node"));
    }
    if phase(status) != Phase::Stable {
        let (phase, epoch, moving, least) =
            (phase(status).name(), status.epoch, status.moving, status.moving_least);
        line += &format!(
            " ({phase}, epoch {epoch}, copying {moving} segment replicas, the least possible {least})"
        );
    }
    line
}

fn table(status: &StatusResponse) -> Table {
    let moving = phase(status) != Phase::Stable || status.nodes.iter().any(|n| n.to_pull > 0);
    let mut header = vec!["node", "address", "state", "segments", "keys", "bytes", "last heard"];
    let has_logs = status.nodes.iter().any(|node| told::replica_sets(node).is_some());
    header.extend(has_logs.then_some("leads"));
    let catches_up = status.nodes.iter().any(|node| told::catching_up(node).is_some());
    header.extend(catches_up.then_some("catching up"));
    header.extend(moving.then_some("gathered"));
    let off = status.nodes.iter().any(|node| clock(node) != IN_TIME);
    header.extend(off.then_some("clock"));
    let cached = status.nodes.iter().any(|node| cache(node).is_some());
    header.extend(cached.then_some("cache"));
    let watched = status.nodes.iter().any(|node| node.watches > 0);
    header.extend(watched.then_some("watches"));
    let scrubs = status.nodes.iter().any(|node| disk(node, status.segments).is_some());
    header.extend(scrubs.then_some("disk"));
    let has_zones = status.nodes.iter().any(|node| !node.zone.is_empty());
    header.extend(has_zones.then_some("zone"));
    let has_names = status.nodes.iter().any(|node| !node.name.is_empty());
    header.extend(has_names.then_some("name"));
    let mut table = fresh_table(&header);
    for node in &status.nodes {
        let mut row = vec![
            Cell::new(format!("{:.8}", id(node))),
            Cell::new(&node.address),
            colored_state(node),
            right(node.segments.to_string()),
            right(node.keys.map_or("?".into(), |n| n.to_string())),
            right(node.bytes.map_or("?".into(), bytes)),
            right(node.last_heard_ms.map_or("never".into(), ago)),
        ];
        row.extend(has_logs.then(|| right(leads(node))));
        row.extend(catches_up.then(|| right(catching_up(node))));
        row.extend(moving.then(|| right(format!("{}/{}", node.pulled, node.to_pull))));
        row.extend(off.then(|| right(clock(node))));
        row.extend(cached.then(|| right(cache(node).unwrap_or("-".into()))));
        row.extend(watched.then(|| right(node.watches.to_string())));
        row.extend(scrubs.then(|| Cell::new(disk(node, status.segments).unwrap_or("-".into()))));
        row.extend(has_zones.then(|| Cell::new(text::one_line(&node.zone))));
        row.extend(has_names.then(|| Cell::new(text::one_line(&node.name))));
        table.add_row(row);
    }
    table
}

/// The state of a node, as a table cell.
pub(crate) fn colored_state(node: &NodeStatus) -> Cell {
    let color = match state(node) {
        "up" if !node.full && !told::is_healing(node) && !told::disk_hangs(node) => Color::Green,
        "down" => Color::Red,
        _ => Color::Yellow,
    };
    Cell::new(format!("{}{}", state(node), if node.full { ", full" } else { "" })).fg(color)
}

/// A number, as a table cell.
pub(crate) fn right(text: String) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

/// A number of bytes in a fitting unit.
pub(crate) fn bytes(count: u64) -> String {
    indicatif::BinaryBytes(count).to_string()
}

/// The segments whose sets a node leads.
fn leads(node: &NodeStatus) -> String {
    match told::replica_sets(node).map(|sets| sets.led_segments) {
        None => "?".into(),
        Some(0) => "-".into(),
        Some(segments) => counted(segments, "segment"),
    }
}

fn catching_up(node: &NodeStatus) -> String {
    told::catching_up(node).map_or("-".into(), |segments| format!("{} left", counted(segments, "segment")))
}

/// The hit rate of a node's cache; `None` if there were no reads for it.
fn cache(node: &NodeStatus) -> Option<String> {
    let (hits, misses) = (node.cache_hits?, node.cache_misses?);
    let all = hits.saturating_add(misses);
    (all > 0).then(|| format!("{}%", u128::from(hits) * 100 / u128::from(all)))
}

/// What a node knows about its disk; `None` if nothing yet.
fn disk(node: &NodeStatus, segments: u32) -> Option<String> {
    let disk = node.disk()?;
    if told::disk_hangs(node) {
        return Some("hangs".into());
    }
    if disk.lost_segments > 0 {
        return Some(format!("healing, {} left", counted(disk.lost_segments, "segment")));
    }
    if disk.damaged_values > 0 {
        return Some(counted(disk.damaged_values, "damaged value"));
    }
    if let Some(done) = disk.scrubbed_segments {
        return Some(format!("scrubbing, {done}/{segments}"));
    }
    let found =
        if disk.scrub_found > 0 { format!(", found {} damaged", disk.scrub_found) } else { String::new() };
    Some(format!("scrubbed {}{found}", ago(node.clock_ms?.saturating_sub(disk.scrubbed_at_ms?))))
}

/// What [`clock`] says of a clock that is right.
const IN_TIME: &str = "ok";

/// The state of a node's wall clock.
fn clock(node: &NodeStatus) -> String {
    let off = node.skew_ms.map_or("?".into(), skew);
    if node.clock_ignored { format!("{off}, ignored") } else { off }
}

/// How far a clock is off. Network delays alone can cause less than 100 ms, which counts as no difference.
fn skew(ms: i64) -> String {
    let seconds = ms as f64 / 1000.0;
    match ms.unsigned_abs() {
        0..100 => IN_TIME.into(),
        100..10_000 => format!("{seconds:+.1} s"),
        10_000..7_200_000 => format!("{seconds:+.0} s"),
        7_200_000..172_800_000 => format!("{:+.1} h", seconds / 3600.0),
        _ => format!("{:+.0} days", seconds / 86_400.0),
    }
}

/// A duration in the largest unit that still gives a number above one.
fn ago(ms: u64) -> String {
    match ms {
        0..1_000 => "now".into(),
        1_000..120_000 => format!("{} s ago", ms / 1_000),
        120_000..7_200_000 => format!("{} min ago", ms / 60_000),
        _ => format!("{} h ago", ms / 3_600_000),
    }
}
