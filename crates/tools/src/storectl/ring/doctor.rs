//! `storectl doctor`: looks for what will cause trouble later.

use super::traffic;
use crate::cli::{self, Exit, Failure};
use crate::storectl::shared::target::{Target, two_rings};
use clap::Args;
use serde_json::json;
use thrifty_core::ring::layout::Kind;
use thrifty_report::doctor::{Finding, examine, hints, traffic_hints};
use thrifty_report::json::from_median;
use thrifty_wire::MOST_SLOW;
use thrifty_wire::text::now_ms;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl doctor
  storectl doctor --json | jq '.[] | select(.ok | not)'

It checks whether nodes are up, clocks, disks, limits for open files, certificates, whether all peers are of one
ring, and whether one machine has too many copies of some keys. It also names hot keys, clients with huge values, slow
requests, and the commands of Redis that clients have sent in vain.

Exit codes: 0 all is well, 2 wrong usage, 3 no node answers, 4 something needs your attention.")]
pub(crate) struct Doctor {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Doctor {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        let mut status = client.status().await?;
        from_median(&mut status.nodes);
        let mut found = examine(&status, &client.layout(), now_ms());
        // The nodes don't know the certificate that this program uses.
        let own = target.connect.tls()?.and_then(|own| own.expiry_warning());
        found.extend(own.map(|why| Finding { ok: false, text: format!("this program: {why}") }));
        let layout = client.layout();
        let stranger = target.rings_of_peers().await.into_iter().find(|(_, ring)| !layout.continues(*ring));
        found.extend(stranger.map(|(peer, _)| Finding { ok: false, text: two_rings(&peer, &layout) }));
        let wrong = found.iter().filter(|finding| !finding.ok).count();
        let mut hints = hints(&status, &layout);
        if layout.kind == Kind::Store {
            match traffic::ask(&client, MOST_SLOW as u32).await {
                Ok(traffic) => hints.extend(traffic_hints(&traffic)),
                Err(failure) => {
                    hints.push(format!("hot keys and slow requests are unknown: {}", failure.message))
                }
            }
        }
        let hints = hints.into_iter();
        if self.json {
            let told = |finding: &Finding| json!({ "ok": finding.ok, "text": finding.text });
            let hints = hints.map(|text| json!({ "ok": true, "hint": true, "text": text }));
            cli::print(json!(found.iter().map(told).chain(hints).collect::<Vec<_>>()))?;
        } else {
            let line = |Finding { ok, text }: &Finding| {
                format!("{} {text}", if *ok { "ok     " } else { "PROBLEM" })
            };
            let hints = hints.map(|text| format!("hint    {text}"));
            cli::print(found.iter().map(line).chain(hints).collect::<Vec<_>>().join("\n"))?;
        }
        match wrong {
            0 => Ok(()),
            1 => Err(Failure::new(Exit::Conflict, "one thing needs your attention")),
            _ => Err(Failure::new(Exit::Conflict, format!("{wrong} things need your attention"))),
        }
    }
}
