//! Scrubs: reads all of this node's data now and then, so that damage is found while the other owners have good copies.
//!
//! A scrub goes through the segments in order. After each one, it [mends](mend) the values that were damaged. If
//! records are lost, the engine fails, and the node heals after its next start. How far the scrub has
//! come is saved, so it goes on after a restart.
//!
//! Finding damage takes this node out of some quorums. So a scrub waits while another owner heals.

use super::{Upkeep, lost_pages};
use crate::core::ring::token::Segment;
use crate::core::upkeep::mend;
use crate::storage::StorageError;
use crate::storage::vault::Vault;
use crate::store::error::StoreError;
use crate::text::counted;
use crate::wire::store::ScrubResponse;
use futures_util::{Stream, StreamExt};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;

/// The bytes a second that a scrub reads by itself, unless it needs more to end within half of its interval. There is
/// no such limit if an operator waits for it, or while it finds damage.
const RATE: u64 = 32 << 20;

/// A scrub pauses at least this many times as long as it has read. So it gives way on a disk that is slow or busy.
const PAUSE_PER_READ: u32 = 4;

/// A node begins no scrub by itself for this long after its start. It looks as often whether one is due.
const LOOK: Duration = Duration::from_secs(60);

/// How often a scrub saves how far it has come.
const SAVE_EVERY: Duration = Duration::from_secs(10);

/// Shorter pauses are added up.
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);

/// A node that stops waits for the end of a pause.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// How long a scrub waits for other owners in all. Damage that stays unnoticed is a risk, too.
const LONGEST_WAIT: Duration = Duration::from_secs(900);

/// How often it asks them meanwhile.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// An owner that has found damage is down while it opens its data again. A scrub allows this long for that.
const REOPENS_WITHIN: Duration = Duration::from_secs(15);

/// The name of the [`Scrubs`] in the vault.
const SAVED: &str = "scrubs";

/// The last scrub, and the one in progress.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Scrubs {
    /// When the last one ended, in milliseconds since 1970; 0 = never.
    pub(crate) ended_ms: u64,
    /// The damaged values that it found, mended or not.
    pub(crate) found: u64,
    /// The segments that the present one has read, if one is in progress.
    pub(crate) done: Option<u64>,
    found_so_far: u64,
}

impl Scrubs {
    /// A scrub that seems to have ended in the future had a wrong clock, and doesn't count.
    fn is_due(&self, every: Duration, now_ms: u64) -> bool {
        self.done.is_some() || Duration::from_millis(now_ms.abs_diff(self.ended_ms)) >= every
    }

    fn load(vault: &dyn Vault) -> Option<Self> {
        let bytes = vault.load(SAVED).ok()??;
        let (&[a, b, c, d], []) = bytes.as_chunks::<8>() else { return None };
        let [ended_ms, found, done, found_so_far] = [a, b, c, d].map(u64::from_be_bytes);
        Some(Scrubs { ended_ms, found, done: done.checked_sub(1), found_so_far })
    }

    fn save(&self, vault: &dyn Vault) -> Result<(), StorageError> {
        let numbers = [self.ended_ms, self.found, self.done.map_or(0, |done| done + 1), self.found_so_far];
        vault.save(SAVED, numbers.map(u64::to_be_bytes).as_flattened())
    }
}

/// The state of a node's scrubs.
pub(crate) struct Scrubber {
    scrubs: watch::Sender<Scrubs>,
    /// How often operators have asked for one.
    asked: watch::Sender<u64>,
    /// What the operators see, with the number of the last request that it covers.
    shown: watch::Sender<(u64, ScrubResponse)>,
    suspects: Notify,
}

impl Scrubber {
    pub(super) fn new(vault: &dyn Vault) -> Self {
        let (asked, shown, suspects) = Default::default();
        Scrubber {
            scrubs: watch::Sender::new(Scrubs::load(vault).unwrap_or_default()),
            asked,
            shown,
            suspects,
        }
    }

    pub(crate) fn scrubs(&self) -> Scrubs {
        *self.scrubs.borrow()
    }

    /// Begins a scrub, unless one is in progress.
    pub(super) fn begin_soon(&self) {
        self.suspects.notify_waiters();
    }
}

