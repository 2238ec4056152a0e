//! The admin port: probes, Prometheus metrics and the web console, over HTTP. It runs on its own threads. With a
//! cluster key, only the probes and the login page are served without a login.
//!
//! | To read about | see |
//! | --- | --- |
//! | connections, requests, responses | `server`, `stream`, `http`; `host` for the guard against DNS rebinding |
//! | logins, with a cluster key | `login`, `sessions`; `viewer` for the permissions of a request's sender |
//! | the fuzz target of the parsers | `fuzz` |
//! | `/metrics` | `metrics`, `usage_metrics`, `shard_metrics`, `consumer_metrics`, `account_metrics`, `exposition`; `families` declares them |
//! | the reference pages of the metrics and the HTTP API | `reference` |
//! | the data sources for all responses | `site`, `clients`, `cached` |
//! | the console's lists | `overview`, `topics`, `groups`, `queues`, `transactions`, `connections`, `users` |
//! | browsing, search and tail | `records/` |
//! | the last hour | `sampler`, `time_series`, `graphs` |
//! | the HTTP API, which the console uses too | `api`; `actions` for the console's buttons |
//! | the console's pages | `console/`: plain files without a build step |

mod account_metrics;
mod actions;
mod api;
mod bucket_metrics;
mod cached;
mod clients;
mod connections;
mod consumer_metrics;
mod exposition;
mod families;
pub mod fuzz;
mod graphs;
mod groups;
mod host;
mod http;
mod login;
mod metrics;
mod overview;
mod queues;
mod records;
#[cfg(test)]
mod reference;
mod sampler;
mod server;
mod sessions;
mod shard_metrics;
mod site;
mod stream;
mod time_series;
mod topics;
mod transactions;
mod usage_metrics;
mod users;
mod viewer;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use corelog_api::Subject;
use corelog_controller::View;
use corelog_driver::monitor::NoResult;
use http::{HttpError, Method, Request, Response, Result};
pub use server::AdminPort;
use site::Site;
use viewer::Viewer;

