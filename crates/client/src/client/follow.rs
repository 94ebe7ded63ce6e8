//! A map of keys and values that a watch keeps current.

use super::{Client, ClientError, Event, Watch};
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// The keys with a prefix and their values, see [`Client::follow`]. Cheap to clone. Its watch ends with the last clone.
#[derive(Clone, Debug)]
pub struct Followed(watch::Receiver<State>);

/// The value of each key; `None` for a collection above 1 MiB.
type Values = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Debug, Default)]
struct State {
    values: Values,
    /// A listing in progress. It replaces the values when it is complete.
    listing: Option<Values>,
    interruption: Option<String>,
}

impl Client {
    /// Reads all keys with a prefix, and keeps them current in the background. Fails if they can't be read now. During
    /// later failures, the map keeps its last values.
    ///
    /// ```no_run
    /// # async fn example(client: thrifty::Client) -> Result<(), thrifty::ClientError> {
    /// let mut config = client.follow("config/").await?;
    /// loop {
    ///     println!("the colour is {:?}", config.get("config/colour"));
    ///     config.changed().await;
    /// }
    /// # }
    /// ```
    pub async fn follow(&self, prefix: impl Into<Bytes>) -> Result<Followed, ClientError> {
        let (mut watch, mut state) = (self.watch_prefix(prefix), State::default());
        // The first change is the end of the listing, or an interruption.
        while !state.apply(watch.next().await?) {}
        if let Some(why) = state.interruption {
            return Err(ClientError::Unavailable(why));
        }
        let (sender, receiver) = watch::channel(state);
        tokio::spawn(keep_current(watch, sender));
        Ok(Followed(receiver))
    }
}

async fn keep_current(mut watch: Watch, state: watch::Sender<State>) {
    loop {
        let event = tokio::select! {
            event = watch.next() => event.unwrap_or_else(|error| Event::Interrupted(error.to_string())),
            () = state.closed() => return,
        };
        state.send_if_modified(|state| state.apply(event));
    }
}

impl Followed {
    /// The value of a key, which includes the prefix. A [collection above 1 MiB](Followed::large_collections) has none.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.0.borrow().values.get(key.as_ref())?.clone()
    }

    /// A copy of all keys and values.
    pub fn snapshot(&self) -> BTreeMap<Bytes, Bytes> {
        let state = self.0.borrow();
        state.values.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect()
    }

    /// The keys that have a collection above 1 MiB, and therefore no value here.
    pub fn large_collections(&self) -> Vec<Bytes> {
        let state = self.0.borrow();
        state.values.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key.clone()).collect()
    }

    /// Why the values may be out of date, if they may.
    pub fn interruption(&self) -> Option<String> {
        self.0.borrow().interruption.clone()
    }

    /// Waits until the values or the [interruption](Followed::interruption) may have changed since the last call.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // The runtime of the watch has ended.
            std::future::pending().await
        }
    }
}

impl State {
    /// Returns whether readers may see a difference.
    fn apply(&mut self, event: Event) -> bool {
        let is_visible = self.listing.is_none();
        let values = self.listing.as_mut().unwrap_or(&mut self.values);
        match event {
            Event::Put(key, found) => {
                let value = Some(found.value);
                values.insert(key, value.clone()) != Some(value) && is_visible
            }
            Event::Large { key, .. } => values.insert(key, None) != Some(None) && is_visible,
            Event::Delete { key, .. } => values.remove(&key).is_some() && is_visible,
            Event::Reset => {
                self.listing = Some(BTreeMap::new());
                false
            }
            Event::Synced => {
                if let Some(listing) = self.listing.take() {
                    self.values = listing;
                }
                self.interruption.take().is_some() || !is_visible
            }
            Event::Interrupted(why) => self.interruption.replace(why).is_none(),
        }
    }
}
