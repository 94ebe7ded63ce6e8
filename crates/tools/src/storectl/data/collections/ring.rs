//! The calls that read and write the members of a collection. All of them are safe to repeat.

use crate::storectl::data::batch::is_final;
use bytes::Bytes;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use thrifty_client::client::{Client, ClientError, Scanned};
use thrifty_core::backup::pieces::{Cut, Cutter, Piece};
use thrifty_core::record::structure::{Entry, Kind, Member, Structure};
use thrifty_core::record::{LOST_CONTENT_TYPE, Version};
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::token::Token;
use thrifty_wire::channel::{Channel, within};
use thrifty_wire::convert;
use thrifty_wire::store::store_service_client::StoreServiceClient;
use thrifty_wire::store::{
    CommitMembersRequest, ReadMembersRequest, ReadMembersResponse, StageMembersRequest,
};
use tonic::{Code, Request, Response, Status};

/// How long a node may take for a call. It may have to read or write thousands of pages.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How long a call is repeated while the ring is unavailable: about the time that a node needs to restart.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(500);

/// The most members that one call adds. Each may need a page.
const STAGED_MEMBERS: usize = 2048;

/// How often the reading of a collection begins, if clients replace it each time.
const READINGS: u32 = 10;

/// What a key has, without its value.
pub(crate) struct Head {
    pub(crate) version: Version,
    /// Whether it is stored as a tree. A get refuses no other value.
    pub(crate) is_tree: bool,
}

/// `None` if the key has no value.
pub(crate) async fn head(client: &Client, key: &Bytes) -> Result<Option<Head>, ClientError> {
    let request = ReadMembersRequest { key: key.clone(), head_only: true, ..Default::default() };
    let found = read(client, request).await.map_err(ClientError::of_read)?;
    Ok(found.map(|found| Head { version: convert::version(found.version), is_tree: !found.tree.is_empty() }))
}

/// Reads a key as the values that are saved for it. These have each member that exists all the time.
///
/// A step of a list or a stream begins with the last entry of the step before, whose rank may have changed. If that entry
/// is gone, it may have moved, and others with it.
///
/// Then, or if clients replace the collection meanwhile, its pieces begin again. If they delete it, the pieces just
/// stop. If a page is lost, a lost value follows them.
pub(crate) struct Reading<'a> {
    client: &'a Client,
    request: ReadMembersRequest,
    tree: Option<Tree>,
    readings: u32,
    ready: VecDeque<Scanned>,
    has_ended: bool,
}

/// The tree that is being read.
struct Tree {
    id: Bytes,
    /// Its members that are in no piece yet.
    cutter: Cutter,
    /// The last entry so far of a list or a stream.
    last: Option<Member>,
    /// The last id in a stream's header. The first piece has that, so later entries are left out.
    last_id: Option<Bytes>,
}

impl<'a> Reading<'a> {
    pub(crate) fn new(client: &'a Client, key: Bytes, consistency: Consistency) -> Self {
        let consistency = convert::consistency_to(consistency);
        let request = ReadMembersRequest { key, consistency, ..Default::default() };
        Reading { client, request, tree: None, readings: 1, ready: VecDeque::new(), has_ended: false }
    }

