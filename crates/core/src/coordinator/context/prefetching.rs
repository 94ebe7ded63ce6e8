//! [Prefetches](crate::prefetch) what the next inputs of a batch will use.
//!
//! A pointer can be followed only when its own memory has arrived. So the farther ahead an input is, the fewer of its
//! pointers are followed, and each call follows one more.

use super::Context;
use crate::coordinator::{Failure, Reply, RequestId, Submitted};
use crate::prefetch::prefetch;

impl<W> Context<W> {
    /// For the requests that are submitted next.
    #[inline]
    pub(crate) fn prefetch_submitted(&self, next: &[Submitted<W>]) {
        if let Some(second) = next.get(1) {
            prefetch(&*second.request);
        }
        if let Some(first) = next.first() {
            prefetch(self.layout.current.row(self.layout.segments.segment(first.request.token)));
        }
    }

    /// For the results of forwarded requests that are taken next.
    #[inline]
    pub(crate) fn prefetch_forwarded(&self, next: &[(RequestId, Result<Box<Reply>, Failure>)]) {
        if let Some((second, result)) = next.get(1) {
            self.prefetch_pending(*second);
            result.iter().for_each(|reply| prefetch(&**reply));
        }
        if let Some((first, _)) = next.first() {
            self.prefetch_request(*first);
        }
    }

    /// The state of a request, unless that has ended.
    #[inline]
    pub(crate) fn prefetch_pending(&self, id: RequestId) {
        self.requests.get(id).into_iter().for_each(|pending| prefetch(&**pending));
    }

    /// The request to which that state points.
    #[inline]
    pub(crate) fn prefetch_request(&self, id: RequestId) {
        self.requests.get(id).into_iter().for_each(|pending| prefetch(&*pending.request));
    }
}
