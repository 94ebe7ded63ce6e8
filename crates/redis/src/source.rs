//! The text of a script, and what follows from it.
//!
//! A job queue sends the hash of a script of 25 KB for each job. So each fact is found once, and all calls share it.

use crate::commands::{Access, PUBLISH, Spec};
use bytes::Bytes;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

/// See the module's documentation. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Source(Arc<Facts>);

#[derive(Debug, Default)]
struct Facts {
    text: Bytes,
    hash: OnceLock<String>,
    names_publish: OnceLock<bool>,
    seems_to_read: OnceLock<bool>,
    may_find_keys: OnceLock<bool>,
}

impl Source {
    /// The hash by which clients name it. `compute` is called the first time.
    pub fn hash(&self, compute: impl FnOnce(&[u8]) -> String) -> &str {
        self.0.hash.get_or_init(|| compute(self))
    }

    /// Whether it has the word `PUBLISH`.
    pub(crate) fn names_publish(&self) -> bool {
        *self.0.names_publish.get_or_init(|| names(self, &PUBLISH))
    }

    /// Whether each `call` in it begins with the name of a command that reads. Only a run can tell for certain.
    pub(crate) fn seems_to_read(&self) -> bool {
        let names_read = |after_call: &str| {
            let quoted = after_call.trim_start().strip_prefix('(')?.trim_start().strip_prefix(['"', '\''])?;
            let (name, _) = quoted.split_once(['"', '\''])?;
            Spec::named(name.as_bytes()).filter(|spec| spec.access == Access::Reads)
        };
        let only_reads = |text: &str| text.split("call").skip(1).all(|call| names_read(call).is_some());
        *self.0.seems_to_read.get_or_init(|| str::from_utf8(self).is_ok_and(only_reads))
    }

    /// Whether it names a command whose [declaration](Spec) says that it may return keys.
    pub fn may_find_keys(&self) -> bool {
        *self.0.may_find_keys.get_or_init(|| {
            let text = String::from_utf8_lossy(self).to_ascii_lowercase();
            Spec::all().any(|spec| spec.may_return_keys && text.contains(spec.name))
        })
    }

    /// A number that it shares with its clones, and with no other source that exists.
    pub(crate) fn identity(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

/// Whether a text has the name of this command, in any case.
pub(crate) fn names(text: &[u8], command: &Spec) -> bool {
    let name = command.name.as_bytes();
    text.windows(name.len()).any(|word| word.eq_ignore_ascii_case(name))
}

impl<T: Into<Bytes>> From<T> for Source {
    fn from(text: T) -> Self {
        Source(Arc::new(Facts { text: text.into(), ..Facts::default() }))
    }
}

impl Deref for Source {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.0.text
    }
}

impl PartialEq for Source {
    fn eq(&self, other: &Self) -> bool {
        self.0.text == other.0.text
    }
}

impl Eq for Source {}
