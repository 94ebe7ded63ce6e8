//! The background task that keeps a client's layout current.

use super::routes::Ring;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// While the client avoids members or gets slow answers, it asks the ring this often which members to avoid.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Fetches the layout in the background. There is at most one fetch at a time, and it ends when the client is dropped.
#[derive(Default)]
pub(super) struct Refresher(Mutex<Option<Refresh>>);

struct Refresh {
    task: AbortHandle,
    ended: watch::Receiver<()>,
    began: Instant,
}

impl Refresher {
    /// Starts to fetch a layout of at least this epoch, unless a fetch is in progress. The returned channel closes when
    /// the fetch has ended, whether or not it succeeded.
    ///
    /// The layout of the current epoch is fetched again, too, because a member may have moved to another address.
    pub(super) fn start(&self, ring: &Arc<Ring>, epoch: u64) -> watch::Receiver<()> {
        self.begin(ring, epoch, epoch.saturating_sub(1), Duration::ZERO)
    }

    /// Asks the ring in the background which members answer, at most once per [`LOOK_AGAIN`].
    pub(super) fn look_again(&self, ring: &Arc<Ring>) {
        let _nobody_waits = self.begin(ring, ring.epoch(), ring.epoch(), LOOK_AGAIN);
    }

    fn begin(&self, ring: &Arc<Ring>, epoch: u64, have_epoch: u64, apart: Duration) -> watch::Receiver<()> {
        let mut last = self.0.lock();
        let does = |last: &&Refresh| !last.task.is_finished() || last.began.elapsed() < apart;
        if let Some(last) = last.as_ref().filter(does) {
            return last.ended.clone();
        }
        let (end, ended) = watch::channel(());
        let ring = ring.clone();
        let task = tokio::spawn(async move {
            ring.fetch(epoch, have_epoch).await;
            drop(end);
        });
        *last = Some(Refresh { task: task.abort_handle(), ended: ended.clone(), began: Instant::now() });
        ended
    }
}

impl Drop for Refresher {
    fn drop(&mut self) {
        let under_way = self.0.get_mut();
        if let Some(refresh) = under_way {
            refresh.task.abort();
        }
    }
}
