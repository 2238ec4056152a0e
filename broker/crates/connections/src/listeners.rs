//! Gives a native client the broker addresses that match the listener it connected through.
//!
//! Handlers do not know the connection, so they write the main addresses. The connection's shard then replaces those
//! addresses in the reply.

use corelog_base::io::connection::ListenerName;
use corelog_controller::View;
use corelog_protocol::message::{AdminAnswer, TopicInfo};

pub(super) fn readdress(answer: &mut AdminAnswer, view: &View, listener: ListenerName) {
    if listener == ListenerName::MAIN {
        return;
    }

    let address_of = |broker| view.address_through(broker, listener);
    let readdress_topic = |topic: &mut TopicInfo| {
        for broker in &mut topic.brokers.places {
            broker.address = address_of(broker.id).unwrap_or(broker.address);
        }
    };
    match answer {
        AdminAnswer::TopicCreate(reply) => readdress_topic(&mut reply.topic),
        AdminAnswer::TopicDescribe(reply) => readdress_topic(&mut reply.topic),
        AdminAnswer::TopicAlter(reply) => readdress_topic(&mut reply.topic),
        AdminAnswer::ClusterStatus(status) => {
            for broker in &mut status.brokers {
                broker.address = address_of(broker.id).unwrap_or(broker.address);
                broker.kafka = view.kafka_addresses(broker.id, listener).unwrap_or_default();
            }
        }
        AdminAnswer::Health(health) => {
            for peer in &mut health.peers {
                if let Some(address) = address_of(peer.broker) {
                    peer.address = address.to_string();
                }
            }
        }
        _ => {}
    }
}
