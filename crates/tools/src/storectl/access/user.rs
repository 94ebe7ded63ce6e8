//! `storectl user`: the users of a ring, their rights and their tokens.

use super::files::write;
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::ring::status::fresh_table;
use crate::storectl::shared::agreement::{ask_any, timed};
use crate::storectl::shared::database;
use crate::storectl::shared::target::Target;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use thrifty_client::client::{Client, ClientError};
use thrifty_core::record::database::Database;
use thrifty_core::ring::users::{self, CERTIFIED, MAX_RIGHTS, MAX_TOKENS, TokenHash, User, Users};
use thrifty_wire::bearer::BearerToken;
use thrifty_wire::bearer::hash;
use thrifty_wire::convert;
use thrifty_wire::location::{GetUsersRequest, SetUsersRequest};
use thrifty_wire::text;
use thrifty_wire::tls::expiry::shell_word;
use thrifty_wire::tls::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE, TOKEN};
use tonic::Code;

/// How often a change is tried while others change the users, too.
const TRIES: u32 = 10;

/// The longest pause before another try, in milliseconds. It is random, so that two administrators don't collide again.
const MAX_PAUSE_MS: u64 = 300;

/// What that means while there is no such user.
const UNLIMITED: &str = "programs with the certificate in DIR/client may read and write all keys";

#[derive(Subcommand)]
pub(crate) enum UserCommand {
    /// Make a user and print its token, or give a user another permission
    #[command(after_help = "\
Examples:
  storectl --tls certs/admin user add jobs --right write --prefix jobs/ --save certs/jobs
  storeput --tls certs/jobs jobs/1 waiting
  sed 's/^/Authorization: Bearer /' certs/jobs/token |
    curl --cacert certs/jobs/ca.crt --header @- https://localhost:9900/v1/kv/jobs/1

Permissions are read, write (which includes read) and admin (which includes everything). A user can have several.
Programs with the certificate in certs/client may read and write all keys. To limit them, too, give the user
named `client` a permission.")]
    Add {
        /// The name: letters, digits, hyphens, underscores and dots
        #[arg(value_parser = name)]
        name: String,
        #[command(flatten)]
        right: RightArgs,
        #[command(flatten)]
        save: Save,
    },
    /// Remove a user, or only one of its permissions. This takes effect at once
    #[command(
        after_help = "Examples:\n  storectl user rm jobs\n  storectl user rm jobs --right write --prefix jobs/"
    )]
    Rm {
        /// The name
        name: String,
        /// Remove only this permission
        #[arg(long, value_enum)]
        right: Option<Level>,
        /// The prefix of the permission to remove
        #[arg(long, requires = "right", value_parser = NonEmptyStringValueParser::new())]
        prefix: Option<String>,
        /// The database of the permission to remove
        #[arg(long, requires = "right", value_name = "NUMBER", value_parser = database)]
        database: Option<Database>,
    },
    /// Give a user a new token. The last one stays valid until the next new one
    #[command(
        after_help = "Examples:\n  storectl user token jobs --save certs/jobs\n\nIf the token was stolen, run this, copy the directory to the user's programs, and run and copy it again."
    )]
    Token {
        /// The name
        name: String,
        #[command(flatten)]
        save: Save,
    },
    /// List the users and their permissions
    Ls {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
pub(crate) struct RightArgs {
    /// What the user may do
    #[arg(long, value_enum)]
    right: Level,

    /// Only with keys that begin with this. May be given several times
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    prefix: Vec<String>,

    /// Only in this database of Redis. Without it, a prefix is for database 0, and no prefix is for all databases
    #[arg(long, value_name = "NUMBER", value_parser = database)]
    database: Option<Database>,
}

#[derive(Args)]
pub(crate) struct Save {
    /// Write the token to this directory instead of stdout, with the ring's ca.crt. Programs use it with --tls
    #[arg(long = "save", value_name = "DIR", value_parser = path())]
    folder: Option<PathBuf>,
}

/// [`users::Level`] as an option's value.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Level {
    /// Read keys, and see the state of the ring
    Read,
    /// Also write and delete keys
    Write,
    /// Also stop and remove nodes, and change the users
    Admin,
}

