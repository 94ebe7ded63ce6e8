//! The metrics of a node, for Prometheus.
//!
//! Each metric is defined in [`text`], and computed there when Prometheus asks for it. In between it costs nothing,
//! except for the counters that it reads. Names and units follow the conventions of Prometheus.

mod sets;

use crate::core::accounts::Purpose;
use crate::core::request::latency::{BUCKETS, upper_bound};
use crate::core::ring::census::{Census, Redundancy, Reroutes};
use crate::core::ring::layout::{Layout, Phase};
use crate::location::access::Access;
use crate::location::{Holdings, Location, Progress, SegmentHost};
use crate::store::Store;
use crate::store::counters::Timings;
use crate::wire::group::GroupSummary;
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The MIME type of [`text`].
pub(crate) const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Labels of a value: names and values.
type Labels<'a, const N: usize> = [(&'a str, &'a str); N];

/// The metrics that were defined so far.
#[derive(Default)]
struct Metrics(Vec<MetricFamily>);

impl Metrics {
    fn add(&mut self, kind: MetricType, name: &str, help: &str, values: Vec<Metric>) {
        // The encoder refuses a metric without values.
        if !values.is_empty() {
            let mut family = MetricFamily::default();
            family.set_name(format!("thrifty_{name}"));
            family.set_help(help.into());
            family.set_field_type(kind);
            family.set_metric(values);
            self.0.push(family);
        }
    }

    /// A value that can go up and down. Without a value, there is no such metric.
    fn gauge(&mut self, name: &str, help: &str, value: impl Into<Option<f64>>) {
        self.gauges(name, help, value.into().map(|value| ([], value)));
    }

    fn gauges<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a, N>, f64)>,
    ) {
        let values = values.into_iter().map(|(labels, value)| {
            let (mut metric, mut gauge) = (labeled(labels), Gauge::default());
            gauge.set_value(value);
            metric.set_gauge(gauge);
            metric
        });
        self.add(MetricType::GAUGE, name, help, values.collect());
    }

    /// A number that only grows.
    fn counter(&mut self, name: &str, help: &str, value: Option<u64>) {
        let value = value.map(|value| {
            let (mut metric, mut counter) = (labeled([]), Counter::default());
            counter.set_value(value as f64);
            metric.set_counter(counter);
            metric
        });
        self.add(MetricType::COUNTER, name, help, value.into_iter().collect());
    }

    fn durations<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a, N>, &'a Timings)>,
    ) {
        let values = values.into_iter().map(|(labels, timings)| {
            let mut metric = labeled(labels);
            metric.set_histogram(histogram(timings.counts(), timings.sum()));
            metric
        });
        self.add(MetricType::HISTOGRAM, name, help, values.collect());
    }
}

fn labeled<const N: usize>(labels: Labels<'_, N>) -> Metric {
    let pair = |(name, value): (&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.into());
        pair.set_value(value.into());
        pair
    };
    Metric::from_label(labels.into_iter().map(pair).collect())
}

/// Has one bucket for each doubling from 64 µs to 67 s. The counters have four times as many.
fn histogram(counts: impl Iterator<Item = u64>, sum: Duration) -> Histogram {
    const SHORTEST: Duration = Duration::from_micros(64);
    const LONGEST: Duration = Duration::from_micros(1 << 26);
    let (mut count, mut buckets) = (0, Vec::new());
    for (bucket, more) in (0..BUCKETS).zip(counts) {
        count += more;
        let bound = upper_bound(bucket);
        if bound.as_micros().is_power_of_two() && (SHORTEST..=LONGEST).contains(&bound) {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound.as_secs_f64());
            bucket.set_cumulative_count(count);
            buckets.push(bucket);
        }
    }
    let mut histogram = Histogram::default();
    histogram.set_sample_count(count);
    histogram.set_sample_sum(sum.as_secs_f64());
    histogram.set_bucket(buckets);
    histogram
}

fn flag(set: bool) -> f64 {
    f64::from(u8::from(set))
}

/// All metrics, in the text format of Prometheus. `store` is `None` on a node of the location service.
pub(crate) fn text(
    location: &Location,
    store: Option<&Store>,
    access: &Access,
) -> Result<String, prometheus::Error> {
    let mut all = Metrics::default();
    all.of_node(location);
    if let Some(layout) = location.layout() {
        all.of_ring(location, &layout);
    }
    if let Some(store) = store {
        all.of_requests(store);
        all.of_watches(store);
        all.of_redis(store);
        all.of_groups(store, access);
        all.of_disk(store);
        all.of_damage(store);
        all.of_sweeps(store);
    }
    if let Some(signals) = store.and_then(SegmentHost::signals) {
        all.of_sets(&signals);
    }
    all.of_data(store.and_then(SegmentHost::holdings));
    TextEncoder::new().encode_to_string(&all.0)
}

