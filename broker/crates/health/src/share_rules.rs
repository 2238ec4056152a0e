//! Builds the problem messages for resources that accounts share. Each message names the largest holder and suggests a
//! command.

use bytesize::ByteSize;
use corelog_base::account::Use;

use super::Condition;
use super::evaluation::Evaluation;
use super::shares::{Holder, Resource, ResourceUse, share_percent};

pub fn apply(cx: &mut Evaluation<'_>) {
    for (id, report) in cx.reports() {
        for shortage in &report.shortages {
            let summary = summary(shortage, &cx.broker(id));
            let subject = format!("{id}/{}", shortage.resource.name());
            cx.add(Condition::ShareNearlyFull, subject, summary, &advice(shortage));
        }
    }
}

fn summary(shortage: &ResourceUse, broker: &str) -> String {
    let amount = |amount: u64| match shortage.resource {
        Resource::Connections => amount.to_string(),
        Resource::Stored | Resource::Borrowed => ByteSize(amount).to_string(),
    };
    let resource = match shortage.resource {
        Resource::Stored => "memory for groups, queues and transactions",
        Resource::Borrowed => "memory for requests and replies",
        Resource::Connections => "connections",
    };
    let place = format!("the {resource} on shard {} of {broker}", shortage.shard);
    let all =
        format!("all accounts have {} of {}", amount(shortage.held), amount(shortage.capacity));

    match &shortage.largest {
        Holder::None => format!("little is left of {place}: {all}"),
        Holder::Address { address, held } => {
            format!(
                "many client ids at {} have {} of {place}; {all}",
                address.escape_debug(),
                amount(*held)
            )
        }
        Holder::Account { account, held, room, main_use, .. } => {
            let detail = match shortage.resource {
                Resource::Connections => String::new(),
                Resource::Stored | Resource::Borrowed => format!(", mostly {}", main_use.name()),
            };
            format!(
                "account {:?} uses {} % of its share of {place}: {}{detail}; {all}",
                account.to_string(),
                share_percent(*held, *room),
                amount(*held),
            )
        }
    }
}

fn advice(shortage: &ResourceUse) -> String {
    let (filter, main_use) = match &shortage.largest {
        Holder::None => (String::new(), None),
        Holder::Address { address, .. } => (argument(&format!("@{address}")), None),
        Holder::Account { account, main_use, .. } => {
            (argument(&account.to_string()), Some(*main_use))
        }
    };
    let prune = match main_use {
        Some(_) if !filter.is_empty() => format!("corelog group prune --idle 1h --account{filter}"),
        _ => "corelog group prune --idle 1h".to_owned(),
    };
    let remove_groups = format!(
        "find idle groups with `{prune} --dry-run`, prune the dead ones by their `--prefix`"
    );

    let cure = match (shortage.resource, main_use) {
        (Resource::Connections, _) => "make the application reuse and close its clients",
        (Resource::Borrowed, Some(Use::Replies)) => {
            "restart the consumers that do not read their replies"
        }
        (Resource::Borrowed, _) => "make the application keep fewer requests and consumers open",
        (Resource::Stored, Some(Use::Queues)) => {
            "let its jobs run, remove unused queues with `corelog queue delete`"
        }
        (Resource::Stored, Some(Use::Transactions)) => {
            "make the application reuse the ids that `corelog transaction list --all` shows"
        }
        (Resource::Stored, _) => remove_groups.as_str(),
    };
    let setting = match shortage.resource {
        Resource::Connections => "network.connections_max",
        Resource::Stored | Resource::Borrowed => "memory.shard_bytes",
    };
    format!("see `corelog clients{filter}`; {cure}, or raise `{setting}`")
}

/// Formats a name as an additional command argument. An unusual name is omitted, because a client chose the name and an
/// operator will paste the command into a shell.
fn argument(name: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "@*.:=_-".contains(letter);
    if name.chars().all(is_plain) && !name.starts_with('-') {
        format!(" '{name}'")
    } else {
        String::new()
    }
}
