//! A node's part in backups and exports. It serves its own snapshots, takes those of the whole ring for a tool, and
//! passes requests on to members that the tool can't reach. The core's [`backup`] has the rules.

use super::calls::check_unreserved;
use super::error::StoreError;
use super::links::Links;
use super::owner::Owner;
use super::ring::Ring;
use crate::core::backup::{self, Driver, LastBackup, Permit, Refused, Selection, Snapshots};
use crate::core::replica::snapshots::{Priority, SnapshotAnswer, SnapshotAsk, SnapshotId};
use crate::core::ring::node::{Moment, NodeId, RingId};
use crate::core::ring::users::Level;
use crate::core::tree::TreeId;
use crate::location::access::Access;
use crate::wire::budget::Held;
use crate::wire::channel::{Channel, within};
use crate::wire::store as pb;
use crate::wire::store::store_service_client::StoreServiceClient;
use crate::wire::{MAX_MESSAGE_BYTES, convert};
use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use quick_cache::sync::Cache;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Response, Status};

/// How long a member may take to answer while snapshots are taken, or the key of a tree is looked for.
const TAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The name in the vault of the last backup: the id of its ring, and its two times. Versions up to 0.4.0 know only the
/// first.
const SAVED: &str = "backed-up";

const OLD_TOOL: &str =
    "this storectl is older than the ring, and can't read its large hashes and sets: upgrade it";

/// The number of trees for which a node remembers which key has their root in a snapshot. Each export reads one tree
/// at a time.
const KNOWN_TREES: usize = 256;

const FOREIGN_PAGE: &str = "no key that this user reads is known to have the collection of this page; nothing was \
                            done. After a loss of data, try again later, or as a user who may read all keys";

/// See the module's documentation.
pub(crate) struct Backups {
    ring: Arc<Ring>,
    owner: Arc<Owner>,
    links: Arc<Links>,
    last: Arc<Last>,
    /// The key that has the root of a tree. That never changes in a snapshot.
    keys_of_trees: Cache<(SnapshotId, TreeId), Bytes>,
}

/// Asks the members about the snapshots of one moment.
struct Asker<'a> {
    backups: &'a Backups,
    id: SnapshotId,
}

/// The last complete backup.
struct Last {
    /// Its ring and its time.
    known: Mutex<Option<(RingId, LastBackup)>>,
    /// Held while that is saved, so that an older state can't replace a newer one.
    saving: Mutex<()>,
}

impl Last {
    fn load(owner: &Owner) -> Self {
        let parse = |mut saved: &[u8]| {
            let (ring, shown_ms) = (RingId(saved.try_get_u128().ok()?), saved.try_get_u64().ok()?);
            Some((ring, LastBackup::resume([shown_ms, saved.try_get_u64().unwrap_or(shown_ms)])))
        };
        let known = owner.vault.load(SAVED).ok().flatten().and_then(|saved| parse(&saved));
        Last { known: Mutex::new(known), saving: Mutex::default() }
    }

    /// Waits for the disk.
    fn save(&self, owner: &Owner) -> Result<(), StoreError> {
        let _one_by_one = self.saving.lock();
        let Some((ring, last)) = *self.known.lock() else { return Ok(()) };
        let bytes = [&ring.0.to_be_bytes()[..], last.saved().map(u64::to_be_bytes).as_flattened()].concat();
        owner.vault.save(SAVED, &bytes).map_err(|error| StoreError::unavailable(error.to_string()))
    }
}

impl Backups {
    pub(super) fn new(ring: Arc<Ring>, owner: Arc<Owner>, links: Arc<Links>) -> Self {
        let last = Arc::new(Last::load(&owner));
        Backups { ring, owner, links, last, keys_of_trees: Cache::new(KNOWN_TREES) }
    }