impl Metrics {
    /// The state of this node.
    fn of_node(&mut self, location: &Location) {
        self.gauges(
            "build_info",
            "Always 1. The label has the version of the program.",
            [([("version", env!("CARGO_PKG_VERSION"))], 1.0)],
        );
        self.gauge(
            "ready",
            "Whether the node is ready for requests, like /readyz.",
            flag(location.readiness().is_ok()),
        );
        let progress = location.progress();
        let segments = |of: fn(&Progress) -> &AtomicU64| {
            progress.as_deref().map_or(0.0, |progress| of(progress).load(Ordering::Relaxed) as f64)
        };
        self.gauge(
            "handoff_segments",
            "Segments that this node has to copy from other nodes while the ring changes.",
            segments(|progress| &progress.total),
        );
        self.gauge(
            "handoff_segments_done",
            "Those of thrifty_handoff_segments that it has copied already.",
            segments(|progress| &progress.done),
        );
        self.gauge(
            "clock_ahead_seconds",
            "How far this machine's clock is ahead of the median of the other members. Negative if it is behind.",
            location.clocks().ahead_of_others_ms().map(|ms| ms as f64 / 1e3),
        );

        self.gauge(
            "certificate_expires_soon",
            "Whether this node's certificate or its ca.crt expires within 30 days. Only with TLS.",
            location.certificate().map(|tls| flag(tls.expires_soon())),
        );
        self.gauges(
            "tls_mode",
            "1 for this node's mode: off, accept, prefer or require. Only the last one protects keys.",
            [([("mode", location.tls_mode().name())], 1.0)],
        );
    }

    /// The ring, as this node sees it.
    fn of_ring(&mut self, location: &Location, layout: &Layout) {
        let census = location.confirmed_census(layout);
        let (suspect, down) = (census.silent.len(), census.down.len());
        let up = layout.members.len().saturating_sub(suspect + down);
        let members = [("up", up), ("suspect", suspect), ("down", down)];
        self.gauges(
            "members",
            "Members of the ring.",
            members.map(|(state, count)| ([("state", state)], count as f64)),
        );
        let Redundancy { may_lose, without_quorum, without_room, lacking, unknown, .. } =
            census.redundancy(layout);
        self.gauge(
            "members_unknown",
            "Members whose state this node doesn't know. Their copies count as missing.",
            unknown as f64,
        );
        self.gauge(
            "members_unreachable",
            "Members that this node can't reach, although they are not down.",
            location.vitals().unreachable.len() as f64,
        );
        self.of_links(location, &census);
        self.gauge(
            "nodes_may_fail",
            "How many more nodes may fail, in the worst case, before some keys have no quorum.",
            may_lose as f64,
        );
        self.gauge(
            "may_lose_zone",
            "Whether all keys would keep a quorum after the loss of any one zone. Only in a ring with zones.",
            census.may_lose_zone(layout).map(flag),
        );
        self.gauge("segments", "Segments of which the ring consists.", layout.segments.get() as f64);
        self.gauge(
            "segments_without_all_owners",
            "Segments with fewer good copies than replicas: an owner is missing, is down or full, heals, or its disk hangs.",
            lacking as f64,
        );
        self.gauge(
            "segments_without_quorum",
            "Segments whose keys can't be written, because too few of their copies are good.",
            without_quorum as f64,
        );
        self.gauge(
            "segments_without_room",
            "Segments that take no new values, only because too many of their owners are full.",
            without_room as f64,
        );
        let owned = layout.ids().zip(layout.shares()).find(|(id, _)| *id == location.me());
        self.gauge(
            "segments_owned",
            "Segments that this node owns, or will own after the current change of the ring.",
            owned.map(|(_, segments)| segments as f64),
        );
        self.gauge(
            "layout_epoch",
            "The number of the installed layout. It grows when the ring changes.",
            layout.epoch as f64,
        );
        self.gauge(
            "ring_changing",
            "Whether segments are moving to other nodes.",
            flag(layout.phase != Phase::Stable),
        );
    }