/// Scrubs whenever that is due or asked for, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    let (scrubber, location) = (&upkeep.scrubber, upkeep.ring.location());
    let mut asked = scrubber.asked.subscribe();
    let (mut served, mut from_start) = (0, upkeep.owner.engine.misses_values());
    if upkeep.owner.space.folder().is_none() {
        return;
    }
    loop {
        let request = *asked.borrow_and_update();
        let is_asked = request > served;
        if !(is_asked || from_start) {
            let every = location.scrub_every();
            tokio::select! {
                _ = asked.changed() => continue,
                () = scrubber.suspects.notified() => {}
                () = tokio::time::sleep(LOOK.min(every)) => {
                    if !scrubber.scrubs().is_due(every, location.clocks().now_ms()) {
                        continue;
                    }
                }
            }
        }
        if is_asked || std::mem::take(&mut from_start) {
            scrubber.scrubs.send_modify(|scrubs| scrubs.done = None);
        }
        tokio::select! {
            // It begins again, so that it reads everything after the request.
            _ = asked.changed() => {}
            ended = scrub(upkeep, is_asked.then_some(request)) => if ended.is_ok() {
                served = request;
            } else {
                // The engine has failed, so the node stops.
                let failed = ScrubResponse { records_lost: true, done: true, ..ScrubResponse::default() };
                scrubber.shown.send_replace((u64::MAX, failed));
                return;
            }
        }
    }
}

/// Carries out the rest of the scrub in progress, or a new one. `request` is the number of the operator's request.
async fn scrub(upkeep: &Upkeep, request: Option<u64>) -> Result<(), StoreError> {
    let (scrubber, location) = (&upkeep.scrubber, upkeep.ring.location());
    let (segments, mut scrubs) = (upkeep.ring.layout()?.segments.get() as u64, scrubber.scrubs());
    if scrubs.done.is_none() {
        scrubs.found_so_far = 0;
    }
    let in_time = upkeep.owner.replica()?.totals().bytes / (location.scrub_every().as_secs() / 2).max(1);
    let (mut shown, mut saved) = (ScrubResponse { segments, ..ScrubResponse::default() }, Instant::now());
    let (mut finds, mended_before) = (false, upkeep.values_mended.load(Ordering::Relaxed));
    let (first, mut may_wait) = (scrubs.done.unwrap_or(0), LONGEST_WAIT);
    let show =
        |shown| request.into_iter().for_each(|request| _ = scrubber.shown.send_replace((request, shown)));
    for number in first..segments {
        let began = Instant::now();
        while began.elapsed() < may_wait
            && another_recovers(upkeep, number == first && request.is_some()).await?
        {
            show(ScrubResponse { waits: true, ..shown });
            tokio::time::sleep(ASK_EVERY).await;
        }
        may_wait = may_wait.saturating_sub(began.elapsed());
        let rate = if request.is_some() || finds { u64::MAX } else { in_time.max(RATE) };
        let before = upkeep.values_mended.load(Ordering::Relaxed);
        let pause = move |bytes, took| pause_after(bytes, took, rate);
        let bytes = read(upkeep, Segment(number as u16), pause).await?;
        let left = mend::mend_segment(upkeep, Segment(number as u16)).await.left.len() as u64;
        let mended = upkeep.values_mended.load(Ordering::Relaxed);
        finds = mended > before;
        (scrubs.done, scrubs.found_so_far) = (Some(number + 1), scrubs.found_so_far + mended - before + left);
        (shown.scrubbed, shown.bytes) = (number + 1, shown.bytes + bytes);
        (shown.mended, shown.damaged) = (mended - mended_before, shown.damaged + left);
        shown.done = number + 1 == segments;
        if shown.done {
            // The operator's tool asks for these next.
            lost_pages::look(upkeep).await;
            scrubs = Scrubs {
                ended_ms: location.clocks().now_ms(),
                found: scrubs.found_so_far,
                ..Scrubs::default()
            };
        }
        if shown.done || saved.elapsed() >= SAVE_EVERY {
            saved = Instant::now();
            let _or_repeated_after_a_restart =
                upkeep.owner.blocking(move |owner| Ok(scrubs.save(&*owner.vault))).await;
        }
        scrubber.scrubs.send_replace(scrubs);
        show(shown);
    }
    if scrubs.found > 0 {
        let (found, left) = (counted(scrubs.found, "damaged value"), shown.damaged);
        news!("a scrub has found {found}, {left} without a good copy: the disk may be failing");
    }
    Ok(())
}

/// Whether a scrub has to wait for another owner. An operator's scrub `asks` the members at its beginning, because
/// that of the node before may have found damage a moment ago. Other scrubs use what gossip has told, because all
/// nodes of a new ring begin theirs at the same time.
async fn another_recovers(upkeep: &Upkeep, asks: bool) -> Result<bool, StoreError> {
    let (location, layout) = (upkeep.ring.location(), upkeep.ring.layout()?);
    let census = match asks {
        true => location.ask_census(&layout, REOPENS_WITHIN).await,
        false => location.census(&layout),
    };
    Ok(census.recovers_beside(&layout, upkeep.ring.me))
}

