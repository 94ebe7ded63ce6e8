//! Reads the members of a [tree](crate::tree) from the snapshots that have its root: rule 9.

use super::pieces::{Cut, Cutter};
use super::reading::Reader;
use super::{Nodes, Refused};
use crate::record::structure::{Kind, Member};
use crate::record::{MAX_VALUE_BYTES, Record};
use crate::tree::{self, Absent, Collection, Fault, Pages, Sizes};

/// The most members that are read in one step, so that even tiny pages take little memory.
const STEP_MEMBERS: usize = 1 << 15;

/// Whether a record has to be [unfolded](Unfolding).
pub(super) fn is_root(record: &Record) -> bool {
    Kind::of_tree(&record.content_type).is_some()
}

/// Turns a root into the values that are saved for its key: one, or several [pieces](super::pieces). If a page is
/// lost, the last of them is a [lost](Record::lost) value.
pub(super) struct Unfolding {
    root: Record,
    /// `None` after the last value.
    cutter: Option<Cutter>,
    /// The members that were read, and are not in the cutter yet.
    members: std::vec::IntoIter<Member>,
    /// Where the next step begins; `None` after the last one.
    cursor: Option<u64>,
}

impl Unfolding {
    pub(super) fn new(root: Record) -> Self {
        let cutter = Kind::of_tree(&root.content_type).map(Cutter::new);
        Unfolding { root, cutter, members: Default::default(), cursor: Some(0) }
    }

    /// The next value; `None` at the end.
    pub(super) async fn next(&mut self, reader: &Reader<'_, impl Nodes>) -> Result<Option<Record>, Refused> {
        let Some(cutter) = self.cutter.take() else { return Ok(None) };
        match self.cut(reader, cutter).await {
            Ok(Cut { value, content_type }) => {
                Ok(Some(Record { value: Some(value), content_type, ..self.root.clone() }))
            }
            Err(Fault::Lost) => Ok(Some(self.root.clone().lost())),
            Err(Fault::Driver(why)) => Err(why),
            Err(Fault::TooMuch | Fault::AnchorBusy) => {
                Err(Refused::ForGood("the pages of a collection need too much memory".into()))
            }
        }
    }

    /// Puts the cutter back if further values follow.
    async fn cut(
        &mut self,
        reader: &Reader<'_, impl Nodes>,
        mut cutter: Cutter,
    ) -> Result<Cut, Fault<Refused>> {
        let collection = Collection::of_record(&self.root).ok_or(Fault::Lost)?;
        if collection.bytes() <= MAX_VALUE_BYTES {
            // A get returns the same bytes, which a restore compares.
            let value = read(reader, |pages| collection.flat(pages)).await?;
            return Ok(Cut { value, content_type: collection.kind().content_type().into() });
        }
        loop {
            if let Some(piece) = self.members.find_map(|member| cutter.push(member)) {
                self.cutter = Some(cutter);
                return Ok(piece);
            }
            let Some(cursor) = self.cursor else { break };
            let (members, next) = read(reader, |pages| collection.scan(pages, cursor, STEP_MEMBERS)).await?;
            self.members = members.into_iter();
            self.cursor = (next != 0).then_some(next);
        }
        if cutter.count() != collection.len() as u64 {
            return Err(Fault::Lost);
        }
        cutter.finish().ok_or(Fault::Lost)
    }
}

async fn read<T>(
    reader: &Reader<'_, impl Nodes>,
    function: impl FnMut(&mut Pages) -> Result<T, Absent>,
) -> Result<T, Fault<Refused>> {
    reader.keep_alive().await;
    tree::read(reader, &mut Pages::new(None, Sizes::USUAL, 0), function).await
}