    /// Makes one attempt to take the snapshots of one moment.
    pub(crate) async fn take(
        &self,
        request: pb::TakeSnapshotsRequest,
        access: &Access,
    ) -> Result<Snapshots, StoreError> {
        let priority = priority(access);
        permitted(request.keys, access)?;
        let (time_ms, layout) = (self.owner.time_for_all().await?, self.ring.layout()?);
        // Such a tool would save the roots of trees without their members, and report success.
        if !request.knows_trees {
            return Err(StoreError::Unsupported(OLD_TOOL.into()));
        }
        let random = self.ring.location().sources().random();
        let id = match priority {
            Priority::Admin => SnapshotId::for_admin(random),
            Priority::User => SnapshotId::for_user(access.user(), random),
        };
        let time = self.ring.location().ring_time();
        match backup::take(&Asker { backups: self, id }, &layout, priority).await {
            Ok(ids) => Ok(Snapshots { layout, time_ms: time.date_ms(time_ms), step_ms: time.step_ms, ids }),
            Err(Refused::ForNow(why)) => Err(StoreError::Unavailable(why)),
            Err(Refused::ForGood(why)) => Err(StoreError::Unsupported(why)),
        }
    }

    /// Answers a client. This node removes what a user must not see, because other members answer it as a node.
    pub(crate) async fn serve(
        &self,
        request: pb::AskSnapshotRequest,
        timeout: Duration,
        access: &Access,
        held: Option<&Held>,
    ) -> Result<pb::AskSnapshotResponse, Status> {
        if priority(access) == Priority::Admin {
            return self.answer(request, timeout).await;
        }
        let node = convert::node_id(&request.to).map_err(StoreError::from)?;
        let mut ask = convert::snapshot_ask(&request).map_err(StoreError::from)?;
        let selection = permitted(request.keys, access)?;
        let id = SnapshotId(request.snapshot);
        let permit = if id.is_of_user(access.user()) { selection.permits(&ask) } else { Permit::No };
        match permit {
            Permit::Yes => {}
            Permit::IfSelected(tree) => self.check_tree(id, &selection, tree).await?,
            Permit::No => {
                return Err(Status::permission_denied(
                    "only administrators may ask this, or use the snapshots of others; nothing was done",
                ));
            }
        }
        loop {
            let response = self.answer(convert::snapshot_ask_to(node, ask.clone()), timeout).await?;
            let mut answer = convert::snapshot_answer(response).map_err(StoreError::from)?;
            if let Some(next) = selection.redact(node, &ask, &mut answer) {
                ask = next;
                continue;
            }
            let response = convert::snapshot_answer_to(answer);
            held.map_or(Ok(()), |held| held.grow(response.encoded_len()))?;
            return Ok(response);
        }
    }

    /// Fails unless a selected key has the root of this tree in the snapshots with this id.
    async fn check_tree(
        &self,
        id: SnapshotId,
        selection: &Selection,
        tree: TreeId,
    ) -> Result<(), StoreError> {
        let layout = self.ring.layout()?;
        let search = async {
            match backup::key_of_tree(&Asker { backups: self, id }, &layout, id, selection, tree).await {
                // The original would keep a whole message in memory.
                Ok(Some(key)) => Ok(Bytes::copy_from_slice(&key)),
                Ok(None) => Err(StoreError::Denied(FOREIGN_PAGE.into())),
                Err(why) => {
                    Err(StoreError::Unavailable(format!("can't find the key of a collection: {why}")))
                }
            }
        };
        let key = self.keys_of_trees.get_or_insert_async(&(id, tree), search).await?;
        if selection.has(&key) { Ok(()) } else { Err(StoreError::Denied(FOREIGN_PAGE.into())) }
    }

