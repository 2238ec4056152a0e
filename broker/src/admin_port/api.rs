//! The paths under `/api/`: the operations of `corelog_admin`, the console's views, and the OpenAPI document for both.
//!
//! An operation runs through an ordinary client that has logged in as the viewer, so the shards check the viewer's
//! permissions and audit the operation, just as they do for the command line. A view may use this broker's caches and
//! reports, so the view must check permissions itself.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use corelog_admin::http::{Handler, OpenApi, Route, Signature, from_query, to_json};
use corelog_admin::{Consent, ErrorKind, OPERATIONS};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::http::{HttpError, JSON, Method, Request, Response, Result};
use super::viewer::{self, Viewer};
use super::{
    Site, connections, graphs, groups, login, overview, queues, records, topics, transactions,
    users,
};

pub const PREFIX: &str = "/api/";

/// Timeout for each request that is sent while making a change. The timeout is longer than an election takes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Rows in one page of a list.
const ROWS: usize = 50;
/// Maximum number of warnings in a response, because clients limit the size of response headers.
const WARNINGS_MAX: usize = 8;

static VIEWS: LazyLock<Vec<View>> = LazyLock::new(|| {
    vec![
        View::new("session", viewer::session, "The user who is logged in."),
        View::new(
            "health",
            overview::health,
            "This broker's health problems, and their recent changes.",
        ),
        View::new("brokers", overview::brokers, "The latest report of each broker."),
        View::new("lanes", overview::lanes, "A page of lanes. The filter is a number or a state."),
        View::new("lane", overview::lane, "The traffic of a lane, and its busiest partitions."),
        View::new("bucket", overview::bucket, "The bucket, as this broker saw it a second ago."),
        View::new("graphs", graphs::graphs, "The last hour of the cluster, or of a part of it."),
        View::new("moment", graphs::moment, "The slowest requests of 10 s, and their causes."),
        View::new("topics", topics::list, "A page of topics, with sizes and rates."),
        View::new("topic", topics::topic, "A topic, with its size and rates."),
        View::new("partitions", topics::partitions, "A page of a topic's partitions."),
        View::new("records", records::step, "One step of a search or tail through records."),
        View::new("groups", groups::groups, "A page of groups, the furthest behind first."),
        View::new("group", groups::group, "A group, with a page of its partitions."),
        View::new("queues", queues::queues, "A page of queues, the furthest behind first."),
        View::new("queue", queues::queue, "A queue, with its oldest unfinished jobs."),
        View::new("transactions", transactions::list, "A page of open transactions, oldest first."),
        View::new("clients", connections::list, "A page of connections, the busiest first."),
        View::new("users", users::users, "A page of principals. Null without a cluster key."),
        View::new("rules", users::rules, "A page of rules. Null without a cluster key."),
    ]
});

pub static OPENAPI: LazyLock<String> = LazyLock::new(|| {
    let mut document = OpenApi::of_operations();
    for view in VIEWS.iter() {
        document.add_get(view.name, Some(view.description), view.signature);
    }
    format!("{:#}\n", document.finish())
});

/// Takes a query, and returns JSON.
type Answer = dyn Fn(&Arc<Site>, &Viewer, &str) -> Result<String> + Send + Sync;

/// The data of one panel of the console.
struct View {
    name: &'static str,
    description: &'static str,
    signature: Signature,
    answer: Box<Answer>,
}

impl View {
    fn new<
        Query: DeserializeOwned + JsonSchema + 'static,
        Data: Serialize + JsonSchema + 'static,
    >(
        name: &'static str,
        load: fn(&Arc<Site>, &Viewer, Query) -> Result<Data>,
        description: &'static str,
    ) -> Self {
        let answer: Box<Answer> = Box::new(move |site, viewer, query| {
            Ok(to_json(&load(site, viewer, from_query(query)?)?)?)
        });
        Self { name, description, signature: Signature::of::<Query, Data>(), answer }
    }
}

pub fn answer(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Response> {
    let name = request.path.strip_prefix(PREFIX).ok_or(HttpError::NotFound)?;
    let previewed = name.strip_suffix("/preview");
    if let Some(route) = OPERATIONS.iter().find(|route| route.name == previewed.unwrap_or(name)) {
        return operate(site, request, viewer, route, previewed.is_some());
    }

    let body = match VIEWS.iter().find(|view| view.name == name) {
        None if name != "openapi.json" => return Err(HttpError::NotFound),
        _ if request.method == Method::Post => return Err(HttpError::Method),
        None => OPENAPI.clone(),
        Some(view) => (view.answer)(site, viewer, &request.query)?,
    };
    Ok(Response::ok(JSON, body))
}

/// Parses the query string of a change request. An unknown parameter such as `dry_run` must not be ignored, even if the
/// parameter is given without a value.
fn consent_of(query: &str) -> Result<Consent, corelog_admin::Error> {
    match query {
        "confirm=true" => Ok(Consent::Given),
        "confirm=false" | "" => Ok(Consent::Missing),
        _ => Err(ErrorKind::Input.error(
            "a change takes no parameter but confirm=true",
            "put its input into the body, and add /preview to the path for a dry run",
        )),
    }
}

fn operate(
    site: &Site,
    request: &Request,
    viewer: &Viewer,
    route: &Route,
    is_preview: bool,
) -> Result<Response> {
    let is_post = request.method == Method::Post;
    let session;
    let body = match route.handler {
        Handler::Report(_) if is_preview => return Err(HttpError::NotFound),
        Handler::Report(_) if is_post => return Err(HttpError::Method),
        Handler::Change { .. } if !is_post => return Err(HttpError::PostRequired),
        Handler::Report(report) => {
            session = site.clients.open_for(viewer)?;
            report(&session, &request.query)?
        }
        Handler::Change { preview, .. } if is_preview => {
            admit_change(site, request, viewer)?;
            session = site.clients.open_for(viewer)?;
            preview(&session, &request.body, route.name, site.broker_address()?)?
        }
        Handler::Change { carry_out, .. } => {
            admit_change(site, request, viewer)?;
            let consent = consent_of(&request.query)?;
            session = site.clients.open_for_change(viewer, CHANGE_TIMEOUT)?;
            let result = carry_out(&session, &request.body, consent);

            // Even a failed change may have had an effect.
            site.group_list.expire();
            site.queue_list.expire();
            result?
        }
    };

    let mut response = Response::ok(JSON, body);
    for warning in session.take_warnings().iter().take(WARNINGS_MAX) {
        let printable = warning.replace(|letter: char| !letter.is_ascii_graphic(), " ");
        response = response.with_header("Corelog-Warning", &format!("{printable:.500}"));
    }
    Ok(response)
}

fn admit_change(site: &Site, request: &Request, viewer: &Viewer) -> Result<()> {
    login::check_change(request, viewer.token.as_ref())?;
    if site.settings.read_only {
        return Err(HttpError::ReadOnly);
    }
    site.require_quorum()
}

#[derive(Deserialize, JsonSchema)]
pub struct NoQuery {}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListQuery {
    /// Selects only the rows whose names contain this text.
    pub filter: String,
    /// Number of rows to skip before the page.
    pub skip: usize,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "{Row}Page")]
pub struct Page<Row> {
    /// Total number of rows across all pages.
    total: usize,
    /// The rows of this page, at most 50.
    rows: Vec<Row>,
}

impl<Row> Page<Row> {
    pub fn of<T>(all: &[T], skip: usize, row: impl FnMut(&T) -> Row) -> Self {
        Self { total: all.len(), rows: all.iter().skip(skip).take(ROWS).map(row).collect() }
    }
}
