package main

// Requests of the members of a group with the protocol `consumer`. Between two steps each member has its target assignment.
// Each broker is free in which member gets which partition, so only the members' shares are compared.

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"
)

var consumerSteps = []step{
	{3, (*episode).addConsumer}, {2, (*episode).removeConsumer}, {1, (*episode).changeSubscription}, {3, (*episode).refusedConsumer},
	{6, (*episode).consumerHeartbeat}, {6, (*episode).consumerCommit}, {2, (*episode).consumerFetchOffsets}, {1, (*episode).commitWithoutMember},
	{3, (*episode).fetchOffsets}, {1, (*episode).deleteOffsets}, {1, (*episode).deleteGroups}, {4, (*episode).describeConsumerGroups},
	{1, (*episode).describeGroups}, {2, (*episode).listGroups},
}

const (
	leavingEpoch       = -1
	staticLeavingEpoch = -2
)

type consumerGroup struct {
	members []*consumer
	// All members have the same subscription and assignor.
	topics   []string
	assignor *string
}

type consumer struct {
	id       string
	instance *string
	epoch    [2]int32
	owned    [2][]kmsg.ConsumerGroupHeartbeatRequestTopic
}

func (member *consumer) learn(side int, response kmsg.Response) {
	answer := response.(*kmsg.ConsumerGroupHeartbeatResponse)
	if answer.ErrorCode != 0 {
		return
	}
	member.epoch[side] = answer.MemberEpoch
	if answer.Assignment != nil {
		member.owned[side] = []kmsg.ConsumerGroupHeartbeatRequestTopic{}
		for _, topic := range answer.Assignment.Topics {
			member.owned[side] = append(member.owned[side], kmsg.ConsumerGroupHeartbeatRequestTopic{TopicID: topic.TopicID, Partitions: topic.Partitions})
		}
	}
}

func (e *episode) newHeartbeat(member *consumer) *kmsg.ConsumerGroupHeartbeatRequest {
	request := version(e, kmsg.NewPtrConsumerGroupHeartbeatRequest(), 0)
	request.Group, request.MemberID, request.InstanceID = e.group(), member.id, member.instance
	return request
}

func (e *episode) newFirstHeartbeat(member *consumer) *kmsg.ConsumerGroupHeartbeatRequest {
	if len(e.consumers.members) == 0 {
		e.consumers.topics = e.chooseSubscription()
		e.consumers.assignor = pick(e, nil, kmsg.StringPtr("uniform"), kmsg.StringPtr("range"))
	}
	request := e.newHeartbeat(member)
	request.RebalanceTimeoutMillis, request.SubscribedTopicNames, request.ServerAssignor = sessionTimeoutMs, e.consumers.topics, e.consumers.assignor
	request.Topics = []kmsg.ConsumerGroupHeartbeatRequestTopic{}
	return request
}

func (e *episode) chooseSubscription() (topics []string) {
	for _, chosen := range e.choose(e.oddity("unknown topic")) {
		topics = append(topics, chosen.name)
	}
	return topics
}

// askAs sends a heartbeat whose epoch is the member's own plus `ahead`. With `ahead` nil, the request keeps its epoch.
func (e *episode) askAs(member *consumer, request *kmsg.ConsumerGroupHeartbeatRequest, oddity string, ahead *int32) {
	x := exchange{request: request, oddity: oddity, learn: member.learn, alsoMasked: list("Assignment")}
	if ahead != nil {
		x.adjust = func(side int, request kmsg.Request) {
			request.(*kmsg.ConsumerGroupHeartbeatRequest).MemberEpoch = member.epoch[side] + *ahead
		}
	}
	e.finish(e.start(x))
}

// reconcile lets the members confirm their assignments until the group is stable, and compares their shares.
func (e *episode) reconcile() {
	var shares [2]string
	for side, broker := range e.worker.brokers {
		// One round to learn what to give up, one to confirm it, one to get the free partitions, and one to spare.
		for range 4 {
			for _, member := range e.consumers.members {
				request := kmsg.NewPtrConsumerGroupHeartbeatRequest()
				request.Group, request.MemberID, request.InstanceID = e.group(), member.id, member.instance
				request.MemberEpoch, request.Topics = member.epoch[side], member.owned[side]
				member.learn(side, broker.call(request, 1))
			}
		}
		var counts []int
		owned := map[string]bool{}
		for _, member := range e.consumers.members {
			count := 0
			for _, topic := range member.owned[side] {
				for _, partition := range topic.Partitions {
					owned[fmt.Sprint(topic.TopicID, partition)] = true
					count++
				}
			}
			counts = append(counts, count)
		}
		slices.Sort(counts)
		shares[side] = fmt.Sprint(counts, " of ", len(owned))
	}
	if shares[kafka] != shares[corelog] {
		x := exchange{request: &kmsg.ConsumerGroupHeartbeatRequest{Version: 1, ServerAssignor: e.consumers.assignor}, oddity: "reconciled"}
		e.record(x, [2]kmsg.Response{}, list(fmt.Sprintf("shares: Kafka %s, Corelog %s", shares[kafka], shares[corelog])))
	}
}

