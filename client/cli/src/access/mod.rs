//! Commands for the users, roles and ACL rules of a cluster with a key.
//!
//! | To read about | see |
//! | --- | --- |
//! | `corelog user` | `user`; `client_file` for the files that it prints |
//! | `corelog grant`, `revoke`, `role` and `acl` | `rules` |
//! | `corelog quota` | `quota` |
//! | options such as `--produce`, and the `grant` that a denial suggests | `rights` |

mod client_file;
mod quota;
mod rights;
mod rules;
mod user;

use corelog::access::{AccessChangeReply, NameError};
pub use corelog_admin::access::principal;
pub use quota::{QuotaCommand, run as quota};
pub use rights::denial_fix;
pub use rules::{AclCommand, Change, RoleCommand, acl, grant, revoke, role};
use serde_json::Value;
pub use user::{UserCommand, run as user};

use crate::failure::{Exit, Failure, warn};

/// Parses the name of a user or a role.
fn name(text: &str) -> Result<String, NameError> {
    corelog::access::check_user_name(text).map(|()| text.to_owned())
}

impl From<NameError> for Failure {
    fn from(error: NameError) -> Self {
        Self::new(Exit::Input, error.to_string())
    }
}

/// Warns if some brokers have not confirmed a change. Returns their numbers, for the JSON output.
fn report_brokers_behind(json: bool, reply: &AccessChangeReply) -> Value {
    for broker in &reply.brokers_behind {
        let text = format!(
            "broker {broker} has not confirmed the change: if it runs, it follows the old users and rules until it has \
             caught up; see `corelog cluster status`"
        );
        warn(json, &text);
    }
    reply.brokers_behind.iter().map(|broker| broker.0).collect()
}
