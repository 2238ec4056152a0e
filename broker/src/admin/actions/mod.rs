//! The changes that the console can make. Each has a preview, which changes nothing, and says what would be destroyed.
//!
//! An action runs through an ordinary client that has logged in as the viewer. So the shards check its rights and audit
//! it, as they do for the command line. [`allowed`] only decides which buttons a page shows.

mod command_line;
mod groups;
mod queues;
mod topics;
mod transactions;

use std::str::FromStr;
use std::time::Duration;

use command_line::CommandLine;
use corelog::access::Operation::{Alter, AlterConfigs, Create, Delete, Read, Write};
use corelog::access::ResourceKind;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Site;
use super::clients::OpenClient;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

/// Time limit for each request of an action. It outlasts an election.
const ACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The fields of an action's form. All are texts, and an empty one stands for the default.
trait Action: DeserializeOwned {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError>;

    /// Returns a sentence about the result.
    fn run(&self, client: &OpenClient) -> Result<String, HttpError>;
}

struct Context<'a> {
    site: &'a Site,
    viewer: &'a Viewer,
}

impl Context<'_> {
    fn open(&self) -> Result<OpenClient, HttpError> {
        self.site.clients.open_for(self.viewer)
    }
}

#[derive(Default)]
struct Preview {
    command: CommandLine,
    /// The reason for which the cluster would refuse the action now.
    refusal: Option<String>,
    /// Sentences about the data or the progress that cannot be brought back.
    destroys: Vec<String>,
    /// Sentences about other consequences.
    notes: Vec<String>,
    /// The changes of a reset, by partition.
    rows: Vec<Value>,
}

impl From<CommandLine> for Preview {
    fn from(command: CommandLine) -> Self {
        Self { command, ..Self::default() }
    }
}

/// Answers `POST /api/action?name=NAME`, which with `preview=1` changes nothing.
pub fn answer(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    if site.settings.read_only {
        return Err(HttpError::ReadOnly);
    }
    let handle = match request.text("name") {
        "produce" => handle::<topics::Produce>,
        "create-topic" => handle::<topics::CreateTopic>,
        "alter-topic" => handle::<topics::AlterTopic>,
        "delete-topic" => handle::<topics::DeleteTopic>,
        "reset-group" => handle::<groups::ResetGroup>,
        "remove-member" => handle::<groups::RemoveMember>,
        "delete-group" => handle::<groups::DeleteGroup>,
        "abort-transaction" => handle::<transactions::AbortTransaction>,
        "purge-queue" => handle::<queues::PurgeQueue>,
        "release-jobs" => handle::<queues::ReleaseJobs>,
        "redrive-jobs" => handle::<queues::RedriveJobs>,
        _ => return Err(HttpError::Parameter("name")),
    };
    site.require_quorum()?;
    handle(&Context { site, viewer }, request)
}

fn handle<A: Action>(context: &Context<'_>, request: &Request) -> Result<Value, HttpError> {
    let action: A = request.json()?;
    if !request.text("preview").is_empty() {
        let Preview { command, refusal, destroys, notes, rows } = action.preview(context)?;
        let command = command.text(context.site.broker_address()?);
        return Ok(
            json!({ "command": command, "refusal": refusal, "destroys": destroys, "notes": notes, "rows": rows }),
        );
    }
    let session = context.site.clients.open_for_action(context.viewer, ACTION_TIMEOUT)?;
    let result = action.run(&session);
    // An action that has failed may have changed something too.
    context.site.group_list.expire();
    context.site.queue_list.expire();
    Ok(json!({ "result": result? }))
}

/// The thing that a page is about.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    Topics,
    Topic(&'a str),
    Group(&'a str),
    Queue { topic: &'a str, queue: &'a str },
    Transaction(&'a str),
}

/// The names of the actions that this viewer may take. `protocol/WIRE.md` lists the rights of their requests.
pub fn allowed(site: &Site, viewer: &Viewer, target: Target<'_>) -> Vec<&'static str> {
    let rights = viewer.rights();
    let actions = match target {
        Target::Topics => {
            vec![(
                "create-topic",
                rights.on_cluster(Create) || rights.on_some(Create, ResourceKind::Topic),
            )]
        }
        Target::Topic(topic) => vec![
            ("produce", rights.on_topic(Write, topic)),
            ("alter-topic", rights.on_topic(AlterConfigs, topic) || rights.on_topic(Alter, topic)),
            ("delete-topic", rights.on_topic(Delete, topic)),
        ],
        Target::Group(group) => vec![
            ("reset-group", rights.on_group(Read, group)),
            ("remove-member", rights.on_group(Read, group)),
            ("delete-group", rights.on_group(Delete, group)),
        ],
        Target::Queue { topic, queue } => {
            let may_edit = rights.on_group(Delete, queue) && rights.on_topic(Read, topic);
            vec![
                ("redrive-jobs", rights.on_topic(Write, topic)),
                ("release-jobs", may_edit),
                ("purge-queue", may_edit),
            ]
        }
        Target::Transaction(id) => {
            let is_owner = rights.allows(Write, ResourceKind::TransactionalId, id);
            vec![("abort-transaction", is_owner || rights.on_cluster(Alter))]
        }
    };
    let allowed =
        actions.into_iter().filter(|(_, is_allowed)| *is_allowed && !site.settings.read_only);
    allowed.map(|(name, _)| name).collect()
}

/// Parses a field. `None` if it is empty.
fn parse<T: FromStr<Err: std::fmt::Display>>(
    label: &str,
    text: &str,
) -> Result<Option<T>, HttpError> {
    let parsed = (!text.is_empty()).then(|| text.parse()).transpose();
    parsed.map_err(|error| HttpError::Input(format!("{label}: {error}")))
}

/// `1 record`, `1,200 records`.
fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", corelog_admin::units::count(count), if count == 1 { "" } else { "s" })
}
