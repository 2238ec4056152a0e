package main

// Requests about leaders, replicas and the quorum. With one broker, none of them changes anything.

import "github.com/twmb/franz-go/pkg/kmsg"

func (e *episode) electLeaders() {
	oddity := e.oddity(append(list("all topics"), oddChoices...)...)
	request := version(e, kmsg.NewPtrElectLeadersRequest(), 0)
	request.ElectionType = int8(e.IntN(2))
	request.Topics = []kmsg.ElectLeadersRequestTopic{}
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.ElectLeadersRequestTopic{Topic: chosen.name, Partitions: chosen.partitions})
	}
	if oddity == "all topics" {
		request.Topics = nil
	}
	e.ask(request, oddity)
}

func (e *episode) alterReassignments() {
	oddity := e.oddity(append(list("cancel", "no replicas", "unknown node", "node twice"), oddChoices...)...)
	request := version(e, kmsg.NewPtrAlterPartitionAssignmentsRequest(), 0)
	replicas, isOdd := map[string][]int32{"cancel": nil, "no replicas": {}, "unknown node": {99}, "node twice": {1, 1}}[oddity]
	if !isOdd {
		replicas = list[int32](1)
	}
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.AlterPartitionAssignmentsRequestTopic{Topic: chosen.name}
		for _, partition := range chosen.partitions {
			topic.Partitions = append(topic.Partitions, kmsg.AlterPartitionAssignmentsRequestTopicPartition{Partition: partition, Replicas: replicas})
		}
		request.Topics = append(request.Topics, topic)
	}
	e.ask(request, oddity)
}

func (e *episode) listReassignments() {
	oddity := e.oddity(append(list("all topics"), oddChoices...)...)
	request := version(e, kmsg.NewPtrListPartitionReassignmentsRequest(), 0)
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.ListPartitionReassignmentsRequestTopic{Topic: chosen.name, Partitions: chosen.partitions})
	}
	if oddity == "all topics" {
		request.Topics = nil
	}
	e.ask(request, oddity)
}

func (e *episode) describeQuorum() {
	oddity := e.oddity("unknown topic", "unknown partition")
	topic := kmsg.DescribeQuorumRequestTopic{Topic: "__cluster_metadata", Partitions: list(kmsg.DescribeQuorumRequestTopicPartition{})}
	switch oddity {
	case "unknown topic":
		topic.Topic = "another"
	case "unknown partition":
		topic.Partitions[0].Partition = 1
	}
	request := version(e, &kmsg.DescribeQuorumRequest{Topics: list(topic)}, 0)
	e.finish(e.start(exchange{request: request, oddity: oddity, alsoMasked: list("HighWatermark", "LogEndOffset", "ReplicaDirectoryID")}))
}
