//! Changes a structure, and chooses its form: a small one is one value, and a large one is a [tree](thrifty_core::tree).

use super::indexed::{Plan, Splice};
use super::{Form, Indexed};
use crate::action::Workspace;
use crate::error::{Code, Error, Unsupported};
use std::sync::Arc;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::{Kind, Member};
use thrifty_core::tree::{Absent, Collection, MAX_BYTES, MAX_MEMBERS, Replacement};

const LARGE_MEMBER: Error = Error::fixed(
    Code::Err,
    "a value has at most 1048576 bytes, and so has a member, or a field with its value; nothing was done",
)
.because(Unsupported::LargeValue);

const OLD_NODES: Error = Error::fixed(
    Code::Err,
    "lists and streams need version 0.8.0 on all nodes; nothing was done: upgrade those that `storectl status` names",
);

/// What a command does to the members of a structure.
pub(crate) enum Changes {
    /// Each concerns another name. A hash that is one value adds new fields in this order.
    Some(Vec<Replacement>),
    /// It keeps only these, and doesn't read the others.
    Only(Vec<Member>),
}

/// How a structure changes. Making it may fail, but carrying it out doesn't.
pub(crate) enum Step {
    /// The structure stays one value.
    Splice(Plan),
    Replace(Form),
}

impl Form {
    /// A structure of these members, whose names differ.
    pub(crate) fn of(kind: Kind, members: Vec<Member>, workspace: &mut Workspace) -> Result<Form, Error> {
        let added = members.into_iter().map(|new| Replacement { old: None, new: Some(new) });
        let empty = Form::Flat(Arc::new(Indexed::empty(kind)));
        Ok(match empty.step(Changes::Some(added.collect()), workspace)? {
            Step::Splice(plan) => {
                let mut flat = Indexed::empty(kind);
                flat.apply(plan);
                Form::Flat(Arc::new(flat))
            }
            Step::Replace(form) => form,
        })
    }

    pub(crate) fn kind(&self) -> Kind {
        match self {
            Form::Flat(flat) => flat.kind(),
            Form::Tree(tree) => tree.kind(),
        }
    }

    /// The step that makes these changes.
    pub(crate) fn step(&self, changes: Changes, workspace: &mut Workspace) -> Result<Step, Error> {
        let kind = self.kind();
        let replacements = match changes {
            Changes::Some(replacements) => replacements,
            Changes::Only(members) => return Form::of(kind, members, workspace).map(Step::Replace),
        };
        if kind.is_sequence() && !workspace.makes_trees {
            return Err(OLD_NODES);
        }
        let size = |member: &Option<Member>| member.as_ref().map_or(0, |it| it.entry().bytes(kind));
        if replacements.iter().any(|it| size(&it.new) >= MAX_VALUE_BYTES) {
            return Err(LARGE_MEMBER);
        }
        let bytes = replacements.iter().fold(self.bytes(), |bytes, it| bytes + size(&it.new) - size(&it.old));
        let Workspace { pages, makes_trees, .. } = workspace;
        let most_flat = pages.as_ref().map_or(usize::MAX, |pages| pages.sizes().flat);
        let (mut tree, pages) = match self {
            Form::Flat(flat) if bytes <= most_flat || !*makes_trees => {
                return splices(flat, &replacements).map(Step::Splice);
            }
            Form::Flat(_) => {
                let old = self.members(pages)?.all()?.into_iter();
                let old = Vec::from_iter(old.map(|old| Replacement { old: None, new: Some(old) }));
                let pages = pages.as_deref_mut().ok_or(Absent)?;
                let mut tree = Collection::new(kind, pages);
                tree.edit(pages, &old)?;
                (tree, pages)
            }
            Form::Tree(tree) if bytes <= most_flat / 4 => {
                // No page is made or dropped, so nothing has changed if this fails.
                let value = tree.flat(pages.as_deref_mut().ok_or(Absent)?)?;
                let mut flat =
                    Indexed::decode(kind, &value).unwrap_or_else(|| unreachable!("it has the format"));
                flat.apply(splices(&flat, &replacements)?);
                return Ok(Step::Replace(Form::Flat(Arc::new(flat))));
            }
            Form::Tree(tree) => (tree.clone(), pages.as_deref_mut().ok_or(Absent)?),
        };
        let added = replacements.iter().filter(|it| it.old.is_none()).count();
        if tree.len() + added > MAX_MEMBERS || bytes > MAX_BYTES {
            let message = format!(
                "a {} has at most {MAX_MEMBERS} members and {MAX_BYTES} bytes: divide it among several keys; nothing was \
                 done",
                kind.name()
            );
            return Err(Error::new(Code::Err, message).because(Unsupported::LargeStructure));
        }
        tree.edit(pages, &replacements)?;
        Ok(Step::Replace(Form::Tree(tree)))
    }
}

fn splices(flat: &Indexed, replacements: &[Replacement]) -> Result<Plan, Error> {
    let positions = flat.positions(replacements.iter().filter_map(|it| Some(&it.old.as_ref()?.name)));
    flat.plan(replacements.iter().filter_map(|Replacement { old, new }| {
        match (old.as_ref().map(|old| positions[&old.name[..]]), new.as_ref().map(Member::entry)) {
            (Some(at), Some(new)) => Some(Splice::Replace(at, new)),
            (Some(at), None) => Some(Splice::Remove(at)),
            (None, new) => new.map(Splice::Add),
        }
    }))
}
