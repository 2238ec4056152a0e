package main

// Requests about the offsets of groups, and about groups of any kind.

import (
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

var offsetSteps = []step{
	{10, (*episode).commitWithoutMember}, {12, (*episode).fetchOffsets}, {3, (*episode).deleteOffsets}, {1, (*episode).deleteGroups},
	{2, (*episode).describeGroups}, {2, (*episode).listGroups}, {1, (*episode).describeConsumerGroups}, {1, (*episode).loseLastOffset},
}

// The first group is the one that gets members. The second never has any.
func (e *episode) allGroups() []string { return list(e.group(), e.prefix+"gruppe für offsets") }
func (e *episode) group() string       { return e.prefix + "group" }

var oddGroups = list("unknown group", "empty group name")

func (e *episode) chooseGroup(oddity string) string {
	switch oddity {
	case "unknown group":
		return e.prefix + "unknown"
	case "empty group name":
		return ""
	}
	return pick(e, e.group(), e.group(), e.allGroups()[1])
}

func (e *episode) findCoordinator() {
	oddity := e.oddity("empty group name", "several groups", "unknown key type")
	request := version(e, &kmsg.FindCoordinatorRequest{CoordinatorKey: e.chooseGroup(oddity)}, 0)
	request.CoordinatorKeys = list(request.CoordinatorKey)
	switch oddity {
	case "several groups":
		request.CoordinatorKeys = e.allGroups()
	case "unknown key type":
		request.CoordinatorType = 9
	}
	e.ask(request, oddity)
}

var commitOddities = append(list("long metadata", "null metadata", "leader epoch"), oddChoices...)

func (e *episode) newCommit(oddity string, lowestVersion int16) *kmsg.OffsetCommitRequest {
	request := version(e, kmsg.NewPtrOffsetCommitRequest(), lowestVersion)
	request.Group = e.group()
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.OffsetCommitRequestTopic{Topic: chosen.name, TopicID: topicAlias(chosen.name)}
		for _, index := range chosen.partitions {
			offset := kmsg.OffsetCommitRequestTopicPartition{Partition: index, Offset: e.Int64N(e.partition(chosen.name, index).filled + 1), LeaderEpoch: -1}
			offset.Metadata = kmsg.StringPtr(string(e.bytes(pick(e, 0, 0, 10, 4096))))
			switch oddity {
			case "long metadata":
				offset.Metadata = kmsg.StringPtr(strings.Repeat("m", 4096+e.IntN(2)))
			case "null metadata":
				offset.Metadata = nil
			case "leader epoch":
				offset.LeaderEpoch = 1 + e.Int32N(3)
			}
			topic.Partitions = append(topic.Partitions, offset)
		}
		request.Topics = append(request.Topics, topic)
	}
	return request
}

func (e *episode) commitWithoutMember() {
	oddity := e.oddity(append(list("unknown member"), commitOddities...)...)
	request := e.newCommit(oddity, 0)
	request.Group = e.chooseGroup(oddity)
	if oddity == "unknown member" {
		request.Group = pick(e, request.Group, e.chooseGroup("unknown group"))
		request.MemberID, request.Generation = "unknown", 1
	}
	e.ask(request, oddity)
}

func (e *episode) fetchOffsets() {
	oddity := e.oddity(slices.Concat(oddChoices, oddGroups, list("all topics", "all topics", "several groups"))...)
	request := version(e, &kmsg.OffsetFetchRequest{Group: e.chooseGroup(oddity), RequireStable: e.oneIn(2)}, map[string]int16{"all topics": 2}[oddity])
	group := kmsg.OffsetFetchRequestGroup{Group: request.Group, MemberEpoch: -1}
	if oddity != "all topics" {
		request.Topics, group.Topics = []kmsg.OffsetFetchRequestTopic{}, []kmsg.OffsetFetchRequestGroupTopic{}
		for _, chosen := range e.choose(oddity) {
			request.Topics = append(request.Topics, kmsg.OffsetFetchRequestTopic{Topic: chosen.name, Partitions: chosen.partitions})
			group.Topics = append(group.Topics, kmsg.OffsetFetchRequestGroupTopic{Topic: chosen.name, TopicID: topicAlias(chosen.name), Partitions: chosen.partitions})
		}
	}
	request.Groups = list(group)
	if oddity == "several groups" {
		group.Group = e.chooseGroup("unknown group")
		request.Groups = append(request.Groups, group)
	}
	e.ask(request, oddity)
}