/// Writes the damaged files of the node's own state again, and the engine's small ones. Each counts as a mended value.
async fn mend_files(upkeep: &Upkeep) -> Result<(), StoreError> {
    match upkeep.owner.blocking(|owner| Ok(owner.vault.mend())).await {
        Ok(Ok(mended)) => _ = upkeep.values_mended.fetch_add(mended, Ordering::Relaxed),
        Ok(Err(error)) => {
            tracing::error!("this node's state is damaged, and can't be written again: {error}")
        }
        Err(_node_stops) => {}
    }
    let files = upkeep.owner.with_replica(|replica| Ok(replica.engine().mend_files()?)).await?;
    upkeep.values_mended.fetch_add(files, Ordering::Relaxed);
    Ok(())
}

/// How long a scrub pauses after a read.
fn pause_after(bytes: u64, took: Duration, rate: u64) -> Duration {
    let for_rate = Duration::from_secs_f64(bytes as f64 / rate as f64).saturating_sub(took);
    for_rate.max(took * PAUSE_PER_READ).min(LONGEST_PAUSE)
}

/// Reads a segment, so that the engine finds its damage, and with the first one the small files. Returns the bytes that
/// it has read. `pause_after` gets the bytes and the time of each read.
#[expect(clippy::disallowed_methods, reason = "it paces a thread by the time that the real disk takes")]
pub(super) async fn read(
    upkeep: &Upkeep,
    segment: Segment,
    pause_after: impl Fn(u64, Duration) -> Duration + Send + 'static,
) -> Result<u64, StoreError> {
    if segment == Segment(0) {
        mend_files(upkeep).await?;
    }
    let (_ends_the_read_when_dropped, mut is_dropped) = oneshot::channel::<()>();
    let read = upkeep.owner.with_replica(move |replica| {
        let (mut since, mut pause, mut all) = (std::time::Instant::now(), Duration::ZERO, 0);
        let mut goes_on = |bytes| {
            all += bytes;
            pause += pause_after(bytes, since.elapsed());
            if pause >= SHORTEST_PAUSE {
                std::thread::sleep(std::mem::take(&mut pause));
            }
            since = std::time::Instant::now();
            is_dropped.try_recv() == Err(oneshot::error::TryRecvError::Empty)
        };
        replica.engine().scrub(segment, &mut goes_on)?;
        Ok(all)
    });
    read.await
}

/// Begins a scrub now, and returns its progress. It goes on if the client stops reading that.
pub(crate) fn on_demand(
    upkeep: &Arc<Upkeep>,
) -> impl Stream<Item = Result<ScrubResponse, StoreError>> + Send + use<> {
    let (scrubber, mut request) = (&upkeep.scrubber, 0);
    scrubber.asked.send_modify(|asked| (*asked, request) = (*asked + 1, *asked + 1));
    let shown = match upkeep.owner.space.folder() {
        Some(_) => scrubber.shown.subscribe(),
        // Memory needs no scrub.
        None => watch::channel((request, ScrubResponse { done: true, ..ScrubResponse::default() })).1,
    };
    let shown = WatchStream::new(shown)
        .filter_map(move |(covers, shown)| async move { (covers >= request).then_some(shown) });
    futures_util::stream::unfold((Box::pin(shown), false), |(mut shown, is_done)| async move {
        let next: ScrubResponse = if is_done { None } else { shown.next().await }?;
        Some((Ok(next), (shown, next.done)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::vault::MemoryVault;

    #[test]
    fn a_scrub_is_due_after_its_interval_and_after_a_wrong_clock() {
        let (scrubs, every) = (Scrubs { ended_ms: 10_000, ..Scrubs::default() }, Duration::from_secs(5));
        assert_eq!(
            [14_999, 15_000, 9_000, 1_000].map(|now| scrubs.is_due(every, now)),
            [false, true, false, true]
        );
    }

    #[test]
    fn a_scrub_keeps_to_its_rate_and_gives_way_on_a_slow_disk() {
        let pause = |ms, rate| pause_after(1_000, Duration::from_millis(ms), rate).as_millis();
        assert_eq!(
            [pause(10, 4_000), pause(100, 4_000), pause(10, u64::MAX), pause(900, 4_000)],
            [240, 400, 40, 1_000]
        );
    }

    #[test]
    fn a_scrub_goes_on_after_a_restart() {
        let vault = MemoryVault::new();
        let scrubs = Scrubs { ended_ms: 10_000, found: 1, done: Some(17), found_so_far: 2 };
        scrubs.save(&vault).unwrap();
        let loaded = Scrubber::new(&vault).scrubs();
        assert_eq!((loaded, loaded.is_due(Duration::MAX, 10_000)), (scrubs, true));
    }
}