const PAGE: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, content type and content.
type File = (&'static str, &'static str, &'static str);

/// The files of the login page, which need no login.
const LOGIN_FILES: &[File] = &[
    ("/login", PAGE, include_str!("console/login.html")),
    ("/login.js", SCRIPT, include_str!("console/login.js")),
    ("/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
];

/// The other files of the console.
const FILES: &[File] = &[
    ("/", PAGE, include_str!("console/index.html")),
    ("/access.js", SCRIPT, include_str!("console/access.js")),
    ("/actions.js", SCRIPT, include_str!("console/actions.js")),
    ("/api.js", SCRIPT, include_str!("console/api.js")),
    ("/bucket.js", SCRIPT, include_str!("console/bucket.js")),
    ("/chart.js", SCRIPT, include_str!("console/chart.js")),
    ("/cluster.js", SCRIPT, include_str!("console/cluster.js")),
    ("/consumers.js", SCRIPT, include_str!("console/consumers.js")),
    ("/dom.js", SCRIPT, include_str!("console/dom.js")),
    ("/graphs.js", SCRIPT, include_str!("console/graphs.js")),
    ("/lists.js", SCRIPT, include_str!("console/lists.js")),
    ("/main.js", SCRIPT, include_str!("console/main.js")),
    ("/overview.js", SCRIPT, include_str!("console/overview.js")),
    ("/record.js", SCRIPT, include_str!("console/record.js")),
    ("/records.js", SCRIPT, include_str!("console/records.js")),
    ("/topics.js", SCRIPT, include_str!("console/topics.js")),
    ("/units.js", SCRIPT, include_str!("console/units.js")),
];

impl Site {
    fn answer(self: &Arc<Self>, request: &Request) -> Result<Response> {
        let path = request.path.as_str();
        // Unless the port is bound to loopback, skip the host check for probes and metrics. Their clients use host
        // names that the broker cannot know.
        let is_for_machines = matches!(path, "/livez" | "/readyz" | "/healthz" | "/metrics");
        if self.address.ip().is_loopback() || !is_for_machines {
            host::check(request.host(), &self.settings.hosts)?;
        }
        if !is_for_machines && !self.settings.console {
            return Err(HttpError::NotFound);
        }
        match (request.method, path, &self.logins) {
            (Method::Post, "/login", Some(logins)) => logins.log_in(request, &*self.login_view()?),
            (Method::Post, "/logout", Some(logins)) => {
                logins.log_out(request, &*self.login_view()?)
            }
            _ if path.starts_with(api::PREFIX) => {
                Ok(self.answer_after_login(request).unwrap_or_else(HttpError::into_json))
            }
            (Method::Post, ..) => Err(HttpError::Method),
            (_, "/livez", _) => Ok(Response::text(200, "alive")),
            (_, "/readyz", _) => Ok(self.probe_response(self.readiness(), "unready")),
            (_, "/healthz", _) => Ok(self.probe_response(self.health(), "unknown")),
            (_, "/login", None) => Ok(Response::redirect("./")),
            _ => match file(LOGIN_FILES, path) {
                Some(response) => Ok(response),
                None => self.answer_after_login(request),
            },
        }
    }

    fn readiness(&self) -> Result<Probe, NoResult> {
        Ok(match self.monitor.results()?.evaluator.unready() {
            None => Probe { status: 200, word: "ready", text: "ready".into() },
            Some(reason) => {
                Probe { status: 503, word: "unready", text: format!("not ready: {reason}") }
            }
        })
    }

    fn health(&self) -> Result<Probe, NoResult> {
        let health = self.monitor.results()?.health.clone();
        let mut text = health.state().to_owned();
        for finding in &health.findings {
            text +=
                &format!("\n{}: {}. Next: {}.", finding.condition, finding.summary, finding.advice);
        }
        Ok(Probe {
            status: if health.findings.is_empty() { 200 } else { 503 },
            word: health.state(),
            text,
        })
    }

    /// Probes need no login. If the cluster has a key, the response is therefore a single word that reveals no names.
    fn probe_response(
        &self,
        probe: Result<Probe, NoResult>,
        word_without_result: &'static str,
    ) -> Response {
        let Probe { status, word, text } = probe.unwrap_or_else(|error| Probe {
            status: 503,
            word: word_without_result,
            text: error.to_string(),
        });
        Response::text(status, if self.logins.is_some() { word } else { &text })
    }

    fn answer_after_login(self: &Arc<Self>, request: &Request) -> Result<Response> {
        let path = request.path.as_str();
        let viewer = match (self.identify(request), path) {
            (Err(HttpError::LoginRequired), "/") => return Ok(Response::redirect("login")),
            // On other paths, this header would make the browser open its own login dialog over the console.
            (Err(error @ (HttpError::LoginRequired | HttpError::LoginFailed)), "/metrics") => {
                return Ok(Response::from(error)
                    .with_header("WWW-Authenticate", "Basic realm=\"Corelog\""));
            }
            (viewer, _) => viewer?,
        };
        let response = self.answer_viewer(request, &viewer);
        if let (Err(error @ (HttpError::Denied(_) | HttpError::Forged(_))), Some(logins)) =
            (&response, &self.logins)
        {
            logins.audit_denial(request, &viewer, &error.to_string());
        }
        response
    }

    fn answer_viewer(self: &Arc<Self>, request: &Request, viewer: &Viewer) -> Result<Response> {
        let path = request.path.as_str();
        if path == "/metrics" {
            viewer.require_reports()?;
            return Ok(Response::ok(exposition::CONTENT_TYPE, metrics::page(self)?));
        }
        match file(FILES, path) {
            Some(response) => Ok(response),
            None => api::answer(self, request, viewer),
        }
    }

    fn identify(&self, request: &Request) -> Result<Viewer> {
        match &self.logins {
            Some(logins) => logins.identify(request, || self.login_view()),
            // No ACL rules apply, so the console's files need no metadata view and load even during recovery.
            None => Ok(Viewer {
                subject: Subject::UNSECURED,
                view: Arc::default(),
                login: None,
                token: None,
            }),
        }
    }

    /// The current metadata, if its users and ACL rules can be trusted. The monitor's copy may be a second old.
    fn login_view(&self) -> Result<Arc<View>> {
        let view = self.monitor.current_view()?;
        // Damaged metadata may be missing a revocation.
        if view.is_incomplete() {
            return Err(HttpError::MetadataDamaged);
        }
        if view.access().is_initialized() { Ok(view) } else { Err(HttpError::Pending) }
    }
}

/// The response to a probe, in a short and a long form.
struct Probe {
    status: u16,
    word: &'static str,
    text: String,
}

fn file(files: &[File], path: &str) -> Option<Response> {
    let &(_, content_type, content) = files.iter().find(|(known, ..)| *known == path)?;
    Some(Response::ok(content_type, content.into()))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
