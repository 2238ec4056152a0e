//! Executes the requests that only Kafka's protocol can make.

use corelog_api::kafka_group::{KafkaGroupReply, KafkaGroupRequest, ListedGroup};
use corelog_protocol::message::GroupState;

use super::handler::GroupHandler;
use super::state::Group;
use super::{Context, Coordinator, GroupError, Journal, PAGE};

impl Coordinator {
    /// Executes a request. The answer may be sent only once the journal is committed, even if it is an error.
    pub fn handle_kafka(
        &mut self,
        cx: &Context<'_>,
        journal: &mut Journal,
        request: KafkaGroupRequest,
    ) -> Result<KafkaGroupReply, GroupError> {
        match request {
            KafkaGroupRequest::Consumer { group, request } => self.change(&group, |group| {
                let mut handler = GroupHandler { group, journal, cx };
                handler.refresh();
                handler.on_consumer_request(request).map(KafkaGroupReply::Consumer)
            }),
            KafkaGroupRequest::List { after, .. } => {
                let names = self.names_after(&after, PAGE + 1);
                let page = names.iter().take(PAGE).filter_map(|name| self.groups.get(name));
                let groups = page.map(|group| group.listed(cx)).collect();
                Ok(KafkaGroupReply::Listed { groups, more: names.len() > PAGE })
            }
        }
    }
}

impl Group {
    fn listed(&self, cx: &Context<'_>) -> ListedGroup {
        let name = self.name.to_string();
        // Kafka calls a group that has only ever had offsets a classic one.
        if self.header.epoch == 0 {
            return ListedGroup {
                name,
                protocol_type: String::new(),
                is_classic: true,
                state: "Empty",
            };
        }
        let state = match self.state(cx) {
            _ if self.members.is_empty() => "Empty",
            GroupState::Stable => "Stable",
            GroupState::Empty | GroupState::Rebalancing | GroupState::Stuck => "Reconciling",
        };
        ListedGroup { name, protocol_type: "consumer".into(), is_classic: false, state }
    }
}
