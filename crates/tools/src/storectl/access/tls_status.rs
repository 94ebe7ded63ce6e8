//! `storectl tls status`: guides an operator through the [steps](TlsMode) that turn TLS on or off.

use super::user;
use crate::cli::{self, Exit, Failure};
use crate::storectl::ring::status::fresh_table;
use crate::storectl::shared::target::Target;
use clap::Args;
use std::collections::BTreeMap;
use thrifty_core::ring::tls_mode::TlsMode;
use thrifty_report::doctor::tls_mode;
use thrifty_report::json::id;
use thrifty_wire::location::{NodeStatus, ProbeRequest, StatusResponse};
use thrifty_wire::text::one_line;
use thrifty_wire::{channel, tls};

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl tls status                              at first
  storectl tls status --tls certs/admin            once all nodes accept TLS
  storectl tls status --tls certs/admin --back     to turn TLS off again

A running ring turns TLS on with three rolling restarts: with --tls-mode accept, then prefer, then require.

Exit codes: 0 ok, 2 wrong usage, 3 a member does not answer or has a wrong certificate, so no step is safe.")]
pub(crate) struct TlsStatus {
    /// Name the next step towards a ring without TLS
    #[arg(long)]
    back: bool,
}

impl TlsStatus {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        let StatusResponse { nodes, may_lose, .. } = client.status().await?;
        cli::print(members(&nodes))?;
        if let Some(node) = nodes.iter().find(|node| tls_mode(node).is_none()) {
            return Err(match node.clock_ms {
                Some(_) => no_step(node, "doesn't tell its mode: upgrade all nodes first"),
                None => no_step(node, "does not answer: start it, or see in its log why it waits"),
            });
        }
        let goal = if self.back { TlsMode::Off } else { TlsMode::Require };
        let Some(next) = TlsMode::next_step(nodes.iter().filter_map(tls_mode), goal) else {
            return cli::print(if self.back { "No node uses TLS." } else { "All nodes require TLS." });
        };
        if !self.back && next == TlsMode::Prefer {
            check_certificates(target, &nodes).await?;
        }
        if nodes.iter().filter_map(tls_mode).any(TlsMode::accepts_both) {
            cli::print(clients(&nodes, self.back))?;
            if target.connect.uses_tls() == self.back {
                cli::print("This tool is one of them.")?;
            }
        }
        if next == TlsMode::Require {
            cli::print(
                "\nAnybody could join this ring or add users so far. Review the members above, and these users. Remove \
                 those that you don't know. Look again after this step, with `storectl user ls`:",
            )?;
            user::list(&user::read(&client).await?, false)?;
            cli::print(
                "\nThe ports of --gate stay open without TLS, and their clients are not listed here.",
            )?;
        }
        if self.back {
            cli::print(
                "\nWARNING: users stop counting with the first restart: a client without TLS may do everything.",
            )?;
        }
        if may_lose == 0 {
            cli::print(
                "\nWARNING: the ring may lose no node now, so requests can fail during a restart: see `storectl doctor`.",
            )?;
        }
        let is_behind =
            |node: &&NodeStatus| tls_mode(node).is_some_and(|it| it.distance(goal) > next.distance(goal));
        let behind: Vec<_> = nodes.iter().filter(is_behind).map(|node| &*node.address).collect();
        cli::print(format!(
            "\nNext step: restart these nodes one at a time {}: {}",
            options(next),
            behind.join(", ")
        ))
    }
}

fn no_step(node: &NodeStatus, why: &str) -> Failure {
    Failure::new(Exit::Unavailable, format!("no step is safe, because the node at {} {why}", node.address))
}

/// Calls each member with TLS. So far they have not, so a certificate of another CA would show only as an outage.
async fn check_certificates(target: &Target, nodes: &[NodeStatus]) -> Result<(), Failure> {
    let Some(certificate) = target.connect.tls()? else {
        let why =
            "the certificates of the nodes have to be checked before the next step: add --tls DIR/admin";
        return Err(Failure::new(Exit::Usage, why));
    };
    for node in nodes {
        let address =
            node.address.parse().map_err(|why| no_step(node, &format!("has an invalid address: {why}")))?;
        if let Err(status) = channel::probe(&address, Some(&certificate), ProbeRequest::default()).await {
            let why = match tls::why_failed(&status) {
                Some(why) => format!("{why}. Restart it with certificates of the same CA as the others"),
                None => format!("{}. Run this where it reaches every member", status.message()),
            };
            return Err(no_step(node, &format!("can't be called with TLS: {why}")));
        }
    }
    Ok(())
}

fn members(nodes: &[NodeStatus]) -> String {
    let mut table = fresh_table(&["node", "address", "TLS mode"]);
    for node in nodes {
        table.add_row([
            format!("{:.8}", id(node)).as_str(),
            &node.address,
            tls_mode(node).map_or("unknown", TlsMode::name),
        ]);
    }
    table.to_string()
}

/// The clients that the last step would lock out.
fn clients(nodes: &[NodeStatus], uses_tls: bool) -> String {
    let mut latest = BTreeMap::new();
    let all = nodes.iter().flat_map(|node| &node.health).flat_map(|health| &health.clients);
    for client in all.filter(|client| client.uses_tls == uses_tls) {
        let gone_ms = latest.entry((&client.host, &client.protocol)).or_insert(client.gone_ms);
        *gone_ms = client.gone_ms.min(*gone_ms);
    }
    let how = if uses_tls { "with TLS" } else { "without TLS" };
    if latest.is_empty() {
        return format!("\nNo client has come {how} to a node that accepts both, since its start.");
    }
    let mut table = fresh_table(&["client", "protocol", "connected"]);
    for ((host, protocol), gone_ms) in latest {
        let when = gone_ms.map_or("now".into(), |ms| format!("{} s ago", ms / 1000));
        table.add_row([one_line(host), one_line(protocol), when]);
    }
    format!(
        "\nThese clients have come {how}. Change them once all nodes accept both, or the last step locks them out:\n{table}"
    )
}

fn options(mode: TlsMode) -> String {
    match mode {
        TlsMode::Off => "without --tls and --tls-mode".into(),
        TlsMode::Require => "with --tls DIR, and without --tls-mode and --insecure".into(),
        _ => format!("with --tls DIR --tls-mode {} --insecure", mode.name()),
    }
}
