package main

// Requests about the members and the offsets of share groups.
//
// Each broker is free in when a partition gets its start offset, once the group has a member. So one group of an episode has
// members, and another one has offsets. `share_sessions.go` fetches with further groups.

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"
)

var shareSteps = []step{
	{2, (*episode).addShareMember}, {2, (*episode).removeShareMember}, {2, (*episode).refusedShareMember}, {3, (*episode).shareHeartbeat},
	{4, (*episode).describeShareGroups}, {3, (*episode).alterShareOffsets}, {5, (*episode).describeShareOffsets},
	{1, (*episode).deleteShareOffsets}, {3, (*episode).shareSession},
}

type shareGroup struct {
	members       []*shareMember
	hasHadMembers bool
	// All members subscribe to this topic.
	topic *topic
	// hasOffsets has the topics of the group with offsets.
	hasOffsets map[string]bool
}

type shareMember struct {
	id    string
	epoch [2]int32
}

func (member *shareMember) learn(side int, response kmsg.Response) {
	if answer := response.(*kmsg.ShareGroupHeartbeatResponse); answer.ErrorCode == 0 {
		member.epoch[side] = answer.MemberEpoch
	}
}

func (e *episode) groupWithMembers() string { return e.prefix + "share-members" }
func (e *episode) groupWithOffsets() string { return e.prefix + "share-offsets" }

// anchorShareGroup creates a share group, with an offset that is never compared or deleted.
func (broker *broker) anchorShareGroup(group string) {
	waitUntil(broker.address+" has the share group "+group, func() bool {
		response := broker.call(startOfOne(group, anchorTopic, 0, 0), 0).(*kmsg.AlterShareGroupOffsetsResponse)
		return response.ErrorCode == 0 && response.Topics[0].Partitions[0].ErrorCode == 0
	})
}

func startOfOne(group, topic string, partition int32, offset int64) *kmsg.AlterShareGroupOffsetsRequest {
	start := kmsg.AlterShareGroupOffsetsRequestTopicPartition{Partition: partition, StartOffset: offset}
	return &kmsg.AlterShareGroupOffsetsRequest{GroupID: group, Topics: list(kmsg.AlterShareGroupOffsetsRequestTopic{Topic: topic, Partitions: list(start)})}
}

// shareGroup creates both groups at its first call.
func (e *episode) shareGroup() *shareGroup {
	if e.shares == nil {
		e.shares = &shareGroup{topic: pick(e, e.topics...), hasOffsets: map[string]bool{}}
		for _, broker := range e.worker.brokers {
			broker.anchorShareGroup(e.groupWithMembers())
			broker.anchorShareGroup(e.groupWithOffsets())
		}
	}
	return e.shares
}

// deleteShareGroups frees their places on the anchor topic. Corelog limits the share groups of a topic.
func (e *episode) deleteShareGroups(broker *broker) {
	if e.shares == nil {
		return
	}
	for _, member := range e.shares.members {
		broker.call(&kmsg.ShareGroupHeartbeatRequest{GroupID: e.groupWithMembers(), MemberID: member.id, MemberEpoch: leavingEpoch}, 1)
	}
	broker.call(&kmsg.DeleteGroupsRequest{Groups: list(e.groupWithMembers(), e.groupWithOffsets())}, 1)
}

func (e *episode) newShareHeartbeat(member *shareMember) *kmsg.ShareGroupHeartbeatRequest {
	return version(e, &kmsg.ShareGroupHeartbeatRequest{GroupID: e.groupWithMembers(), MemberID: member.id}, 0)
}

// reconcileShares sends heartbeats until each member has partitions, and all partitions have a member.
// Kafka assigns a partition only after it has stored its state, which it does in the background.
func (e *episode) reconcileShares() {
	group := e.shareGroup()
	for side, broker := range e.worker.brokers {
		waitUntil(broker.address+" has assigned the partitions of "+e.groupWithMembers(), func() bool {
			for _, member := range group.members {
				request := &kmsg.ShareGroupHeartbeatRequest{GroupID: e.groupWithMembers(), MemberID: member.id, MemberEpoch: member.epoch[side]}
				member.learn(side, broker.call(request, 1))
			}

			described := broker.call(&kmsg.ShareGroupDescribeRequest{GroupIDs: list(e.groupWithMembers())}, 1).(*kmsg.ShareGroupDescribeResponse)
			assigned := map[int32]bool{}
			for _, member := range described.Groups[0].Members {
				if len(member.Assignment.TopicPartitions) == 0 {
					return false
				}
				for _, partition := range member.Assignment.TopicPartitions[0].Partitions {
					assigned[partition] = true
				}
			}
			return len(group.members) == 0 || len(assigned) == len(group.topic.partitions)
		})
	}
}

func (e *episode) addShareMember() {
	group := e.shareGroup()
	if len(group.members) == membersMax {
		return
	}
	member := &shareMember{id: e.newName("member")}
	request := e.newShareHeartbeat(member)
	request.SubscribedTopicNames, request.RackID = list(group.topic.name), pick(e, nil, kmsg.StringPtr("rack"))
	e.finish(e.start(exchange{request: request, learn: member.learn, alsoMasked: list("Assignment")}))
	group.members, group.hasHadMembers = append(group.members, member), true
	e.reconcileShares()
}

func (e *episode) chooseShareMember(oddity string) (*shareMember, string) {
	if members := e.shareGroup().members; oddity != "unknown member" && len(members) > 0 {
		return pick(e, members...), oddity
	}
	return &shareMember{id: "unknown", epoch: [2]int32{1, 1}}, "unknown member"
}

