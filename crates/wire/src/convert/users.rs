//! The table of users.

use super::Malformed;
use crate::location as pb;
use bytes::Bytes;
use thrifty_core::ring::users::{Level, Right, User, Users};

fn level(number: i32) -> Result<Level, Malformed> {
    match pb::Level::try_from(number) {
        Ok(pb::Level::Read) => Ok(Level::Read),
        Ok(pb::Level::Write) => Ok(Level::Write),
        Ok(pb::Level::Admin) => Ok(Level::Admin),
        _ => Err(Malformed::Range("the level of a permission")),
    }
}

fn level_to(level: Level) -> i32 {
    (match level {
        Level::Read => pb::Level::Read,
        Level::Write => pb::Level::Write,
        Level::Admin => pb::Level::Admin,
    })
    .into()
}

/// The users of a ring. This checks all limits.
pub fn users(users: pb::Users) -> Result<Users, Malformed> {
    let right = |right: pb::Right| -> Result<Right, Malformed> {
        Ok(Right { level: level(right.level)?, prefix: right.prefix })
    };
    let user = |user: pb::User| {
        let hash =
            |hash: Bytes| (&hash[..]).try_into().map_err(|_error| Malformed::Range("the hash of a token"));
        let tokens = user.token_hashes.into_iter().map(hash).collect::<Result<_, _>>()?;
        let rights = user.rights.into_iter().map(right).collect::<Result<_, _>>()?;
        Ok((user.name, User { rights, tokens }))
    };
    let count = users.users.len();
    let all = users.users.into_iter().map(user).collect::<Result<_, Malformed>>()?;
    let users = Users { revision: users.revision, all };
    if users.is_valid() && users.all.len() == count {
        Ok(users)
    } else {
        Err(Malformed::Range("the table of users"))
    }
}

/// The protobuf form.
pub fn users_to(users: &Users) -> pb::Users {
    let right = |right: &Right| pb::Right { level: level_to(right.level), prefix: right.prefix.clone() };
    let user = |(name, user): (&String, &User)| pb::User {
        name: name.clone(),
        rights: user.rights.iter().map(right).collect(),
        token_hashes: user.tokens.iter().map(|hash| Bytes::copy_from_slice(hash)).collect(),
    };
    pb::Users { revision: users.revision, users: users.all.iter().map(user).collect() }
}
