//! `corelog user`. Passwords are random, and appear only in the file that `add` and `rotate` print.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use clap::Subcommand;
use corelog::access::{AccessChangeReply, Principal};
use corelog::{Error, ErrorCode, ExposeSecret, SecretString};
use corelog_admin::access::{ListUsers, User};
use corelog_admin::units::{duration, span};
use corelog_protocol::command;
use serde_json::json;

use super::client_file::{ClientFile, FileOptions};
use super::report_brokers_behind;
use super::rights::Rights;
use super::rules::Entries;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::operation::Runner;
use crate::output::{Output, row, table};

const PASSWORD_RANDOM_BYTES: usize = 24;

#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Add a user with a random password, and print the connection file for the user's clients.
    ///
    /// The output is the only copy of the password. If it is redirected to a file, the file's mode is set to 0600.
    ///
    /// Example: corelog user add shop --produce orders --consume 'orders*' --group shop > shop.profile
    Add {
        /// Name of the user: 1 to 128 letters, digits, dots, hyphens, underscores and @.
        #[arg(value_parser = super::name)]
        name: String,
        #[command(flatten)]
        file: FileOptions,
        #[command(flatten)]
        rights: Box<Rights>,
    },
    List(ListUsers),
    /// Give a user a new random password, and print the user's new client file.
    ///
    /// Do not redirect the output to the profile that this command uses: the shell would empty that file first.
    ///
    /// Running Corelog clients reload their profile. To change a password without a restart, use --keep, write the output
    /// to a new file, and rename that file to the profile.
    Rotate {
        /// Name of the user.
        #[arg(value_parser = super::name)]
        name: String,
        /// Keep accepting the old password for this long, as in 1h. By default, the old password expires immediately,
        /// and the connections that used it are closed.
        #[arg(long, value_name = "TIME", value_parser = span)]
        keep: Option<Duration>,
        #[command(flatten)]
        file: FileOptions,
    },
    /// Delete a user with its ACL rules, roles and quotas, and close its connections. The last admin cannot be deleted.
    Delete {
        /// Name of the user.
        #[arg(value_parser = super::name)]
        name: String,
    },
}

pub fn run(context: &Context, output: &mut Output, command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Add { name, file, rights } => {
            let entries = Entries::of(&Principal::user(&name)?, &rights)?;
            set_password(context, output, &name, &file, |admin, password| {
                admin.create_user(&name, password, &entries.additions())
            })?;
            let grant = command!("corelog grant {}", name);
            output.progress().say(match entries.is_empty() {
                true => format!("added user {name}, without rights: give it some with {grant}"),
                false => format!("added user {name}"),
            });
            Ok(())
        }
        UserCommand::Rotate { name, keep, file } => {
            set_password(context, output, &name, &file, |admin, password| {
                admin.rotate_user(&name, password, keep.unwrap_or_default())
            })?;
            let old = match keep {
                Some(time) => format!("ends in {}", duration(time)),
                None => "has ended".into(),
            };
            output.progress().say(format!("user {name} has a new password; the old one {old}"));
            Ok(())
        }
        UserCommand::List(list) => {
            Runner { context, output }.report(&list, Failure::from, |users| list_text(users))
        }
        UserCommand::Delete { name } => {
            let deleted = context.connect_admin()?.delete_user(&name);
            let reply = deleted.map_err(|error| failure(&name, error))?;
            let brokers_behind = report_brokers_behind(output.json, &reply);
            let result = json!({ "user": name, "brokers_behind": brokers_behind });
            output.result(&result, |_| format!("deleted user {name}"))
        }
    }
}

/// Stores a new password using `change`, and prints the client file.
fn set_password(
    context: &Context,
    output: &mut Output,
    name: &str,
    options: &FileOptions,
    change: impl FnOnce(&corelog::Admin, &str) -> Result<AccessChangeReply, Error>,
) -> Result<()> {
    let admin = context.connect_admin()?;
    // Everything else that can fail is done before the change, because the output is the only copy of the password.
    let password = random_password()?;
    let text = ClientFile::prepare(context, &admin, options, output)?.text(name, &password);
    output.make_private();

    let rotate = command!("corelog user rotate {}", name);
    let get_another =
        format!("if `corelog user list` shows the user, get a password with {rotate}");
    let reply = change(&admin, password.expose_secret()).map_err(|error| {
        let failure = failure(name, error);
        if failure.exit == Exit::Unknown { failure.fix(&get_another) } else { failure }
    })?;
    let brokers_behind = report_brokers_behind(output.json, &reply);
    let written = match output.json {
        true => output.json(&json!({ "user": name, "file": text.expose_secret(), "brokers_behind": brokers_behind })),
        false => output.bytes(text.expose_secret().as_bytes()),
    };
    // Unlike in other commands, a closed pipe is an error here, because the new password would be lost.
    written.and_then(|()| output.flush()).map_err(|failure| {
        let what = format!("user {name} has a new password, which is lost: {}", failure.what);
        Failure::new(Exit::Refused, what).fix(get_another)
    })
}

/// Generates a password that contains only letters, digits, `-` and `_`, so that it needs no escaping in any file
/// format.
fn random_password() -> Result<SecretString> {
    let mut bytes = [0; PASSWORD_RANDOM_BYTES];
    File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes)).map_err(
        |error| {
            Failure::new(Exit::Refused, format!("cannot read /dev/urandom for a password: {error}"))
        },
    )?;
    Ok(BASE64_URL_SAFE_NO_PAD.encode(bytes).into())
}

fn failure(name: &str, error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::UserExists) => {
            Failure::new(Exit::Exists, format!("user {name} already exists")).fix(format!(
                "add rights with {command}, or get a file with a new password: \
                 {command2} revokes the old one, unless you add --keep",
                command = command!("corelog grant {}", name),
                command2 = command!("corelog user rotate {}", name)
            ))
        }
        Some(ErrorCode::UnknownUser) => {
            Failure::new(Exit::NotFound, format!("user {name} does not exist"))
                .fix("list the users with `corelog user list`")
        }
        _ => error.into(),
    }
}

fn list_text(users: &[User]) -> String {
    let rows = users.iter().map(|user| {
        let old_until =
            user.old_password_until_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        let old_until = old_until.map_or("-".into(), |time| format!("{time:.0}"));
        row![user.name, user.roles.join(", "), user.mechanisms.join(", "), old_until]
    });
    let columns = ["USER", "ROLES", "MECHANISMS", "OLD PASSWORD UNTIL"];
    table(&columns, rows)
}
