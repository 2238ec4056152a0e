//! Notifies the application once about each listed topic that does not exist.
//!
//! The coordinator's metadata may be stale, so the member waits for a second heartbeat, and then describes the topic
//! itself.

use std::collections::BTreeMap;

use corelog_protocol::message::TopicDescribe;

use super::member::Member;
use crate::Error;
use crate::engine::{AdminReply, AdminRequest, RequestId};

/// The topics that the last heartbeat reply listed as missing.
#[derive(Debug, Default)]
pub(super) struct MissingTopics(BTreeMap<String, Inquiry>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Inquiry {
    Suspected,
    Describing(RequestId),
    Reported,
}

impl<T> Member<'_, T> {
    pub(super) fn on_missing_topics(&mut self, names: Vec<String>) {
        let earlier = std::mem::take(&mut self.state.missing_topics.0);
        for name in names {
            let inquiry = match earlier.get(&name) {
                None => Inquiry::Suspected,
                Some(Inquiry::Suspected) => Inquiry::Describing(
                    self.ask_aside(AdminRequest::call(TopicDescribe { name: name.clone() })),
                ),
                Some(inquiry) => *inquiry,
            };
            self.state.missing_topics.0.insert(name, inquiry);
        }
    }

    /// Handles the reply to a describe request for a missing topic. Ignores replies to other requests.
    pub(super) fn on_topic_described(
        &mut self,
        request: RequestId,
        answer: &Result<AdminReply, Error>,
    ) {
        let mut inquiries = self.state.missing_topics.0.values_mut();
        let Some(inquiry) = inquiries.find(|inquiry| **inquiry == Inquiry::Describing(request))
        else {
            return;
        };
        if let Err(error @ Error::UnknownTopic(_)) = answer {
            *inquiry = Inquiry::Reported;
            self.report(None, error.clone());
        } else {
            *inquiry = Inquiry::Suspected;
        }
    }
}