func (e *episode) deleteOffsets() {
	oddity := e.oddity(slices.Concat(oddChoices, oddGroups)...)
	request := version(e, &kmsg.OffsetDeleteRequest{Group: e.chooseGroup(oddity)}, 0)
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.OffsetDeleteRequestTopic{Topic: chosen.name}
		for _, index := range chosen.partitions {
			topic.Partitions = append(topic.Partitions, kmsg.OffsetDeleteRequestTopicPartition{Partition: index})
		}
		request.Topics = append(request.Topics, topic)
	}
	e.ask(request, oddity)
}

func (e *episode) deleteGroups() {
	oddity := e.oddity(oddGroups...)
	e.ask(version(e, &kmsg.DeleteGroupsRequest{Groups: list(e.chooseGroup(oddity))}, 0), oddity)
	e.fetchOffsets()
	e.anchorGroups()
}

// anchorGroups gives each group without members an offset that is never compared or deleted.
// Corelog forgets a group with neither members nor offsets at once, and Kafka later. Only loseLastOffset compares that.
func (e *episode) anchorGroups() {
	for _, broker := range e.worker.brokers {
		for _, group := range e.allGroups() {
			broker.call(commitOfOne(group, anchorTopic, 0), 8)
		}
	}
}

// fillPartitions stores at least five records in each partition, so that groups have offsets to commit.
func (e *episode) fillPartitions() {
	for range 5 {
		request := &kmsg.ProduceRequest{Version: 9, Acks: -1, TimeoutMillis: timeoutMs}
		for _, topic := range e.topics {
			produced := kmsg.ProduceRequestTopic{Topic: topic.name}
			for index := range topic.partitions {
				records := kmsg.ProduceRequestTopicPartition{Partition: int32(index), Records: seal(e.newBatch("uncompressed", 0))}
				produced.Partitions = append(produced.Partitions, records)
			}
			request.Topics = append(request.Topics, produced)
		}
		e.ask(request, "")
	}
	e.refreshOffsets()
	for _, topic := range e.topics {
		for _, partition := range topic.partitions {
			partition.filled = partition.end
		}
	}
}

func commitOfOne(group, topic string, offset int64) *kmsg.OffsetCommitRequest {
	partition := kmsg.OffsetCommitRequestTopicPartition{Offset: offset, LeaderEpoch: -1, Metadata: kmsg.StringPtr("text")}
	request := kmsg.NewPtrOffsetCommitRequest()
	request.Group, request.Topics = group, list(kmsg.OffsetCommitRequestTopic{Topic: topic, TopicID: topicAlias(topic), Partitions: list(partition)})
	return request
}

// loseLastOffset creates a group by a commit, takes its only offset away, and looks at what is left.
func (e *episode) loseLastOffset() {
	group, topic := e.newName("group"), e.topics[0].name
	e.ask(version(e, commitOfOne(group, topic, 5), 0), "")
	oddity := pick(e, "negative offset", "last offset deleted")
	if oddity == "negative offset" {
		e.ask(version(e, commitOfOne(group, topic, -1), 0), oddity)
	} else {
		deleted := kmsg.OffsetDeleteRequestTopic{Topic: topic, Partitions: list(kmsg.OffsetDeleteRequestTopicPartition{})}
		e.ask(&kmsg.OffsetDeleteRequest{Group: group, Topics: list(deleted)}, oddity)
	}
	e.ask(&kmsg.OffsetFetchRequest{Version: 7, Group: group}, oddity)
	e.ask(version(e, &kmsg.DescribeGroupsRequest{Groups: list(group)}, 0), oddity)
	for _, broker := range e.worker.brokers {
		broker.call(&kmsg.DeleteGroupsRequest{Groups: list(group)}, 1)
	}
}

func (e *episode) describeGroups() {
	oddity := e.oddity(append(list("authorized operations"), oddGroups...)...)
	request := &kmsg.DescribeGroupsRequest{Groups: list(e.chooseGroup(oddity)), IncludeAuthorizedOperations: oddity == "authorized operations"}
	e.ask(version(e, request, 0), oddity)
}

func (e *episode) listGroups() {
	oddity := e.oddity("by state", "by type")
	request := version(e, kmsg.NewPtrListGroupsRequest(), 0)
	switch oddity {
	case "by state":
		request.StatesFilter = list(pick(e, "Stable", "empty", "no state"))
	case "by type":
		request.TypesFilter = list(pick(e, "classic", "Consumer", "no type"))
	}
	e.ask(request, oddity)
}
