//! Passes each admin request to its handler. By this point, `dispatch` has already checked and routed the request.

use corelog_api::{AdminRequest, Caller, GroupAlter, Refusal, Reply, Rights, Subject, TopicEdit};
use corelog_connections::list_clients;
use corelog_controller::Change;
use corelog_hosts::queues::dead_letters::check_group_configs;
use corelog_protocol::message::{AdminAnswer, AdminCall};
use corelog_step::Cx;

use super::ShardState;
use crate::admin::{access, bucket, live_view, moves, topics};

/// What happens next to an admin request once its handler has accepted it.
enum Next {
    Reply(Reply),
    /// The controller makes this change, and then replies.
    Change(Change),
    /// Another component has stored the caller, and will reply.
    Wait,
}

impl From<AdminAnswer> for Next {
    fn from(answer: AdminAnswer) -> Self {
        Self::Reply(answer.into())
    }
}

impl ShardState {
    #[inline(never)]
    pub(super) fn execute_admin(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        request: AdminRequest,
    ) {
        match self.handle_admin(cx, caller, subject, request) {
            Ok(Next::Reply(reply)) => self.connections.reply(cx, caller, Ok(reply)),
            Ok(Next::Change(change)) => self.on_change(cx, caller, change),
            Ok(Next::Wait) => {}
            Err(refusal) => self.connections.refuse(cx, caller, refusal),
        }
    }

    fn handle_admin(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        request: AdminRequest,
    ) -> Result<Next, Refusal> {
        Ok(match request {
            AdminRequest::Call(call) => self.handle_call(cx, caller, subject, call)?,
            AdminRequest::TopicDeleteById(id) => Next::Change(topics::deletion_by_id(cx, id)?),
            AdminRequest::TopicCheck(check) => Next::Reply(topics::check(cx, subject, check)?),
            AdminRequest::TopicInLanes(placed) => {
                Next::Change(topics::change_in_lanes(cx, subject, placed)?)
            }
            AdminRequest::GroupAlter(GroupAlter { group, edits, check_only }) => {
                check_group_configs(cx.view.state(), &group, &edits)?;
                let change = Change::GroupAlter { group: group.into(), edits };
                match check_only {
                    true => Next::Reply(Reply::GroupAltered),
                    false => {
                        Next::Change(Rights::new(subject, cx.view.state()).within_share(change))
                    }
                }
            }
            AdminRequest::Relay(request) => {
                let links = &mut self.links.sender(&mut self.connections);
                self.relays.send(cx, links, caller, subject.clone(), request)?;
                Next::Wait
            }
            AdminRequest::LiveView => {
                Next::Reply(live_view::reply(cx, &self.links, &mut self.health))
            }
            AdminRequest::SpacePage(page) => {
                AdminAnswer::Space(self.space.report(cx, &mut self.lanes, &page)).into()
            }
            AdminRequest::Directories(partitions) => {
                let reports = self.space.report_directories(cx, &self.lanes, &partitions);
                Next::Reply(Reply::Directories(reports))
            }
        })
    }

    fn handle_call(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        call: AdminCall,
    ) -> Result<Next, Refusal> {
        Ok(match call {
            AdminCall::TopicCreate(create) => {
                Next::Change(topics::change(cx, subject, TopicEdit::Create(create))?)
            }
            AdminCall::TopicAlter(alter) => {
                Next::Change(topics::change(cx, subject, TopicEdit::Alter(alter))?)
            }
            AdminCall::TopicDelete(delete) => Next::Change(topics::deletion(cx, delete)),
            AdminCall::TopicUndelete(undelete) => Next::Change(topics::undeletion(cx, undelete)?),
            AdminCall::TopicPurge(purge) => Next::Change(topics::purge(cx, purge)?),
            AdminCall::MoveList(list) => AdminAnswer::MoveList(moves::list(cx, &list)).into(),
            AdminCall::MovePlan(plan) => match (plan.check_only, moves::plan(cx, plan)?) {
                (false, (change, reply)) if !reply.moves.is_empty() => Next::Change(change),
                (_, (_, reply)) => AdminAnswer::MovePlan(reply).into(),
            },
            AdminCall::MoveAdvance(advance) => Next::Change(moves::advance(&advance)),
            AdminCall::Operate(operate) => Next::Change(topics::operation(operate)),
            AdminCall::AccessChange(change) => Next::Change(access::change(cx, change)?),
            AdminCall::BucketOperate(operate) => {
                Next::Change(bucket::change(cx.view.state(), &operate)?)
            }

            AdminCall::TopicList(list) => {
                AdminAnswer::TopicList(topics::list(cx, subject, &list)?).into()
            }
            AdminCall::DeletedTopicList(list) => {
                AdminAnswer::DeletedTopicList(topics::list_deleted(cx, subject, list)?).into()
            }
            AdminCall::TopicDescribe(describe) => {
                let described = topics::describe(cx, &self.lanes, &describe.name);
                if let Some(change) = topics::internal_topic_on_demand(cx, &describe.name) {
                    self.propose_change(cx, change);
                }
                AdminAnswer::TopicDescribe(described?).into()
            }
            AdminCall::AccessDescribe(describe) => {
                AdminAnswer::AccessDescribe(access::describe(cx, &describe)?).into()
            }
            AdminCall::ClusterStatus(page) => {
                self.on_cluster_status_request(cx, caller, page.lanes_after);
                Next::Wait
            }
            AdminCall::Health(_) => {
                let mut health = self.health.latest(cx.now.monotonic)?;
                health.cluster = format!("{:032x}", cx.config.cluster.0);
                AdminAnswer::Health(health).into()
            }
            AdminCall::BucketStatus(_) => {
                let activity =
                    self.health.latest(cx.now.monotonic).ok().and_then(|health| health.bucket);
                let status = corelog_health::bucket::status(cx.view.state(), activity, cx.now.wall);
                AdminAnswer::BucketStatus(status).into()
            }

            // Return this shard's part of the report.
            AdminCall::Status(status) => {
                AdminAnswer::Status(self.counters().status(cx, &status.prefix)).into()
            }
            AdminCall::ClientList(query) => AdminAnswer::ClientList(list_clients(
                cx,
                self.connections.sessions(),
                &query.filter,
            ))
            .into(),
            AdminCall::SlowRequests(query) => {
                AdminAnswer::SlowRequests(self.recorder.slowest(cx, &query)).into()
            }
            AdminCall::Space(_) => unreachable!("`fan_out` turns it into pages"),
        })
    }
}
