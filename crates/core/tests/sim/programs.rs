//! A toy interpreter for the programs that clients run on a key. Each program returns the value that it finds.

use bytes::Bytes;
use thrifty_core::request::change::Edit;
use thrifty_core::request::judge::{Judged, Judging};

/// What a program does. Its text is the number of its request.
pub(crate) enum Program {
    /// It changes nothing.
    Look,
    /// It puts this value.
    Swap(i64),
    /// The same, but it waits for the next batch if another program has run in this one.
    Slow(i64),
}

impl Program {
    pub(crate) fn of(text: &Bytes) -> Self {
        let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).expect("a number");
        match number % 3 {
            0 => Program::Look,
            1 => Program::Swap(number),
            _ => Program::Slow(number),
        }
    }
}

pub(crate) fn run(judging: &Judging) -> Judged {
    let mut has_run = false;
    judging.judge(|text, there| {
        let edit = match (Program::of(text), std::mem::replace(&mut has_run, true)) {
            (Program::Slow(_), true) => return None,
            (Program::Look, _) => None,
            _ => Some(Edit::Put { value: text.clone(), content_type: String::new(), ttl: None }),
        };
        Some((there.and_then(|record| record.value.clone()).unwrap_or_default(), edit))
    })
}
