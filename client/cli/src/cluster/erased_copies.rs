//! Finds the dead letters that would outlast an erasure as copies of the erased records.

use std::collections::BTreeSet;

use corelog::queue::headers::{ORIGIN, TOPIC_ID};
use corelog::{ConsumedRecord, TopicId};
use corelog_admin::Session;
use corelog_admin::topic::takes_dead_letters;
use corelog_protocol::command;

use crate::failure::{Exit, Failure, Result};

/// The topic that a dead letter came from.
pub struct Origin<'a> {
    pub name: &'a str,
    /// `None` in a dead letter that only has the name.
    pub id: Option<TopicId>,
}

/// Fails if a dead-letter topic, or one of the topics in `named`, has a copy of an erased record.
pub fn require_no_copies(
    session: &Session,
    named: &BTreeSet<String>,
    is_erased: impl Fn(&Origin<'_>) -> bool,
) -> Result<()> {
    for topic in session.admin.list_topics()? {
        let name = topic.name;
        // The queues of a deleted topic cannot be asked for their dead-letter topics, so look at each first record.
        let begins_with_letter = || {
            let first = session.client.read_to_end(&name).ok()?.next()?.ok()?;
            origin_of(&first).map(drop)
        };
        if !named.contains(&name)
            && !takes_dead_letters(&session.admin.describe_topic(&name)?)
            && begins_with_letter().is_none()
        {
            continue;
        }
        for record in session.client.read_to_end(&name)? {
            if origin_of(&record?).is_some_and(|origin| is_erased(&origin)) {
                return Err(copies_in(&name));
            }
        }
    }
    Ok(())
}

pub fn copies_in(topic: &str) -> Failure {
    let problem = format!("topic {topic} would keep copies of the erased records, as dead letters");
    let erase = command!("corelog topic delete {} --erase", topic);
    Failure::new(Exit::Refused, problem)
        .fix(format!("save what you still need from it, and erase it first, with {erase}"))
}

fn origin_of(record: &ConsumedRecord) -> Option<Origin<'_>> {
    let text =
        |wanted| str::from_utf8(record.headers().find(|header| header.name == wanted)?.value?).ok();
    let (name, _) = text(ORIGIN)?.split_once('/')?;
    Some(Origin { name, id: text(TOPIC_ID).and_then(|id| id.parse().ok()).map(TopicId) })
}
