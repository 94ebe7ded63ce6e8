//! The exit code and the message of a server that failed.

use super::place::PlaceError;
use crate::cli::Exit;
use crate::location::LocationError;
use crate::node::NodeError;
use crate::storage::StorageError;
use crate::storage::data_dir::DataDirError;

/// The exit code for the error that ended a server.
pub(crate) fn code(error: &anyhow::Error) -> u8 {
    error.chain().find_map(known).unwrap_or(Exit::Unavailable) as u8
}

/// The error that ended a server, with all its causes. Many errors quote their cause, which is then not repeated.
pub(crate) fn message(error: &anyhow::Error) -> String {
    let causes = error.chain().map(ToString::to_string);
    let joined = causes.reduce(|said, cause| match said.contains(&cause) {
        true => said,
        false => format!("{said}: {cause}"),
    });
    joined.unwrap_or_default()
}

fn known(cause: &(dyn std::error::Error + 'static)) -> Option<Exit> {
    if cause.is::<super::address::Unreachable>() {
        return Some(Exit::Usage);
    }
    if let Some(error) = cause.downcast_ref::<PlaceError>() {
        return Some(match error {
            PlaceError::Mistaken(_) => Exit::Usage,
            PlaceError::InUse(_)
            | PlaceError::GateInUse(_)
            | PlaceError::SentinelInUse(_)
            | PlaceError::Unbound { .. }
            | PlaceError::NoPort => Exit::Unavailable,
            PlaceError::OtherKind { .. }
            | PlaceError::OtherRing { .. }
            | PlaceError::NothingToReplace { .. }
            | PlaceError::WithoutTls { .. }
            | PlaceError::Alone { .. }
            | PlaceError::Needed { .. }
            | PlaceError::Sound { .. } => Exit::Conflict,
        });
    }
    if let Some(error) = cause.downcast_ref::<DataDirError>() {
        return Some(match error {
            DataDirError::Foreign { .. } | DataDirError::TooNew { .. } | DataDirError::Damaged { .. } => {
                Exit::Conflict
            }
            _ => Exit::Unavailable,
        });
    }
    match cause.downcast_ref::<NodeError>() {
        Some(NodeError::Location(error)) => Some(of_location(error)),
        Some(NodeError::Storage(_) | NodeError::Housekeeping(_)) => Some(Exit::Unavailable),
        None => cause.downcast_ref().map(of_location).or_else(|| cause.downcast_ref().map(of_storage)),
    }
}

fn of_location(error: &LocationError) -> Exit {
    match error {
        LocationError::TwoRings { .. }
        | LocationError::Refused(_)
        | LocationError::OtherVersion(_)
        | LocationError::Damaged(_) => Exit::Conflict,
        LocationError::Lan(_) => Exit::Unavailable,
        LocationError::Storage(error) => of_storage(error),
    }
}

fn of_storage(error: &StorageError) -> Exit {
    match error {
        StorageError::Corrupt { .. } | StorageError::NoOtherCopy { .. } | StorageError::Foreign { .. } => {
            Exit::Conflict
        }
        _ => Exit::Unavailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    #[test]
    fn a_cause_that_the_error_quotes_is_not_repeated() {
        let said = |outer: &'static str| message(&anyhow!("disk full").context(outer));
        assert_eq!(said("can't write (disk full): delete files"), "can't write (disk full): delete files");
        assert_eq!(said("can't write"), "can't write: disk full");
    }
}
