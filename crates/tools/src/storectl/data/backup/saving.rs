//! Gives the core's [`backup`] the folder, and a scan for when there are no snapshots.

use super::RETRY_FOR;
use super::folder::{Folder, Writer};
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::export::next;
use crate::storectl::data::snapshots::{RemoteNodes, scanned};
use crate::storectl::data::{collections, restores};
use crate::storectl::shared::clock::RingClock;
use bytes::Bytes;
use parking_lot::Mutex;
use thrifty_client::client::{Client, Scanned};
use thrifty_core::backup::{self, Refused, Source, Summary, Tool};
use thrifty_core::record::Record;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::text::of_step;

/// See the module's documentation.
pub(super) struct Saving<'a> {
    client: &'a Client,
    nodes: &'a RemoteNodes<'a>,
    folder: Mutex<&'a mut Folder>,
}

impl<'a> Saving<'a> {
    pub(super) fn new(client: &'a Client, nodes: &'a RemoteNodes<'a>, folder: &'a mut Folder) -> Self {
        Saving { client, nodes, folder: Mutex::new(folder) }
    }
}

impl Tool for Saving<'_> {
    type Writer = Writer;
    type Error = Failure;

    fn begins_again(&self, why: &Refused) {
        self.folder.lock().begin_again();
        notice(TOOL, &format!("{why}; the backup begins again with new snapshots"));
    }

    fn reuse(&self, part: usize, is_current: impl Fn(&Summary) -> bool) -> bool {
        self.folder.lock().reuse(part, is_current)
    }

    fn begin(&self, part: usize) -> Writer {
        Writer::new(part)
    }

    fn add(&self, writer: &mut Writer, key: Bytes, record: Record) -> Result<(), Failure> {
        if restores::is_own(&key) {
            return Ok(());
        }
        self.folder.lock().add(writer, &scanned(key, record))
    }

    fn end(&self, writer: Writer, summary: Option<Summary>) -> Result<(), Failure> {
        self.folder.lock().end(writer, summary)
    }

    /// No digest stands for what a scan finds, so all parts are read.
    async fn scan(&self, why: &Refused) -> Result<Source, Failure> {
        self.nodes.check_scan(why).await?;
        let folder = || self.folder.lock();
        folder().begin_again();
        let warning = "this backup is not of one moment, so it may have a part of a transaction";
        notice(TOOL, &format!("warning: {warning}: {}", of_step(why)));
        let (layout, time_ms) =
            (self.client.layout(), RingClock::read(self.client, "nothing was stored").await?.now_ms());
        let mut scan = self.nodes.scan(Bytes::new());
        let mut ahead = None;
        for part in 0..backup::parts(layout.segments) {
            let mut writer = Writer::new(part);
            loop {
                if ahead.is_none() {
                    ahead = next(&mut scan, RETRY_FOR, |why| folder().show(Some(why))).await.transpose()?;
                }
                let is_here =
                    |found: &mut Scanned| folder().next().part_of(layout.segment(&found.key)) == part;
                let Some(found) = ahead.take_if(is_here) else { break };
                if !collections::is_large(&found) {
                    folder().add(&mut writer, &found)?;
                    continue;
                }
                let mut reading = self.nodes.read_large(found.key, Consistency::Quorum);
                while let Some(found) = reading.next().await? {
                    folder().add(&mut writer, &found)?;
                }
            }
            folder().end(writer, None)?;
        }
        let unconfirmed = "the backup was not completed: no node answers after the scan, so it is unknown whether \
                           the ring has lost keys meanwhile; run it again when the ring is up";
        let layout = self.client.current_layout().await;
        let layout = layout.ok_or_else(|| Failure::new(Exit::Unavailable, unconfirmed))?;
        Ok(Source { layout, time_ms, is_one_moment: false })
    }

    fn publish(&self, source: &Source) -> Result<(), Failure> {
        self.folder.lock().publish(source.time_ms, source.is_one_moment)
    }
}
