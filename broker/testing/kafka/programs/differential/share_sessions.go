package main

// Requests that fetch and acknowledge the records of a share group.
//
// Each broker is free in how many records a fetch gets, and from which partitions. So a session has a group of its own, and
// only one batch to fetch. A fetch either waits until it has records, or there are none.

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// Types of acknowledgments.
const (
	accept int8 = 1 + iota
	release
	reject
	renew
)

const closingEpoch = -1

type shareSession struct {
	*episode
	group     string
	topic     string
	partition int32
	// The offsets of the batch.
	first, last int64
	epoch       int32
}

func (e *episode) shareSession() {
	s := e.newShareSession()
	s.fetch(timeoutMs, nil, "")

	oddity := e.oddity("wrong epoch", "unknown member", "empty group name", "not acquired", "unknown type", "too few types", "descending")
	if oddity != "" {
		s.acknowledge(s.oddAcknowledgment(oddity), oddity)
	} else {
		s.finishRecords()
	}

	s.epoch = closingEpoch
	s.acknowledge(nil, "closing")
	for _, broker := range e.worker.brokers {
		broker.call(&kmsg.DeleteGroupsRequest{Groups: list(s.group)}, 1)
	}
}

// newShareSession starts a new group at the end of a partition, and produces a batch there.
func (e *episode) newShareSession() *shareSession {
	chosen := e.choose("")[0]
	s := &shareSession{episode: e, group: e.newName("share"), topic: chosen.name, partition: chosen.partitions[0]}
	// Kafka has no dead-letter topic by default.
	noLetters := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: "errors.deadletterqueue.topic.name", Value: kmsg.StringPtr("")}
	group := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: s.group, Configs: list(noLetters)}
	for _, broker := range e.worker.brokers {
		broker.call(&kmsg.IncrementalAlterConfigsRequest{Resources: list(group)}, 1)
	}
	s.first = e.partition(s.topic, s.partition).end
	e.ask(version(e, startOfOne(s.group, s.topic, s.partition, s.first), 0), "")

	batch := e.newBatch("uncompressed", 0)
	records := kmsg.ProduceRequestTopicPartition{Partition: s.partition, Records: seal(batch)}
	topic := kmsg.ProduceRequestTopic{Topic: s.topic, TopicID: topicAlias(s.topic), Partitions: list(records)}
	e.ask(version(e, &kmsg.ProduceRequest{Acks: -1, TimeoutMillis: timeoutMs, Topics: list(topic)}, 3), "")
	e.refreshOffsets()
	s.last = s.first + int64(batch.LastOffsetDelta)
	return s
}

type acknowledgment struct {
	first, last int64
	types       []int8
}

// finishRecords accepts or rejects each record. It may first renew their locks, and fetch the last record a second time.
func (s *shareSession) finishRecords() {
	if s.oneIn(4) {
		s.acknowledge(&acknowledgment{s.first, s.last, list(renew)}, "renewal")
	}

	var types []int8
	for range s.last - s.first + 1 {
		types = append(types, pick(s.episode, accept, accept, reject))
	}
	answers := &acknowledgment{s.first, s.last, pick(s.episode, types, types[:1])}
	if s.oneIn(3) {
		types[len(types)-1] = release
		s.acknowledge(&acknowledgment{s.first, s.last, types}, "release")
		s.fetch(timeoutMs, nil, "after a release")
		answers = &acknowledgment{s.last, s.last, list(accept)}
	}

	if s.oneIn(2) {
		s.fetch(0, answers, "with acknowledgments")
	} else {
		s.acknowledge(answers, "")
	}
	s.fetch(0, nil, "after the last record")
	s.describeOffset()
}

// describeOffset expects the start offset behind the batch. Kafka stores a new start only with the next acknowledgment.
func (s *shareSession) describeOffset() {
	catchUp := func(side int, response kmsg.Response) {
		for _, topic := range response.(*kmsg.DescribeShareGroupOffsetsResponse).Groups[0].Topics {
			if start := &topic.Partitions[0].StartOffset; side == kafka && s.first <= *start && *start <= s.last {
				*start = s.last + 1
			}
		}
	}
	asked := kmsg.DescribeShareGroupOffsetsRequestGroupTopic{Topic: s.topic, Partitions: list(s.partition)}
	group := kmsg.DescribeShareGroupOffsetsRequestGroup{GroupID: s.group, Topics: list(asked)}
	request := version(s.episode, &kmsg.DescribeShareGroupOffsetsRequest{Groups: list(group)}, 0)
	s.finish(s.start(exchange{request: request, oddity: "after the last record", learn: catchUp}))
}