func (e *episode) addConsumer() {
	if len(e.consumers.members) == membersMax {
		return
	}
	member := &consumer{id: e.newName("consumer")}
	if e.oneIn(3) {
		member.instance = kmsg.StringPtr(e.newName("instance"))
	}
	e.askAs(member, e.newFirstHeartbeat(member), "", nil)
	e.consumers.members = append(e.consumers.members, member)
	e.reconcile()
}

func (e *episode) removeConsumer() {
	member, oddity := e.chooseConsumer(e.oddity("unknown member"))
	request := e.newHeartbeat(member)
	request.MemberEpoch = leavingEpoch
	if member.instance != nil && e.oneIn(2) {
		request.MemberEpoch = staticLeavingEpoch
		e.askAs(member, request, "restart", nil)
		member.id = e.newName("consumer")
		e.askAs(member, e.newFirstHeartbeat(member), "restart", nil)
	} else {
		e.askAs(member, request, oddity, nil)
		e.consumers.members = slices.DeleteFunc(e.consumers.members, func(other *consumer) bool { return other == member })
	}
	e.reconcile()
}

func (e *episode) changeSubscription() {
	e.consumers.topics = e.chooseSubscription()
	for _, member := range e.consumers.members {
		request := e.newHeartbeat(member)
		request.SubscribedTopicNames = e.consumers.topics
		e.askAs(member, request, "new subscription", new(int32))
	}
	e.reconcile()
}

func (e *episode) refusedConsumer() {
	oddities := list("empty group name", "no member id", "no subscription", "no rebalance timeout", "owns partitions", "unknown assignor", "illegal pattern", "epoch below -2")
	static := slices.IndexFunc(e.consumers.members, func(member *consumer) bool { return member.instance != nil })
	if static >= 0 {
		oddities = append(oddities, "instance in use")
	}
	oddity := pick(e, oddities...)
	request := e.newFirstHeartbeat(&consumer{id: e.newName("consumer")})
	switch oddity {
	case "empty group name":
		request.Group = ""
	case "no member id":
		request.Version, request.MemberID = 1, ""
	case "no subscription":
		request.SubscribedTopicNames = nil
	case "no rebalance timeout":
		request.RebalanceTimeoutMillis = -1
	case "owns partitions":
		request.Topics = list(kmsg.ConsumerGroupHeartbeatRequestTopic{TopicID: topicAlias(e.topics[0].name), Partitions: list[int32](0)})
	case "unknown assignor":
		request.ServerAssignor = kmsg.StringPtr("unknown")
	case "illegal pattern":
		request.Version, request.SubscribedTopicRegex = 1, kmsg.StringPtr("(")
	case "epoch below -2":
		request.MemberEpoch = -3
	case "instance in use":
		request.InstanceID = e.consumers.members[static].instance
	}
	e.ask(request, oddity)
}

func (e *episode) chooseConsumer(oddity string) (*consumer, string) {
	if oddity == "unknown member" || len(e.consumers.members) == 0 {
		return &consumer{id: "unknown", epoch: [2]int32{1, 1}}, "unknown member"
	}
	return pick(e, e.consumers.members...), oddity
}

func epochsAhead(oddity string) int32 { return map[string]int32{"future epoch": 5}[oddity] }

func (e *episode) consumerHeartbeat() {
	member, oddity := e.chooseConsumer(e.oddity("unknown member", "future epoch"))
	ahead := epochsAhead(oddity)
	e.askAs(member, e.newHeartbeat(member), oddity, &ahead)
}

func (e *episode) consumerCommit() {
	member, oddity := e.chooseConsumer(e.oddity(append(list("unknown member", "future epoch", "classic version"), commitOddities...)...))
	request := e.newCommit(oddity, 9)
	request.MemberID, request.InstanceID = member.id, member.instance
	if oddity == "classic version" {
		request.Version = 8
	}
	adjust := func(side int, request kmsg.Request) {
		request.(*kmsg.OffsetCommitRequest).Generation = member.epoch[side] + epochsAhead(oddity)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, adjust: adjust}))
}

func (e *episode) consumerFetchOffsets() {
	member, oddity := e.chooseConsumer(e.oddity("unknown member", "future epoch"))
	request := version(e, &kmsg.OffsetFetchRequest{Groups: list(kmsg.OffsetFetchRequestGroup{Group: e.group(), MemberID: &member.id})}, 9)
	adjust := func(side int, request kmsg.Request) {
		request.(*kmsg.OffsetFetchRequest).Groups[0].MemberEpoch = member.epoch[side] + epochsAhead(oddity)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, adjust: adjust}))
}

func (e *episode) describeConsumerGroups() {
	oddity := e.oddity(append(list("authorized operations"), oddGroups...)...)
	request := &kmsg.ConsumerGroupDescribeRequest{Groups: list(e.chooseGroup(oddity)), IncludeAuthorizedOperations: oddity == "authorized operations"}
	x := exchange{request: version(e, request, 0), oddity: oddity}
	if len(e.consumers.members) > 1 {
		x.alsoMasked = list("Assignment", "TargetAssignment")
	}
	e.finish(e.start(x))
}
