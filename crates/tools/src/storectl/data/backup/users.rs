//! The users in a backup. Only administrators may read or change those of a ring, but all clients learn their number.

use super::folder::Folder;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::access::user;
use prost::Message;
use thrifty_client::client::Client;
use thrifty_core::backup::restore::UsersStep;
use thrifty_core::ring::users::Users;
use thrifty_wire::convert;
use thrifty_wire::location::TlsMode;
use thrifty_wire::text::{self, of_step};

/// Gives a new backup the users of the ring. Without the right to read them, the folder keeps those that it has.
pub(super) async fn save(client: &Client, folder: &mut Folder) -> Result<(), Failure> {
    match read(client).await? {
        Ok(users) => folder.set_users(&convert::users_to(&users).encode_to_vec()),
        Err(denied) => {
            let what = match folder.next().users_as_of_ms {
                Some(as_of_ms) => format!("keeps the users of {}", text::utc(as_of_ms)),
                None => "is without the users of the ring".into(),
            };
            notice(TOOL, &format!("the backup {what}: {}", of_step(denied)));
        }
    }
    Ok(())
}

/// Reads the users of a backup.
pub(super) fn parse(base64: &str) -> Result<Users, String> {
    let users = Message::decode(text::bytes::from_base64(base64)?).map_err(|error| error.to_string())?;
    convert::users(users).map_err(|error| error.to_string())
}

/// Does the [`UsersStep`] in another ring than that of the backup.
pub(super) async fn restore(client: &Client, saved: Option<&Users>, uses_tls: bool) -> Result<(), Failure> {
    let step = async {
        let Ok(found) = read(client).await? else {
            notice(TOOL, "the ring has users already, and keeps them");
            return Ok(());
        };
        match (UsersStep::of(saved, &found, uses_tls), saved) {
            (UsersStep::Refuse, _) => return Err(refusal(saved)),
            (UsersStep::Restore, Some(saved)) => replace(client, &found, saved).await?,
            (_, None) => notice(
                TOOL,
                "the backup has no users, because it was made without the permission to read them",
            ),
            (_, Some(saved)) if saved.all.is_empty() || saved.all == found.all || !uses_tls => {}
            (_, Some(_)) => {
                notice(TOOL, "the ring has had users already, so those in the backup are left out")
            }
        }
        Ok(())
    };
    step.await.map_err(|Failure { exit, message }| {
        Failure::new(exit, format!("no key was restored, because of the users: {}", of_step(message)))
    })
}

/// Fails if the users of a backup are left out, because the ring can have none without TLS.
pub(super) fn must_have_tls(saved: Option<&Users>, uses_tls: bool) -> Result<(), Failure> {
    if uses_tls || saved.is_none_or(|saved| saved.all.is_empty()) {
        return Ok(());
    }
    let message = "the keys are restored, but not the users, because this ring doesn't use TLS: everybody who reaches \
        it may use all keys. To get the users, too, start its nodes with --tls, and run the same command again";
    Err(Failure::new(Exit::Conflict, message))
}

async fn replace(client: &Client, found: &Users, saved: &Users) -> Result<(), Failure> {
    let edit = |current: &mut Users| {
        if current != found && current.all != saved.all {
            return Err(Failure::new(Exit::Conflict, "they have just changed: run the same command again"));
        }
        current.all.clone_from(&saved.all);
        // Also a table without any user is in force.
        current.revision = current.revision.max(1);
        Ok(())
    };
    user::change(client, edit).await?;
    notice(TOOL, "the users are restored");
    Ok(())
}

fn refusal(saved: Option<&Users>) -> Failure {
    let why = match saved {
        Some(_) => "the backup's ring had the user `client`, and this ring lacks it",
        None => "the backup was made without the permission to read them",
    };
    let message = format!(
        "{why}. So every client with a certificate could read and write all keys. First say what these may do: \
         `storectl user add client --right write` allows everything, and --prefix limits that"
    );
    Failure::new(Exit::Conflict, message)
}

/// The users of the ring, or why the tool may not read them.
async fn read(client: &Client) -> Result<Result<Users, String>, Failure> {
    let denied = match user::read(client).await {
        Err(Failure { exit: Exit::Conflict, message }) => message,
        read => return read.map(Ok),
    };
    let status = client.status().await?;
    let reports = status.nodes.iter().filter_map(|node| node.health.as_ref());
    // A report without a mode doesn't count the users either.
    let counts =
        reports.filter(|health| health.tls_mode() != TlsMode::Unspecified).map(|health| health.users);
    Ok(if counts.max() == Some(0) { Ok(Users::default()) } else { Err(denied) })
}
