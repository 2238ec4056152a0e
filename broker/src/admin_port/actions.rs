//! Decides which buttons a page shows. The shards check the permissions for a change when it runs.

use corelog::access::Operation::{Alter, AlterConfigs, Create, Delete, Read, Write};
use corelog::access::ResourceKind;

use super::Site;
use super::viewer::Viewer;

/// Names of operations.
pub type Actions = Vec<&'static str>;

/// The subject of a page.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    Topics,
    Topic(&'a str),
    Group(&'a str),
    Queue { topic: &'a str, queue: &'a str },
    Transaction(&'a str),
}

/// The names of the actions that this viewer may take. `protocol/WIRE.md` lists the permissions that the corresponding
/// requests need.
pub fn allowed(site: &Site, viewer: &Viewer, target: Target<'_>) -> Actions {
    let rights = viewer.rights();
    let actions = match target {
        Target::Topics => {
            vec![(
                "topic/create",
                rights.on_cluster(Create) || rights.on_some(Create, ResourceKind::Topic),
            )]
        }
        Target::Topic(topic) => vec![
            ("produce", rights.on_topic(Write, topic)),
            ("topic/alter", rights.on_topic(AlterConfigs, topic) || rights.on_topic(Alter, topic)),
            ("topic/protect", rights.on_topic(AlterConfigs, topic)),
            ("topic/unprotect", rights.on_topic(AlterConfigs, topic)),
            ("topic/delete", rights.on_topic(Delete, topic)),
        ],
        Target::Group(group) => vec![
            ("group/reset", rights.on_group(Read, group)),
            ("group/remove-member", rights.on_group(Read, group)),
            ("group/delete", rights.on_group(Delete, group)),
        ],
        Target::Queue { topic, queue } => {
            let may_edit = rights.on_group(Delete, queue) && rights.on_topic(Read, topic);
            vec![
                ("queue/redrive", rights.on_topic(Write, topic)),
                ("queue/release", may_edit),
                ("queue/purge", may_edit),
            ]
        }
        Target::Transaction(id) => {
            let is_owner = rights.allows(Write, ResourceKind::TransactionalId, id);
            vec![("transaction/abort", is_owner || rights.on_cluster(Alter))]
        }
    };
    let allowed =
        actions.into_iter().filter(|(_, is_allowed)| *is_allowed && !site.settings.read_only);
    allowed.map(|(name, _)| name).collect()
}