func (s *shareSession) oddAcknowledgment(oddity string) *acknowledgment {
	switch oddity {
	case "not acquired":
		return &acknowledgment{s.last + 1, s.last + 1, list(accept)}
	case "unknown type":
		return &acknowledgment{s.first, s.last, list[int8](9)}
	case "too few types":
		return &acknowledgment{s.first, s.first + 2, list(accept, accept)}
	case "descending":
		return &acknowledgment{s.last + 1, s.first, list(accept)}
	}
	return &acknowledgment{s.first, s.last, list(accept)}
}

func (s *shareSession) fetch(waitMs int32, answers *acknowledgment, oddity string) {
	request := version(s.episode, kmsg.NewPtrShareFetchRequest(), 0)
	request.GroupID, request.MemberID, request.ShareSessionEpoch = &s.group, kmsg.StringPtr(s.memberID()), s.epoch
	request.MaxWaitMillis, request.MinBytes, request.MaxRecords, request.BatchSize = waitMs, 1, 500, 500
	request.ShareAcquireMode = int8(s.IntN(2))

	partition := kmsg.ShareFetchRequestTopicPartition{Partition: s.partition}
	if answers != nil {
		batch := kmsg.ShareFetchRequestTopicPartitionAcknowledgementBatch{FirstOffset: answers.first, LastOffset: answers.last, AcknowledgeTypes: answers.types}
		partition.AcknowledgementBatches = list(batch)
	}
	request.Topics = list(kmsg.ShareFetchRequestTopic{TopicID: topicAlias(s.topic), Partitions: list(partition)})

	s.finish(s.start(exchange{request: request, oddity: oddity, learn: keepAcquiredRecords}))
	s.epoch++
}

func (s *shareSession) acknowledge(answers *acknowledgment, oddity string) {
	request := version(s.episode, kmsg.NewPtrShareAcknowledgeRequest(), map[string]int16{"renewal": 2}[oddity])
	request.GroupID, request.MemberID, request.ShareSessionEpoch = &s.group, kmsg.StringPtr(s.memberID()), s.epoch
	request.IsRenewAck = oddity == "renewal"
	switch oddity {
	case "wrong epoch":
		request.ShareSessionEpoch += 5
	case "unknown member":
		request.MemberID = kmsg.StringPtr("unknown")
	case "empty group name":
		request.GroupID = kmsg.StringPtr("")
	}

	if answers != nil {
		batch := kmsg.ShareAcknowledgeRequestTopicPartitionAcknowledgementBatch{FirstOffset: answers.first, LastOffset: answers.last, AcknowledgeTypes: answers.types}
		partition := kmsg.ShareAcknowledgeRequestTopicPartition{Partition: s.partition, AcknowledgementBatches: list(batch)}
		request.Topics = list(kmsg.ShareAcknowledgeRequestTopic{TopicID: topicAlias(s.topic), Partitions: list(partition)})
	}
	s.ask(request, oddity)
	s.epoch++
}

func (s *shareSession) memberID() string { return s.group + "-member" }

// keepAcquiredRecords replaces the batches of a response by a text of the records that a client would deliver.
// Kafka sends the stored batches, and Corelog makes new ones of the acquired records.
func keepAcquiredRecords(_ int, response kmsg.Response) {
	for _, topic := range response.(*kmsg.ShareFetchResponse).Topics {
		for index, partition := range topic.Partitions {
			var text []byte
			for _, batch := range wholeBatches(partition.Records) {
				for _, record := range recordsOf(batch) {
					offset := batch.FirstOffset + int64(record.OffsetDelta)
					hasOffset := func(acquired kmsg.ShareFetchResponseTopicPartitionAcquiredRecord) bool {
						return acquired.FirstOffset <= offset && offset <= acquired.LastOffset
					}
					if slices.ContainsFunc(partition.AcquiredRecords, hasOffset) {
						text = fmt.Appendln(text, offset, timeOf(batch, record), show(record.Key), show(record.Value), show(record.Headers))
					}
				}
			}
			topic.Partitions[index].Records = text
		}
	}
}

func timeOf(batch kmsg.RecordBatch, record kmsg.Record) string {
	timeMs := batch.FirstTimestamp + record.TimestampDelta64
	if batch.Attributes&appendTimeBit != 0 {
		timeMs = batch.MaxTimestamp
	}
	if isNow(timeMs) {
		return "now"
	}
	return fmt.Sprint(timeMs)
}

// recordsOf reads an uncompressed batch.
func recordsOf(batch kmsg.RecordBatch) []kmsg.Record {
	records, rest := make([]kmsg.Record, batch.NumRecords), batch.Records
	for index := range records {
		length, lengthBytes := binary.Varint(rest)
		check(records[index].ReadFrom(rest[:lengthBytes+int(length)]))
		rest = rest[lengthBytes+int(length):]
	}
	return records
}
