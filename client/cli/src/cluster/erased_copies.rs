//! Finds the dead letters that an erasure has to remove, because they are copies of the erased records.

use std::collections::BTreeSet;

use corelog::queue::default_dead_letter_topic;
use corelog::queue::headers::{ORIGIN, TOPIC_ID};
use corelog::{ConsumedRecord, TopicId};
use corelog_admin::Session;
use corelog_admin::topic::takes_dead_letters;

use crate::failure::{Exit, Failure, Result};

/// The topic that a dead letter came from.
pub struct Origin<'a> {
    pub name: &'a str,
    /// `None` in a dead letter that only has the name.
    pub id: Option<TopicId>,
}

/// Returns the live topics `TOPIC.dead` that hold nothing but copies of erased records, and can therefore be erased too.
/// `named` are further topics to search. Fails if any other topic has such a copy.
pub fn dead_letter_topics(
    session: &Session,
    named: &BTreeSet<String>,
    is_erased: impl Fn(&Origin<'_>) -> bool,
) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for topic in session.admin.list_topics()? {
        // A dead letter may have become a dead letter again. Its topic's longer name comes later in the list.
        let is_erased =
            |origin: &Origin<'_>| is_erased(origin) || found.iter().any(|name| name == origin.name);
        let name = topic.name;
        let is_searched =
            named.contains(&name) || takes_dead_letters(&session.admin.describe_topic(&name)?);
        // A dead-letter topic may itself be the one that is erased.
        if !is_searched || is_erased(&Origin { name: &name, id: Some(topic.id) }) {
            continue;
        }

        let (mut copies, mut others) = (0u64, 0u64);
        for record in session.client.read_to_end(&name)? {
            match origin_of(&record?).filter(&is_erased) {
                Some(origin) if default_dead_letter_topic(origin.name) == name => copies += 1,
                Some(_) => (copies, others) = (copies + 1, others + 1),
                None => others += 1,
            }
        }
        if copies > 0 && others > 0 {
            let problem =
                format!("topic {name} has {copies} dead letters that copy records to be erased");
            return Err(Failure::new(Exit::Refused, problem).fix(format!(
                "redrive or save what you still need from it, and erase it first, with `corelog topic delete {name} --erase`"
            )));
        }
        // Trimmed dead letters may still be in the files.
        let source = name.strip_suffix(".dead").map(|name| Origin { name, id: None });
        if others == 0
            && (copies > 0 || named.contains(&name) && source.is_some_and(|it| is_erased(&it)))
        {
            found.push(name);
        }
    }
    Ok(found)
}

fn origin_of(record: &ConsumedRecord) -> Option<Origin<'_>> {
    let text =
        |wanted| str::from_utf8(record.headers().find(|header| header.name == wanted)?.value?).ok();
    let (name, _) = text(ORIGIN)?.split_once('/')?;
    Some(Origin { name, id: text(TOPIC_ID).and_then(|id| id.parse().ok()).map(TopicId) })
}