    /// The slow and broken links, as this node sees them.
    fn of_links(&mut self, location: &Location, census: &Census) {
        let links = location.vitals().links.unwrap_or_default();
        let slowest = links.slow.iter().filter(|(to, _)| !census.down.contains(to)).map(|(_, it)| *it).max();
        self.gauge(
            "link_round_trip_seconds",
            "The round trip of this node's slowest link, up to 1. It is 0 below 10 ms, and follows only large changes.",
            slowest.unwrap_or_default().as_secs_f64(),
        );
        // The metrics of the member at fault may not pass its link, so the others name it, too.
        let mut broken = census.broken_links();
        broken.entry(location.me()).or_default();
        let broken = Vec::from_iter(
            broken.iter().filter_map(|(id, others)| Some((location.address_of(*id)?, others.len()))),
        );
        self.gauges(
            "links_broken",
            "Links that carry gossip but no records, by the address of the member at fault: the end that has more of them.",
            broken.iter().map(|(address, count)| ([("member", address.as_str())], *count as f64)),
        );
        let Reroutes { passed_over, changes, .. } = location.reroutes().clone();
        self.gauge(
            "segments_rerouted",
            "Segments whose first owner may not lead, because its links are slow or broken.",
            passed_over.values().sum::<usize>() as f64,
        );
        self.gauge(
            "segments_ceded",
            "Those of thrifty_segments_rerouted whose first owner is this node. So its own links are at fault.",
            passed_over.get(&location.me()).copied().unwrap_or(0) as f64,
        );
        self.counter(
            "reroutings_total",
            "Changes of the nodes that may not lead because of slow or broken links.",
            Some(changes),
        );
    }

    /// The groups that have clients at this node, as far as the user may read them.
    fn of_groups(&mut self, store: &Store, access: &Access) {
        let groups = store.groups.managed(access);
        let each = |value: fn(&GroupSummary, usize) -> f64| {
            groups.iter().map(move |(group, here)| ([("group", group.name.as_str())], value(group, *here)))
        };
        self.gauges(
            "group_workers",
            "Workers of a group that have a lease.",
            each(|it, _| it.workers.into()),
        );
        self.gauges(
            "group_workers_here",
            "Workers of a group that use this node.",
            each(|_, here| here as f64),
        );
        self.gauges("group_shards", "Shards of a group.", each(|it, _| it.shards.into()));
        self.gauges(
            "group_shards_without_holder",
            "Shards of a group that no worker holds.",
            each(|it, _| it.without_holder.into()),
        );
        self.gauges(
            "group_shards_failing",
            "Shards of a group whose work keeps failing.",
            each(|it, _| it.failing.into()),
        );
    }

    /// Pub/sub, and the structures of Redis.
    fn of_redis(&mut self, store: &Store) {
        let (pubsub, (subscribers, cut_off)) = (&store.redis.pubsub, store.redis.pubsub.counts());
        self.gauge(
            "subscribers",
            "Connections of Redis that have subscribed to channels.",
            subscribers as f64,
        );
        self.counter(
            "subscribers_cut_off_total",
            "Subscribers that were disconnected because they were slow, or may have missed a message.",
            Some(cut_off),
        );
        self.counter(
            "published_messages_total",
            "Messages that clients have published at this node.",
            Some(pubsub.published.load(Ordering::Relaxed)),
        );
    }

    /// The watches of keys.
    fn of_watches(&mut self, store: &Store) {
        let watches = &store.watches;
        self.gauge("watches", "Watches of keys that this node serves.", watches.count.held() as f64);
        self.gauge(
            "watch_memory_bytes",
            "Memory in which these watches remember their keys, and for the unread messages of subscribers.",
            store.requests.budget.held_for(Purpose::Watches) as f64,
        );
        self.counter(
            "watch_events_total",
            "Events that watches have sent.",
            Some(watches.events.load(Ordering::Relaxed)),
        );
        self.counter(
            "watches_cut_off_total",
            "Watches that ended because of a slow client, too few owners, or too many keys.",
            Some(watches.cut_off.load(Ordering::Relaxed)),
        );
        let logged =
            store.owner.replica().ok().and_then(|replica| Some(replica.change_log().as_ref()?.bytes()));
        self.gauge(
            "change_log_bytes",
            "Memory for the latest changes of this node's keys. It is 0 while no client watches any of them.",
            logged.unwrap_or(0) as f64,
        );
    }

