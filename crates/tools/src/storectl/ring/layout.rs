//! `storectl ring` and `storectl locate`: both show the layout that every client of the ring uses, and what its members
//! announce.

use super::status::fresh_table;
use crate::cli::key::Key;
use crate::cli::{self, Failure};
use crate::storectl::shared::target::Target;
use clap::Args;
use std::collections::BTreeMap;
use thrifty_client::client::{Client, ClientError};
use thrifty_core::ring::announcement::Announcement;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Token;
use thrifty_report::json::{self as told, primaries, standing};
use thrifty_wire::convert;
use thrifty_wire::text;

#[derive(Args)]
#[command(after_help = "Examples:\n  storectl ring\n  storectl ring --json | jq '.rows[0]'")]
pub(crate) struct Ring {
    /// Print the whole layout as JSON: for each segment its owners, as indexes into `members`
    #[arg(long)]
    json: bool,
}

impl Ring {
    /// Prints the members and their shares, or the whole layout as JSON.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        let (layout, announcements) = (client.layout(), announcements(&client).await?);
        if self.json {
            return cli::print(told::ring(&layout, &announcements));
        }
        let (segments, primaries) = (layout.shares(), primaries(&layout));
        let mut header = vec!["node", "address", "zone", "weight", "segments", "primaries", "standing"];
        let announces = announcements.values().any(|announcement| !described(announcement).is_empty());
        header.extend(announces.then_some("announces"));
        let mut table = fresh_table(&header);
        for (index, member) in layout.members.iter().enumerate() {
            let mut row = vec![
                format!("{:.8}", member.id),
                member.address.to_string(),
                text::one_line(&member.zone),
                member.weight.to_string(),
                segments[index].to_string(),
                primaries[index].to_string(),
                standing(member.standing).to_owned(),
            ];
            row.extend(announces.then(|| announcements.get(&member.id).map(described).unwrap_or_default()));
            table.add_row(row);
        }
        let (name, phase, epoch, count) =
            (text::one_line(&layout.name), layout.phase.name(), layout.epoch, layout.segments.get());
        let replicas = told::replicas_in_words(&layout);
        let segments = text::counted(count, "segment");
        cli::print(format!("ring {name}: {segments}, {replicas}, epoch {epoch}, {phase}\n{table}"))
    }
}

#[derive(Args)]
#[command(
    after_help = "Examples:\n  storectl locate apple\n  storectl locate apple --json | jq -r '.owners[0].address'"
)]
pub(crate) struct Locate {
    #[command(flatten)]
    key: Key,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Locate {
    /// Prints the owners of a key.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let bytes = self.key.bytes()?;
        let client = target.client().await?;
        let (layout, announcements) = (client.layout(), announcements(&client).await?);
        if self.json {
            let address_of = |id| layout.member(id).map(|member| member.address.clone());
            return cli::print(told::located(&bytes, &layout, address_of, &announcements));
        }
        let (token, segment) = (Token::of(&bytes), layout.segment(&bytes));
        let line = |id: NodeId| {
            let announced = announcements.get(&id).map(described).unwrap_or_default();
            Some(format!("{}  {id:.8}  {announced}", layout.member(id)?.address).trim_end().to_owned())
        };
        let owners: Vec<String> = layout.read_owners(segment).into_iter().filter_map(line).collect();
        let (owners, count) = (owners.join("\n         "), layout.segments.get());
        cli::print(format!("token    {token:?}\nsegment  {segment} of {count}\nowners   {owners}"))
    }
}

async fn announcements(client: &Client) -> Result<BTreeMap<NodeId, Announcement>, ClientError> {
    let announcements = convert::announcements(client.status().await?);
    announcements.map_err(|error| ClientError::Refused(format!("the ring's status is malformed: {error}")))
}

/// The address of the service and the labels, in one line.
fn described(announcement: &Announcement) -> String {
    let labels = announcement.labels().iter().map(|(name, value)| format!("{name}={value}"));
    let parts: Vec<_> = announcement.service().map(str::to_owned).into_iter().chain(labels).collect();
    text::one_line(&parts.join(" "))
}
