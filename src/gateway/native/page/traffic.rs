//! The busiest keys and clients, and the last slow requests, as HTML.

use super::draw::{ago, bytes, rate};
use crate::wire::store::{Load, TrafficResponse};
use maud::{Markup, html};
use std::time::Duration;
use thrifty_report::words;

/// The most rows of each table.
const ROWS: usize = 5;

fn loads(caption: &str, what: &str, loads: &[Load], name: impl Fn(&Load) -> String) -> Markup {
    html! { div class="card" { table {
        caption { (caption) }
        thead { tr { th scope="col" { (what) } th scope="col" { "requests/s" } th scope="col" { "size/s" } } }
        tbody { @for load in loads.iter().take(ROWS) { tr {
            th scope="row" class="wraps" { bdi { (name(load)) } }
            td data-label="requests/s" { (rate(load.requests_per_s)) }
            td data-label="size/s" { (bytes(load.bytes_per_s as u64)) }
        } } }
    } } }
}

/// Nothing if the ring is idle, and no request was slow.
pub(super) fn draw(traffic: &TrafficResponse) -> Markup {
    html! {
        @if !(traffic.keys.is_empty() && traffic.clients.is_empty()) { div class="grid halves" {
            (loads("The busiest keys", "key", &traffic.keys, |it| words::key(&it.key)))
            (loads("The busiest clients", "client", &traffic.clients, |it| words::client(&it.client, &it.user)))
        } }
        @if !traffic.slow.is_empty() { div class="card" { table {
            caption { "The last slow and failed requests" }
            thead { tr {
                @for name in ["request", "when", "node", "from"] { th scope="col" class="text" { (name) } }
                th scope="col" { "took" } th scope="col" class="text" { "why" }
            } }
            tbody { @for slow in traffic.slow.iter().take(ROWS) { tr {
                th scope="row" class="wraps" { (words::name(slow)) " " bdi { (words::keys(slow)) } }
                @let age = Duration::from_millis(traffic.now_ms.saturating_sub(slow.at_ms));
                td data-label="when" class="text" { (ago(age)) }
                td data-label="node" class="text" { (slow.node) }
                td data-label="from" class="text" { (words::sender(slow)) }
                td data-label="took" { (words::ms(slow.took_us)) }
                td data-label="why" class="text wraps" { bdi { (words::why(slow)) } }
            } } }
        } } }
    }
}