    /// The next value; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Scanned>, ClientError> {
        while self.ready.is_empty() && !self.has_ended {
            match read(self.client, self.request.clone()).await {
                Ok(Some(step)) => self.take(step)?,
                Ok(None) => self.has_ended = true,
                Err(status) if status.code() == Code::DataLoss => {
                    self.has_ended = true;
                    let lost = Cut { value: Bytes::new(), content_type: LOST_CONTENT_TYPE.into() };
                    self.push(lost, &ReadMembersResponse::default());
                }
                Err(status) => return Err(ClientError::of_read(status)),
            }
        }
        Ok(self.ready.pop_front())
    }

    fn take(&mut self, step: ReadMembersResponse) -> Result<(), ClientError> {
        if step.tree.is_empty() {
            self.has_ended = true;
            self.push(Cut { value: step.value.clone(), content_type: step.content_type.clone() }, &step);
            return Ok(());
        }
        let members = Kind::of(&step.content_type).and_then(|kind| Structure::decode(kind, &step.value));
        let members =
            members.ok_or_else(|| ClientError::Refused("a node has sent no valid members".into()))?;
        let kind = members.kind;
        let new = || Tree { id: step.tree.clone(), cutter: Cutter::new(kind), last: None, last_id: None };
        let mut tree = self.tree.take().unwrap_or_else(new);
        let mut members = in_tree_order(members).into_iter().map(|Entry { name, value, score }| Member {
            name: step.value.slice_ref(name),
            value: step.value.slice_ref(value),
            score,
        });
        if tree.id != step.tree || (tree.last.is_some() && tree.last != members.next()) {
            return self.begin_again();
        }
        let mut is_last = step.cursor == 0;
        for member in members {
            if tree.last_id.as_ref().is_some_and(|last_id| member.name > last_id) {
                is_last = true;
                break;
            }
            if kind == Kind::Stream && member.name.is_empty() {
                tree.last_id = Some(member.value.clone());
            }
            tree.last = kind.is_sequence().then(|| member.clone());
            if let Some(piece) = tree.cutter.push(member) {
                self.push(piece, &step);
            }
        }
        if !is_last {
            self.request.cursor = step.cursor;
            self.request.from = tree.last.as_ref().map(|last| last.name.clone()).unwrap_or_default();
            self.tree = Some(tree);
            return Ok(());
        }
        match tree.cutter.finish() {
            Some(last) => self.push(last, &step),
            // Clients have moved all members to the part that was read.
            None => return self.begin_again(),
        }
        self.has_ended = true;
        Ok(())
    }

    fn begin_again(&mut self) -> Result<(), ClientError> {
        self.request.cursor = 0;
        self.request.from.clear();
        self.readings += 1;
        if self.readings <= READINGS {
            return Ok(());
        }
        let key = thrifty_wire::status::quoted(&self.request.key);
        Err(ClientError::Unavailable(format!(
            "clients have replaced or rearranged {key} each time that it was read"
        )))
    }

    fn push(&mut self, Cut { value, content_type }: Cut, step: &ReadMembersResponse) {
        let (key, version) = (self.request.key.clone(), convert::version(step.version));
        self.ready.push_back(Scanned {
            key,
            value,
            version,
            content_type,
            expires_at_ms: step.expires_at_ms,
        });
    }
}

/// Adds the members of a piece to the hidden collection of an upload.
pub(crate) async fn stage(
    client: &Client,
    key: &Bytes,
    upload: u128,
    piece: &Piece,
    value: &[u8],
) -> Result<(), ClientError> {
    let mut entries = Structure::decode(piece.kind, value).map(in_tree_order).unwrap_or_default();
    entries.dedup_by_key(|entry| entry.name);
    for (number, some) in entries.chunks(STAGED_MEMBERS).enumerate() {
        let request = StageMembersRequest {
            key: key.clone(),
            upload: convert::id_bytes(upload),
            value: Structure { kind: piece.kind, entries: some.into() }.encode(),
            content_type: piece.kind.content_type().into(),
            is_first: piece.members.start == 0 && number == 0,
        };
        let staged = call(client, request, async |mut node, request| node.stage_members(request).await);
        // Whatever has happened, the key is as it was.
        staged.await.map_err(ClientError::of_read)?;
    }
    Ok(())
}

/// Gives a key the collection of an upload. Returns whether the condition held.
pub(crate) async fn commit(
    client: &Client,
    key: &Bytes,
    upload: u128,
    members: Option<u64>,
    condition: Option<Condition>,
    expires_at_ms: Option<u64>,
) -> Result<bool, ClientError> {
    let request = CommitMembersRequest {
        key: key.clone(),
        upload: convert::id_bytes(upload),
        members,
        condition: condition.map(convert::condition_to),
        expires_at_ms,
    };
    let committed = call(client, request, async |mut node, request| node.commit_members(request).await);
    match committed.await.map_err(ClientError::from) {
        Ok(_) => Ok(true),
        Err(ClientError::ConditionNotMet(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// In this order, the members of one piece or call share their pages.
fn in_tree_order(Structure { kind, mut entries }: Structure<'_>) -> Vec<Entry<'_>> {
    if !kind.is_sequence() {
        entries.sort_by_cached_key(|entry| (Token::of(entry.name), entry.name));
    }
    entries
}

async fn read(client: &Client, request: ReadMembersRequest) -> Result<Option<ReadMembersResponse>, Status> {
    match call(client, request, async |mut node, request| node.read_members(request).await).await {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Makes a call at any node, with retries.
async fn call<M: Clone, T>(
    client: &Client,
    message: M,
    method: impl AsyncFn(StoreServiceClient<Channel>, Request<M>) -> Result<Response<T>, Status>,
) -> Result<T, Status> {
    let mut first_failure = None;
    loop {
        let at = |address| {
            let mut request = Request::new(message.clone());
            request.set_timeout(TIMEOUT);
            within(TIMEOUT, method(client.store_at(&address), request))
        };
        let status = match client.ask_any(at).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        let is_late = first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_FOR;
        if is_late || is_final(&status.clone().into()) {
            return Err(status);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