    /// Clients' requests.
    fn of_requests(&mut self, store: &Store) {
        let requests = &store.requests;
        self.durations(
            "request_duration_seconds",
            "How long requests took that this node coordinated, without reads from the cache. A refused one failed and \
             changed nothing. An unknown one may have been carried out or not.",
            requests.counters.requests().map(|([kind, consistency, outcome], timings)| {
                ([("kind", kind), ("consistency", consistency), ("outcome", outcome)], timings)
            }),
        );
        self.gauge(
            "requests_in_progress",
            "Clients' requests that were accepted and have not ended.",
            requests.in_flight() as f64,
        );
        self.counter(
            "requests_rejected_total",
            "Requests that were refused, because the node was overloaded.",
            Some(requests.refused.load(Ordering::Relaxed)),
        );
        self.gauge(
            "request_memory_bytes",
            "Memory that requests, their answers and transactions take now.",
            requests.budget.held().saturating_sub(requests.budget.held_for(Purpose::Watches)) as f64,
        );
        self.gauge(
            "request_memory_limit_bytes",
            "The most memory that these and the watches may take together.",
            requests.budget.most() as f64,
        );
    }

    /// Writing, free space, backups and copies.
    fn of_disk(&mut self, store: &Store) {
        let committer = store.owner.committer().ok();
        self.durations(
            "sync_duration_seconds",
            "How long it took to make a batch of writes durable.",
            committer.map(|committer| ([], &committer.watchdog().syncs)),
        );
        // The space was checked before there was a committer.
        let space = committer.and_then(|_| store.owner.space.last_seen());
        self.gauge(
            "free_bytes",
            "Free space for data, on the disk or in memory.",
            space.map(|(free, _)| free as f64),
        );
        self.gauge(
            "reserve_bytes",
            "New values are refused while less space than this is free.",
            space.map(|(_, reserve)| reserve as f64),
        );
        self.gauge(
            "backup_timestamp_seconds",
            "When the last complete backup began that the node has heard of.",
            store.backed_up_at_ms().map(|ms| ms as f64 / 1e3),
        );
        self.counter(
            "repaired_keys_total",
            "Keys that this node lacked, and has copied from other owners.",
            store.owner.replica().ok().map(|replica| replica.copied_keys()),
        );
    }

    /// The pages of large collections.
    fn of_sweeps(&mut self, store: &Store) {
        let backlog = store.upkeep.sweeps.backlog();
        self.gauge(
            "sweep_backlog",
            "Large collections, also deleted ones, whose unused pages this node still has to delete.",
            backlog.trees as f64,
        );
        self.gauge(
            "sweeps_failing",
            "Sweeps of large collections that have failed three times in a row.",
            backlog.failing as f64,
        );
        self.gauge(
            "damaged_collections",
            "Large collections of which this node knows that they have lost a page, up to 64.",
            store.upkeep.damaged_collections.lock().len() as f64,
        );
    }

    /// Scrubs, and what they find.
    fn of_damage(&mut self, store: &Store) {
        let Some(disk) = store.disk() else { return };
        self.gauge(
            "lost_segments",
            "Segments whose records were damaged, and that the node still has to copy from other owners.",
            disk.lost_segments as f64,
        );
        let vitals = store.vitals();
        self.gauge(
            "healing_stuck",
            "Whether the node can't copy its lost segments without help.",
            flag(vitals.is_stuck),
        );
        self.gauge(
            "disk_hangs",
            "Whether a write has waited for the disk for seconds.",
            flag(vitals.disk_hangs),
        );
        self.gauge("damaged_values", "Values that are known to be damaged now.", disk.damaged_values as f64);
        self.counter(
            "mended_values_total",
            "Damaged values that were copied from other owners.",
            Some(store.upkeep.values_mended.load(Ordering::Relaxed)),
        );
        self.gauge(
            "scrub_end_timestamp_seconds",
            "When the node last finished reading all its data.",
            disk.scrubbed_at_ms.map(|ms| ms as f64 / 1e3),
        );
        self.gauge(
            "scrub_found_values",
            "Damaged values that the last scrub found.",
            disk.scrub_found as f64,
        );
        self.gauge(
            "scrub_interval_seconds",
            "The time from the end of one scrub to the next.",
            store.ring.location().scrub_every().as_secs_f64(),
        );
    }

    /// What the node holds, and its cache.
    fn of_data(&mut self, holdings: Option<Holdings>) {
        self.gauge(
            "keys",
            "Keys that this node holds, with expired ones until they are collected.",
            holdings.map(|held| held.keys as f64),
        );
        self.gauge(
            "data_bytes",
            "The size of the keys and values that this node holds.",
            holdings.map(|held| held.bytes as f64),
        );
        self.gauge(
            "refuses_values",
            "Whether the node refuses new values because it lacks space.",
            holdings.map(|held| flag(held.full)),
        );
        self.counter(
            "cache_hits_total",
            "Reads at ONE that were answered from the cache.",
            holdings.and_then(|held| held.cache_hits),
        );
        self.counter(
            "cache_misses_total",
            "Reads at ONE that the cache could not answer.",
            holdings.and_then(|held| held.cache_misses),
        );
    }
}
