//! Changes a structure, and chooses its form: a small one is one value, and a large one is a [tree](thrifty_core::tree).

use super::indexed::{Plan, Splice};
use super::{Form, Indexed, Members};
use crate::action::Workspace;
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::{Entry, Kind, Member};
use thrifty_core::tree::{Absent, Collection, MAX_BYTES, MAX_MEMBERS, Pages, Prepared, Replacement, Sizes};

const LARGE_MEMBER: Error = Error::fixed(
    Code::Err,
    "a value has at most 1048576 bytes, and so has a member, or a field with its value; nothing was done",
)
.because(Unsupported::LargeValue);

/// What a command does to the members of a structure.
pub(crate) enum Changes {
    /// Each concerns another name. A hash that is one value adds new fields in this order.
    Some(Vec<Replacement>),
    /// It keeps only these, and doesn't read the others.
    Only(Vec<Member>),
    /// After such replacements, a tree [drops](Collection::prepare) the members at these positions.
    Cut(Vec<Replacement>, Vec<Range<usize>>),
}

/// How a structure changes. Making it may fail, and changes nothing. Carrying it out doesn't fail.
pub(crate) enum Step {
    /// The structure stays one value.
    Splice(Plan),
    Flat(Indexed),
    Tree(Prepared),
}

impl Step {
    /// The step to a structure of these members, whose names differ.
    fn to(kind: Kind, members: Vec<Member>, workspace: &mut Workspace) -> Result<Step, Error> {
        let empty = Form::Flat(Arc::new(Indexed::empty(kind)));
        Ok(match empty.step(Changes::Some(additions(members)), workspace)? {
            Step::Splice(plan) => {
                let mut flat = Indexed::empty(kind);
                flat.apply(plan);
                Step::Flat(flat)
            }
            step => step,
        })
    }
}

impl Form {
    /// A structure of these members, whose names differ.
    pub(crate) fn of(kind: Kind, members: Vec<Member>, workspace: &mut Workspace) -> Result<Form, Error> {
        let step = Step::to(kind, members, workspace)?;
        Ok(Form::Flat(Arc::new(Indexed::empty(kind))).after(step, workspace))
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
        let (replacements, cut) = match changes {
            Changes::Some(replacements) => (replacements, Vec::new()),
            Changes::Only(members) => return Step::to(kind, members, workspace),
            Changes::Cut(replacements, positions) => (replacements, positions),
        };
        if replacements.iter().any(|it| size(kind, &it.new) >= MAX_VALUE_BYTES) {
            return Err(LARGE_MEMBER);
        }
        let bytes = replacements
            .iter()
            .fold(self.bytes(), |bytes, it| bytes + size(kind, &it.new) - size(kind, &it.old));
        match (self, workspace.pages.as_deref_mut()) {
            (Form::Flat(flat), Some(pages)) if !stays_flat(flat, &replacements, bytes, pages.sizes()) => {
                let members = members_after(&mut Members::Flat(flat), replacements)?;
                tree_step(&Collection::new(kind, pages), pages, &additions(members), &[])
            }
            (Form::Flat(flat), _) => splices(flat, &replacements).map(Step::Splice),
            (Form::Tree(_), None) => Err(Absent.into()),
            (Form::Tree(tree), Some(pages)) if cut.is_empty() && bytes <= pages.sizes().flat / 4 => {
                let members = members_after(&mut Members::Tree(tree, pages), replacements)?;
                Step::to(kind, members, workspace)
            }
            (Form::Tree(tree), Some(pages)) => tree_step(tree, pages, &replacements, &cut),
        }
    }

    /// Carries out a step that was made for it. It copies the index of a flat structure if another reference shares that.
    pub(crate) fn after(self, step: Step, workspace: &mut Workspace) -> Form {
        match (step, self, workspace.pages.as_deref_mut()) {
            (Step::Splice(plan), Form::Flat(mut flat), _) => {
                workspace.indexes.forget(&flat);
                Arc::make_mut(&mut flat).apply(plan);
                Form::Flat(flat)
            }
            (Step::Flat(flat), ..) => Form::Flat(Arc::new(flat)),
            (Step::Tree(prepared), _, Some(pages)) => Form::Tree(Arc::new(prepared.commit(pages))),
            (Step::Splice(_) | Step::Tree(_), ..) => {
                unreachable!("the step was made for this form and workspace")
            }
        }
    }
}

fn size(kind: Kind, member: &Option<Member>) -> usize {
    member.as_ref().map_or(0, |member| member.entry().bytes(kind))
}

fn additions(members: Vec<Member>) -> Vec<Replacement> {
    members.into_iter().map(|new| Replacement { old: None, new: Some(new) }).collect()
}

fn replaced_names(replacements: &[Replacement]) -> BTreeSet<&[u8]> {
    replacements.iter().filter_map(|it| Some(&it.old.as_ref()?.name[..])).collect()
}

/// Whether a structure stays one value after these changes, which give it so many bytes.
fn stays_flat(flat: &Indexed, replacements: &[Replacement], bytes: usize, sizes: Sizes) -> bool {
    if bytes <= sizes.flat {
        return true;
    }
    let replaced = replaced_names(replacements);
    let new = replacements.iter().filter_map(|it| it.new.as_ref()).map(Member::entry);
    if bytes > MAX_VALUE_BYTES || flat.len() - replaced.len() + new.clone().count() > sizes.few {
        return false;
    }
    let unchanged = flat.entries().filter(|entry| !replaced.contains(entry.name));
    let largest = unchanged.chain(new).map(|entry| entry.bytes(flat.kind())).max().unwrap_or(0);
    bytes - largest <= sizes.beside_largest
}

/// All members after these changes. It copies none of those that go.
fn members_after(old: &mut Members<'_>, replacements: Vec<Replacement>) -> Result<Vec<Member>, Error> {
    let replaced = replaced_names(&replacements);
    let mut members = Vec::new();
    if replaced.len() < old.len() {
        old.visit(0..old.len(), usize::MAX, |Entry { name, value, score }| {
            if !replaced.contains(name) {
                members.push(Member {
                    name: Bytes::copy_from_slice(name),
                    value: Bytes::copy_from_slice(value),
                    score,
                });
            }
            ControlFlow::Continue(())
        })?;
    }
    members.extend(replacements.into_iter().filter_map(|it| it.new));
    Ok(members)
}

fn tree_step(
    tree: &Collection,
    pages: &mut Pages,
    replacements: &[Replacement],
    cut: &[Range<usize>],
) -> Result<Step, Error> {
    let prepared = tree.prepare(pages, replacements, cut)?;
    if prepared.collection().len() > MAX_MEMBERS || prepared.collection().bytes() > MAX_BYTES {
        let message = format!(
            "a {} has at most {MAX_MEMBERS} members and {MAX_BYTES} bytes: divide it among several keys; nothing was done",
            tree.kind().name()
        );
        return Err(Error::new(Code::Err, message).because(Unsupported::LargeStructure));
    }
    Ok(Step::Tree(prepared))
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