func (e *episode) removeShareMember() {
	member, oddity := e.chooseShareMember(e.oddity("unknown member"))
	request := e.newShareHeartbeat(member)
	request.MemberEpoch = leavingEpoch
	if oddity != "" {
		oddity = "unknown member leaves"
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, keepsStatesEqual: oddity != ""}))
	e.shares.members = slices.DeleteFunc(e.shares.members, func(other *shareMember) bool { return other == member })
	e.reconcileShares()
}

func (e *episode) refusedShareMember() {
	oddity := pick(e, "empty group name", "no member id", "no subscription", "epoch below -1", "another kind of group")
	request := e.newShareHeartbeat(&shareMember{id: e.newName("member")})
	request.SubscribedTopicNames = list(e.shareGroup().topic.name)
	switch oddity {
	case "empty group name":
		request.GroupID = ""
	case "no member id":
		request.MemberID = ""
	case "no subscription":
		request.SubscribedTopicNames = nil
	case "epoch below -1":
		request.MemberEpoch = -3
	case "another kind of group":
		request.GroupID = e.group()
	}
	e.ask(request, oddity)
}

func (e *episode) shareHeartbeat() {
	member, oddity := e.chooseShareMember(e.oddity("unknown member", "future epoch"))
	adjust := func(side int, request kmsg.Request) {
		request.(*kmsg.ShareGroupHeartbeatRequest).MemberEpoch = member.epoch[side] + epochsAhead(oddity)
	}
	e.finish(e.start(exchange{request: e.newShareHeartbeat(member), oddity: oddity, adjust: adjust, learn: member.learn}))
}

var oddShareGroups = append(list("another kind of group"), oddGroups...)

// chooseShareGroup returns `ordinary`, unless the oddity names another group.
func (e *episode) chooseShareGroup(ordinary, oddity string) string {
	switch oddity {
	case "another kind of group":
		return e.group()
	case "group with members":
		return e.groupWithMembers()
	case "unknown group", "empty group name":
		return e.chooseGroup(oddity)
	}
	return ordinary
}

func (e *episode) describeShareGroups() {
	oddity := e.oddity(append(list("authorized operations"), oddShareGroups...)...)
	request := &kmsg.ShareGroupDescribeRequest{GroupIDs: list(e.chooseShareGroup(e.groupWithMembers(), oddity))}
	request.IncludeAuthorizedOperations = oddity == "authorized operations"
	if !e.shareGroup().hasHadMembers && request.GroupIDs[0] == e.groupWithMembers() {
		oddity = "before the first member"
	}
	x := exchange{request: version(e, request, 0), oddity: oddity}
	// Kafka divides the partitions among several members, and Corelog gives all to each.
	if len(e.shareGroup().members) > 1 {
		x.alsoMasked = list("Assignment")
	}
	e.finish(e.start(x))
}

// oddityOfChange returns the oddity of a request that changes offsets.
func (e *episode) oddityOfChange(choices ...string) string {
	choices = append(choices, "another kind of group", "empty group name", "unknown topic", "no topics")
	if len(e.shareGroup().members) > 0 {
		choices = append(choices, "group with members")
	}
	return e.oddity(choices...)
}

// alterShareOffsets names all partitions of a topic, as Kafka's tool does by default.
func (e *episode) alterShareOffsets() {
	oddity := e.oddityOfChange("unknown partition")
	request := version(e, &kmsg.AlterShareGroupOffsetsRequest{GroupID: e.chooseShareGroup(e.groupWithOffsets(), oddity)}, 0)
	for _, chosen := range e.choose(oddity) {
		indexes := chosen.partitions
		for index := range int32(len(e.topic(chosen.name).partitions)) {
			if !slices.Contains(indexes, index) {
				indexes = append(indexes, index)
			}
		}

		topic := kmsg.AlterShareGroupOffsetsRequestTopic{Topic: chosen.name}
		for _, index := range indexes {
			start := e.offsetWithin(e.partition(chosen.name, index))
			topic.Partitions = append(topic.Partitions, kmsg.AlterShareGroupOffsetsRequestTopicPartition{Partition: index, StartOffset: start})
		}
		request.Topics = append(request.Topics, topic)
		if request.GroupID == e.groupWithOffsets() {
			e.shares.hasOffsets[chosen.name] = true
		}
	}
	e.ask(request, oddity)
}

func (e *episode) describeShareOffsets() {
	e.shareGroup()
	// No partition is unknown: Kafka retries such a request internally, for half a minute or longer.
	oddity := e.oddity(slices.Concat(list("all topics", "all topics", "unknown topic", "no topics"), oddShareGroups)...)
	group := kmsg.DescribeShareGroupOffsetsRequestGroup{GroupID: e.chooseShareGroup(e.groupWithOffsets(), oddity)}
	if oddity != "all topics" {
		group.Topics = []kmsg.DescribeShareGroupOffsetsRequestGroupTopic{}
		for _, chosen := range e.choose(oddity) {
			group.Topics = append(group.Topics, kmsg.DescribeShareGroupOffsetsRequestGroupTopic{Topic: chosen.name, Partitions: chosen.partitions})
		}
	}
	e.ask(version(e, &kmsg.DescribeShareGroupOffsetsRequest{Groups: list(group)}, 0), oddity)
}

func (e *episode) deleteShareOffsets() {
	oddity := e.oddityOfChange("unknown group")
	request := version(e, &kmsg.DeleteShareGroupOffsetsRequest{GroupID: e.chooseShareGroup(e.groupWithOffsets(), oddity)}, 0)
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.DeleteShareGroupOffsetsRequestTopic{Topic: chosen.name})
		if request.GroupID == e.groupWithOffsets() {
			if e.topic(chosen.name).name != "" && !e.shares.hasOffsets[chosen.name] {
				oddity = "no offsets"
			}
			delete(e.shares.hasOffsets, chosen.name)
		}
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, keepsStatesEqual: oddity == "no offsets"}))
}