impl From<Level> for users::Level {
    fn from(level: Level) -> Self {
        match level {
            Level::Read => users::Level::Read,
            Level::Write => users::Level::Write,
            Level::Admin => users::Level::Admin,
        }
    }
}

fn name(text: &str) -> Result<String, String> {
    let valid = users::is_name(text).then(|| text.to_owned());
    valid.ok_or_else(|| "write up to 64 letters, digits, hyphens, underscores and dots".into())
}

impl UserCommand {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        match self {
            UserCommand::Add { name, right, save } => {
                if save.folder.is_some() {
                    must_have_tokens(name)?;
                }
                save.check(target, name)?;
                let ring = client.layout().name.clone();
                let token = (name != CERTIFIED).then(|| BearerToken::generate(&ring, name));
                let mut tokens = Vec::new();
                change(&client, |users| add(users, name, right, token.as_deref()).map(|all| tokens = all))
                    .await?;
                match token.filter(|token| tokens.contains(&hash(token))) {
                    Some(token) => save.hand_out(target, name, &token),
                    None => {
                        save.must_have_one_of(&tokens, name)?;
                        // Scripts take all that is on stdout for the token.
                        let keeps = if tokens.is_empty() { "" } else { ", and its token stays the same" };
                        notice(TOOL, &format!("user {name} now has this permission{keeps}"));
                        Ok(())
                    }
                }
            }
            UserCommand::Rm { name, right, prefix, database } => {
                let right =
                    right.map(|level| right_of(level, *database, prefix.as_deref().unwrap_or_default()));
                // On a retry, the first try may have succeeded.
                let mut tried = false;
                change(&client, |users| {
                    let removed = remove(users, name, right.as_ref());
                    if std::mem::replace(&mut tried, true) { Ok(()) } else { removed }
                })
                .await?;
                cli::print(match right {
                    None if name == CERTIFIED => {
                        "user client may do nothing now: `storectl user add client` gives it a permission"
                            .into()
                    }
                    None => format!("user {name} is removed"),
                    Some(_) => format!("user {name} doesn't have this permission any more"),
                })
            }
            UserCommand::Token { name, save } => {
                must_have_tokens(name)?;
                save.check(target, name)?;
                let token = BearerToken::generate(&client.layout().name, name);
                change(&client, |users| {
                    let user = users.all.get_mut(name).ok_or_else(|| no_user(name))?;
                    // On a retry, the first try may have succeeded.
                    if !user.tokens.contains(&hash(&token)) {
                        user.tokens.insert(0, hash(&token));
                        user.tokens.truncate(MAX_TOKENS);
                    }
                    Ok(())
                })
                .await?;
                save.hand_out(target, name, &token)
            }
            UserCommand::Ls { json } => list(&read(&client).await?, *json),
        }
    }
}

