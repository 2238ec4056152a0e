//! The sender of a request, and its permissions. The admin port uses the same ACL rules as the other ports, and has
//! none of its own.

use std::sync::Arc;

use corelog::access::Operation::Describe;
use corelog::access::{Denial, Principal, ResourceKind, WILDCARD};
use corelog::{ExposeSecret, Login, SecretString};
use corelog_api::{Rights, Subject};
use corelog_controller::View;

use super::Site;
use super::api::NoQuery;
use super::http::{HttpError, Result};

pub struct Viewer {
    pub subject: Subject,
    /// The metadata when the request arrived. Empty if the cluster has no key.
    pub view: Arc<View>,
    /// Credentials for the clients that act on this viewer's behalf. `None` if the cluster has no key.
    pub login: Option<Login>,
    /// The token, if the session is cookie-based.
    pub token: Option<SecretString>,
}

impl Viewer {
    pub fn principal(&self) -> Option<&Principal> {
        self.subject.principal()
    }

    pub fn rights(&self) -> Rights<'_> {
        Rights::new(&self.subject, self.view.state())
    }

    /// Requires permission to see the brokers.
    pub fn require_cluster(&self) -> Result<()> {
        Ok(self.rights().require_cluster(Describe)?)
    }

    /// Requires permission to see health and metrics, which may name any topic or group. The `monitor` role has it.
    pub fn require_reports(&self) -> Result<()> {
        let lacking = [ResourceKind::Topic, ResourceKind::Group]
            .into_iter()
            .find(|kind| !self.rights().on_every(Describe, *kind));
        match (lacking, self.principal().cloned()) {
            (Some(kind), Some(principal)) => {
                let denial = Denial { principal, operation: Describe, kind, name: WILDCARD.into() };
                Err(HttpError::Denied(format!("{denial}, which the role `monitor` has")))
            }
            _ => self.require_cluster(),
        }
    }
}

corelog_admin::results! {
    struct SessionView(cluster: String, broker: u32, viewer: &Viewer) {
        /// The `admin.cluster_name` setting, or a prefix of the cluster id.
        cluster: String,
        broker: u32,
        principal: Option<String> = viewer.principal().map(|principal| principal.as_str().into()),
        /// A POST that carries the session's cookie must also carry this value in `X-Corelog-Token`.
        token: Option<String> = viewer.token.as_ref().map(|token| token.expose_secret().into()),
        rights: PageRights = PageRights::of(viewer),
    }

    /// Tells the console which of its pages to hide.
    struct PageRights(viewer: &Viewer) {
        reports: bool = viewer.require_reports().is_ok(),
        cluster: bool = viewer.require_cluster().is_ok(),
    }
}

pub fn session(site: &Arc<Site>, viewer: &Viewer, _: NoQuery) -> Result<SessionView> {
    let broker = site.monitor.results()?.health.broker.0;
    Ok(SessionView::of(site.settings.cluster_name.clone(), broker, viewer))
}

impl From<corelog_api::Denial> for HttpError {
    fn from(denial: corelog_api::Denial) -> Self {
        Self::Denied(denial.to_string())
    }
}