    /// Answers a request, or passes it on to the member that it is for.
    async fn answer(
        &self,
        request: pb::AskSnapshotRequest,
        timeout: Duration,
    ) -> Result<pb::AskSnapshotResponse, Status> {
        let node = convert::node_id(&request.to).map_err(StoreError::from)?;
        if node == self.ring.me {
            let ask = convert::snapshot_ask(&request).map_err(StoreError::from)?;
            let answer = self.owner.answer_backup(ask, SnapshotId(request.snapshot)).await?;
            return Ok(convert::snapshot_answer_to(answer));
        }
        if request.passed_on {
            return Err(StoreError::unavailable("its address now belongs to another node").into());
        }
        let (mut member, request) =
            (self.member(node)?, pb::AskSnapshotRequest { passed_on: true, ..request });
        within(timeout, member.ask_snapshot(request)).await.map(Response::into_inner)
    }

    /// When the last complete backup of this ring began, as far as this node has heard.
    pub(super) fn last_ms(&self) -> Option<u64> {
        let (layout, location) = (self.ring.layout().ok()?, self.ring.location());
        let ((time, knows_time), now) = (location.read_time(), self.ring.now());
        let mut known = self.last.known.lock();
        let (_, last) = known.as_mut().filter(|(ring, _)| layout.continues(*ring))?;
        let before = last.saved();
        if knows_time {
            last.review(time.date_ms(time.latest_ms), now);
        }
        if last.saved() != before {
            let (last, owner) = (self.last.clone(), self.owner.clone());
            // If this fails, the next start corrects the time again.
            tokio::task::spawn_blocking(move || last.save(&owner));
        }
        Some(last.at_ms())
    }

    /// Saves when a complete backup began, and tells the other members. Those that don't answer are left out.
    pub(crate) async fn note(&self, request: pb::NoteBackupRequest) -> Result<(), StoreError> {
        let layout = self.ring.layout()?;
        let others = layout.ids().filter(|node| *node != self.ring.me && !request.passed_on);
        let passed_on = pb::NoteBackupRequest { passed_on: true, ..request };
        let tell =
            |node| async move { within(TAKE_TIMEOUT, self.member(node)?.note_backup(passed_on)).await };
        join_all(others.map(tell)).await;

        let time = self.ring.location().learn_time().await;
        let time_ms = time.date_ms(time.latest_ms);
        {
            let mut known = self.last.known.lock();
            let own = known.filter(|(ring, _)| layout.continues(*ring));
            let mut last = own.map_or(LastBackup::resume([0, 0]), |(_, last)| last);
            last.note(request.age_ms, time_ms, self.ring.now());
            *known = Some((layout.ring, last));
        }
        let last = self.last.clone();
        self.owner.blocking(move |owner| last.save(owner)).await
    }

    fn member(&self, node: NodeId) -> Result<StoreServiceClient<Channel>, StoreError> {
        let channel = self.links.for_pages(node)?.0.for_ring(self.ring.layout()?.ring);
        Ok(StoreServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }
}

fn priority(access: &Access) -> Priority {
    if access.check_some(Level::Admin).is_ok() { Priority::Admin } else { Priority::User }
}

/// The keys that a client asks for. Fails unless it may read all of them.
fn permitted(keys: Option<pb::SnapshotKeys>, access: &Access) -> Result<Selection, StoreError> {
    let selection = convert::selection(keys)?;
    check_unreserved(&selection.prefix)?;
    access.check_scan(selection.needed_right())?;
    Ok(selection)
}

impl Driver for Asker<'_> {
    fn now(&self) -> Moment {
        self.backups.ring.now()
    }

    async fn sleep_until(&self, moment: Moment) {
        tokio::time::sleep_until(self.backups.ring.at(moment)).await;
    }

    async fn ask(&self, node: NodeId, ask: SnapshotAsk) -> Result<SnapshotAnswer, Refused> {
        let request = pb::AskSnapshotRequest { snapshot: self.id.0, ..convert::snapshot_ask_to(node, ask) };
        let response = self.backups.answer(request, TAKE_TIMEOUT);
        // This node's own disk may hang.
        let response = within(TAKE_TIMEOUT, response).await.map_err(|status| convert::refused(&status))?;
        convert::snapshot_answer(response).map_err(|error| Refused::ForNow(error.to_string()))
    }
}