impl Save {
    /// Fails if the token of this user should not be saved there.
    fn check(&self, target: &Target, user: &str) -> Result<(), Failure> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let refuse = |why: String| Err(Failure::new(Exit::Usage, why));
        if target.connect.tls_folder().is_none() {
            return refuse("users need a ring with TLS: give your certificate with --tls".into());
        }
        match BearerToken::parse(&saved_token(folder).unwrap_or_default()) {
            Some(other) if other.user != user => refuse(format!(
                "{} has the token of user {}: choose another directory",
                folder.display(),
                other.user
            )),
            _ if [CERTIFICATE, AUTHORITY_KEY].iter().any(|file| folder.join(file).exists()) => {
                refuse(format!("{} has a certificate already: choose another directory", folder.display()))
            }
            _ => Ok(()),
        }
    }

    /// Fails if a directory is given, and it lacks a valid token of this user. The ring keeps only these hashes, so it
    /// can't hand a token out again.
    fn must_have_one_of(&self, tokens: &[TokenHash], user: &str) -> Result<(), Failure> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let why = match saved_token(folder) {
            Ok(token) if tokens.contains(&hash(&token)) => return Ok(()),
            Ok(_) => "is not a valid token of it".into(),
            Err(error) => format!("can't be read ({error})"),
        };
        Err(Failure::new(
            Exit::Conflict,
            format!(
                "user {user} exists already and now has this permission, but {} {why}: copy its token there, or make \
                 a new one with `storectl user token {user} --save {}`",
                folder.join(TOKEN).display(),
                shell_word(folder)
            ),
        ))
    }

    /// Saves or prints the token of a user.
    fn hand_out(&self, target: &Target, user: &str, token: &str) -> Result<(), Failure> {
        let (Some(folder), Some(own)) = (&self.folder, target.connect.tls_folder()) else {
            let how = "its programs send this token with each request, as `Authorization: Bearer TOKEN`";
            notice(TOOL, how);
            return cli::print(token);
        };
        let saved = fs::create_dir_all(folder).map_err(anyhow::Error::from).and_then(|()| {
            write(&folder.join(AUTHORITY), &fs::read(own.join(AUTHORITY))?, false)?;
            write(&folder.join(TOKEN), format!("{token}\n").as_bytes(), true)
        });
        saved.map_err(|error| {
            let what = format!("user {user} has a new token, but it is not saved ({error:#})");
            Failure::new(
                Exit::Unavailable,
                format!("{what}: make another one with `storectl user token {user}`"),
            )
        })?;
        cli::print(format!("programs of this user start with --tls {}", folder.display()))
    }
}

fn saved_token(folder: &Path) -> io::Result<String> {
    Ok(text::decode::file(&folder.join(TOKEN))?.trim().to_owned())
}

fn must_have_tokens(name: &str) -> Result<(), Failure> {
    let why = "user client stands for all programs with the directory `client`, so it has no token";
    if name == CERTIFIED { Err(Failure::new(Exit::Usage, why)) } else { Ok(()) }
}

fn no_user(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no user {name}: see `storectl user ls`"))
}

fn right_of(level: Level, database: Option<Database>, prefix: &str) -> users::Right {
    let (level, prefix) = (level.into(), prefix.to_owned().into());
    match database {
        Some(database) => users::Right::in_database(level, database, prefix),
        None => users::Right { level, prefix },
    }
}

/// Adds rights to a user. Makes the user with this token if there is none. Returns the user's valid tokens.
fn add(
    users: &mut Users,
    name: &str,
    right: &RightArgs,
    token: Option<&str>,
) -> Result<Vec<TokenHash>, Failure> {
    let user = users.all.entry(name.to_owned());
    let user = user.or_insert_with(|| User { tokens: Vec::from_iter(token.map(hash)), ..User::default() });
    let tokens = user.tokens.clone();
    if right.prefix.is_empty() {
        user.rights.insert(right_of(right.right, right.database, ""));
    }
    user.rights.extend(right.prefix.iter().map(|prefix| right_of(right.right, right.database, prefix)));
    let refuse = |why: &str| Err(Failure::new(Exit::Usage, why));
    match () {
        () if right.right == Level::Admin && (!right.prefix.is_empty() || right.database.is_some()) => {
            refuse(
                "an administrator can change its own permissions, so --prefix and --database would not limit it",
            )
        }
        () if user.rights.len() > MAX_RIGHTS => refuse("a user can have at most 16 permissions"),
        () if !users.is_valid() => refuse("a prefix is longer than 256 bytes, or there are too many users"),
        () => Ok(tokens),
    }
}

/// Removes a user, or one of its rights.
fn remove(users: &mut Users, name: &str, right: Option<&users::Right>) -> Result<(), Failure> {
    let Some(right) = right else {
        return if users.remove(name) { Ok(()) } else { Err(no_user(name)) };
    };
    let user = users.all.get_mut(name).ok_or_else(|| no_user(name))?;
    match user.rights.remove(right) {
        true => Ok(()),
        false => {
            let why = format!("user {name} doesn't have this permission: see `storectl user ls`");
            Err(Failure::new(Exit::NotFound, why))
        }
    }
}

