//! Operations as routes of an HTTP API: JSON in, JSON out. The broker's admin port adds sockets and logins.

mod command_line;
mod openapi;

use std::net::SocketAddr;

use corelog_protocol::shell::quoted;
pub use openapi::{OpenApi, Signature};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{
    Change, Consent, DryRun, Error, ErrorKind, Operation, Preview, Result, Session, results,
};

/// A type-erased operation.
pub struct Route {
    /// The path below `/api/`.
    pub name: &'static str,
    pub handler: Handler,
    signature: Signature,
}

/// The functions that handle a route. Each returns the JSON response.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Takes the query of a GET.
    Report(fn(&Session, &str) -> Result<String>),
    /// Both functions take the body of a POST. A preview also takes the route's name and the broker's address, to build
    /// the equivalent command.
    Change {
        preview: fn(&Session, &[u8], &str, SocketAddr) -> Result<String>,
        carry_out: fn(&Session, &[u8], Consent) -> Result<String>,
    },
}

results! {
    struct PreviewAnswer(preview: Preview, command: String) {
        /// The `corelog` command that makes the same change.
        command: String,
        #[serde(flatten)]
        dry_run: DryRun = DryRun::of(preview),
    }

    struct ErrorAnswer(message: String, preview: Option<Preview>) {
        error: ErrorMessage = ErrorMessage::of(message),
        /// The consequences that need confirmation. Present with status 428.
        #[serde(skip_serializing_if = "Option::is_none")]
        preview: Option<Preview>,
    }

    struct ErrorMessage(message: String) {
        message: String,
    }
}

impl Route {
    pub(crate) const fn report<R: Operation>(name: &'static str) -> Self {
        let handler = Handler::Report(|session, query| {
            let report: R = from_query(query)?;
            answer(session, &report, &report.run(session)?)
        });
        Self { name, handler, signature: Signature::of::<R, R::Output>() }
    }

    pub(crate) const fn change<C: Change>(name: &'static str) -> Self {
        let handler = Handler::Change {
            preview: preview::<C>,
            carry_out: |session, body, consent| {
                let change: C = from_body(body)?;
                answer(session, &change, &change.carry_out(session, consent)?)
            },
        };
        Self { name, handler, signature: Signature::of::<C, C::Output>() }
    }
}

fn preview<C: Change>(
    session: &Session,
    body: &[u8],
    route: &str,
    broker: SocketAddr,
) -> Result<String> {
    let change: C = from_body(body)?;
    let preview = change.dry_run(session)?;

    let (pipe, format) = match change.standard_input() {
        Some(line) => (format!("printf '%s\\n' {} | ", quoted(&line)), "--format json "),
        None => (String::new(), ""),
    };
    let yes = if preview.destroys.is_empty() { "" } else { "--yes " };
    // The command names the broker, so that pasting the command cannot change another cluster.
    let options = format!("{format}{yes}--broker {}", quoted(&broker.to_string()));
    let arguments = command_line::arguments(
        &C::augment_args(clap::Command::default()),
        &from_body(body)?,
        options,
    );

    let command = format!("{pipe}corelog {} {arguments}", route.replace('/', " "));
    to_json(&PreviewAnswer::of(preview, command))
}

fn answer<O: Operation>(session: &Session, operation: &O, output: &O::Output) -> Result<String> {
    if let Err(error) = operation.check_complete(output) {
        session.warn(error.to_string());
    }
    to_json(output)
}

/// An empty parameter counts as absent, since forms send their empty fields.
pub fn from_query<T: DeserializeOwned>(query: &str) -> Result<T> {
    let has_value = |pair: &&str| pair.split_once('=').is_some_and(|(_, value)| !value.is_empty());
    let pairs: Vec<&str> = query.split('&').filter(has_value).collect();
    serde_urlencoded::from_str(&pairs.join("&")).map_err(invalid_input)
}

fn from_body<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    // Parse into a map first. Deserializing the struct directly would also accept a JSON array, and would add a line
    // and column to each error message.
    let fields = serde_json::from_slice(body).map_err(invalid_input)?;
    serde_json::from_value(serde_json::Value::Object(fields)).map_err(invalid_input)
}

fn invalid_input(error: impl ToString) -> Error {
    ErrorKind::Input.error("invalid input", error.to_string())
}

pub fn to_json(value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value)
        .map_err(|error| ErrorKind::Refused.error("the result is not JSON", error.to_string()))
}