/// The users of the ring.
pub(crate) async fn read(client: &Client) -> Result<Users, Failure> {
    let answer = ask_any(client, async |mut node| node.get_users(timed(GetUsersRequest {})).await).await;
    let users = answer.map_err(ClientError::of_read)?.into_inner().users.unwrap_or_default();
    convert::users(users).map_err(|error| Failure::new(Exit::Conflict, error.to_string()))
}

/// Changes the users. If others change them at the same time, this tries again.
pub(crate) async fn change(
    client: &Client,
    mut edit: impl FnMut(&mut Users) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut tries = 0;
    loop {
        let mut users = read(client).await?;
        let before = users.clone();
        edit(&mut users)?;
        if users == before {
            return Ok(());
        }
        users.revision = before.revision + 1;
        let new = convert::users_to(&users);
        let request = || timed(SetUsersRequest { users: Some(new.clone()) });
        match ask_any(client, async |mut node| node.set_users(request()).await).await {
            Err(status) if status.code() == Code::AlreadyExists && tries < TRIES => {
                tries += 1;
                tokio::time::sleep(Duration::from_millis(rand::random_range(..MAX_PAUSE_MS))).await;
            }
            answer => return answer.map(drop).map_err(|status| ClientError::from(status).into()),
        }
    }
}

pub(super) fn list(users: &Users, json: bool) -> Result<(), Failure> {
    if json {
        let right = |right: &users::Right| {
            let mut told = json!({ "right": right.level.name() });
            let (database, prefix) = right.place();
            text::bytes::insert(&mut told, "prefix", prefix);
            if let Some(database) = database.filter(|_| prefix != right.prefix) {
                told["database"] = database.number().into();
            }
            told
        };
        let user = |(name, user): (&String, &User)| {
            json!({
                "name": name,
                "rights": user.rights.iter().map(right).collect::<Vec<_>>(),
                "tokens": user.tokens.len(),
            })
        };
        return cli::print(json!(users.all.iter().map(user).collect::<Vec<_>>()));
    }
    let mut table = fresh_table(&["user", "may"]);
    for (name, user) in &users.all {
        table.add_row([name.clone(), user.to_string()]);
    }
    if !users.all.contains_key(CERTIFIED) {
        notice(TOOL, UNLIMITED);
    }
    match users.all.is_empty() {
        true => cli::print("there are no users"),
        false => cli::print(table),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_rights_are_added_and_removed() {
        let (mut users, token) = (Users::default(), BearerToken::generate("a", "jobs"));
        let args = |right, prefix: &[&str]| RightArgs {
            right,
            database: None,
            prefix: prefix.iter().map(|p| (*p).into()).collect(),
        };
        let exit = |result: Result<Vec<TokenHash>, Failure>| result.map_err(|failure| failure.exit);
        assert_eq!(
            exit(add(&mut users, "jobs", &args(Level::Write, &["a/", "b/"]), Some(&token))),
            Ok(vec![hash(&token)])
        );
        assert_eq!(
            exit(add(&mut users, "jobs", &args(Level::Read, &[]), Some("other"))),
            Ok(vec![hash(&token)])
        );
        assert_eq!((users.all["jobs"].rights.len(), &users.all["jobs"].tokens[..]), (3, &[hash(&token)][..]));
        assert_eq!(exit(add(&mut users.clone(), "x", &args(Level::Admin, &["a"]), None)), Err(Exit::Usage));
        let mut removed = |name: &str, right: Option<&users::Right>| {
            remove(&mut users, name, right).map_err(|failure| failure.exit)
        };
        assert_eq!(removed("jobs", Some(&right_of(Level::Write, None, "a/"))), Ok(()));
        assert_eq!(removed("jobs", Some(&right_of(Level::Write, None, "a/"))), Err(Exit::NotFound));
        assert_eq!((removed("jobs", None), removed("jobs", None)), (Ok(()), Err(Exit::NotFound)));
    }
}
