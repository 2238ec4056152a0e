package main

// Requests of transactional producers, in version 1 of the protocol and in version 2 (KIP-890).
// The steps avoid the known differences that let the brokers' states diverge. transaction_tools.go has those, as last steps.

import (
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

var transactionSteps = []step{
	{12, (*episode).write}, {5, (*episode).writeOddly}, {6, (*episode).commitInTransaction}, {10, (*episode).endTransaction},
	{3, (*episode).initAgain}, {2, (*episode).addOddly}, {14, (*episode).fetch}, {8, (*episode).listOffsets}, {8, (*episode).fetchOffsets},
	{2, (*episode).commitWithoutMember}, {1, (*episode).deleteStableRecords}, {1, (*episode).findTransactionCoordinator},
	{3, (*episode).describeTransactions}, {2, (*episode).listTransactions}, {3, (*episode).describeProducers},
}

const (
	transactionTimeoutMs   = 600_000
	concurrentTransactions = 51
	// Aliases of producer ids lie above this one, which no producer has.
	unknownProducer = 1 << 40

	// The first versions that mean version 2 of the protocol.
	produceV2, endV2, offsetCommitV2 = 12, 5, 5
)

type identity struct {
	name  string
	id    int64
	epoch int16
}

type place struct {
	topic     string
	partition int32
}

type producer struct {
	identity
	isV2   bool
	isOpen bool
	// Whether the open transaction may have offsets.
	hasOffsets bool
	// The partitions with data of the open transaction.
	written []place
	// The last batch in each partition.
	last map[place]*kmsg.RecordBatch
}

var identityOddities = list("old epoch", "future epoch", "unknown producer", "unknown transactional id")

// claim returns the identity that a request names.
func (p *producer) claim(oddity string) identity {
	claimed := p.identity
	switch oddity {
	case "old epoch":
		claimed.epoch--
	case "future epoch":
		claimed.epoch++
	case "unknown producer":
		claimed.id = unknownProducer
	case "unknown transactional id":
		claimed.name += "-unknown"
	}
	return claimed
}

// label adds the protocol and the transaction's state to an oddity, since the answer depends on both.
func (p *producer) label(oddity string) string {
	if oddity == "" {
		return ""
	}
	protocol, state := "v1", "idle"
	if p.isV2 {
		protocol = "v2"
	}
	if p.isOpen {
		state = "open"
	}
	return fmt.Sprint(protocol, " ", state, ", ", oddity)
}

// versionOf gives the request a version of the producer's protocol.
func versionOf[R kmsg.Request](e *episode, p *producer, request R, lowest, firstOfV2 int16) R {
	if p.isV2 {
		return version(e, request, firstOfV2)
	}
	request.SetVersion(lowest + int16(e.IntN(int(firstOfV2-lowest))))
	return request
}

// producer returns one of three producers. All have had two epochs, so that an old epoch is not negative.
func (e *episode) producer() *producer {
	for len(e.producers) < 3 {
		p := e.newProducer(e.oneIn(2), transactionTimeoutMs)
		e.init(p, version(e, p.newInit(transactionTimeoutMs), 0), "")
		e.producers = append(e.producers, p)
	}
	return pick(e, e.producers...)
}

// keepOneSegment stops Kafka from starting a segment at each marker, which is years newer than the records. Its reads end with a segment.
func (e *episode) keepOneSegment() {
	if e.topicsWithOneSegment == len(e.topics) {
		return
	}
	e.topicsWithOneSegment = len(e.topics)
	config := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: "segment.ms", Value: kmsg.StringPtr(fmt.Sprint(100 * 365 * day))}
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	for _, topic := range e.topics {
		resource := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic.name, Configs: list(config)}
		request.Resources = append(request.Resources, resource)
	}
	e.ask(request, "")
	e.worker.awaitMetadata()
}

func (e *episode) newProducer(isV2 bool, timeoutMs int32) *producer {
	p := &producer{identity: identity{name: e.newName("producer")}, isV2: isV2, last: map[place]*kmsg.RecordBatch{}}
	p.id = unknownProducer + int64(e.names)
	e.init(p, version(e, p.newInit(timeoutMs), 0), "")
	return p
}

func (p *producer) newInit(timeoutMs int32) *kmsg.InitProducerIDRequest {
	return &kmsg.InitProducerIDRequest{TransactionalID: &p.name, TransactionTimeoutMillis: timeoutMs, ProducerID: -1, ProducerEpoch: -1}
}

func (e *episode) init(p *producer, request *kmsg.InitProducerIDRequest, oddity string) {
	learn := func(side int, response kmsg.Response) {
		if answer := response.(*kmsg.InitProducerIDResponse); answer.ErrorCode == 0 {
			e.worker.brokers[side].producerIDs.add(p.id, answer.ProducerID)
		}
	}
	e.finish(e.start(exchange{request: request, oddity: p.label(oddity), learn: learn}))
	e.refreshProducer(p)
}

func (e *episode) initAgain() {
	p := e.producer()
	oddity := pick(e, "successor", "successor", "own epoch", "own epoch", "old epoch", "future epoch", "unknown producer", "no timeout", "timeout of a day")
	if p.isOpen && (oddity == "old epoch" || oddity == "future epoch") {
		oddity = "own epoch" // see initWithWrongEpoch
	}
	request := version(e, p.newInit(transactionTimeoutMs), 0)
	switch oddity {
	case "successor":
	case "no timeout":
		request.TransactionTimeoutMillis = pick[int32](e, 0, -1)
	case "timeout of a day":
		request.TransactionTimeoutMillis = day
	default:
		claimed := p.claim(oddity)
		version(e, request, 3).ProducerID, request.ProducerEpoch = claimed.id, claimed.epoch
	}
	e.init(p, request, oddity)
}

func (broker *broker) transaction(name string) kmsg.DescribeTransactionsResponseTransactionState {
	request := &kmsg.DescribeTransactionsRequest{TransactionalIDs: list(name)}
	return broker.call(request, 0).(*kmsg.DescribeTransactionsResponse).TransactionStates[0]
}

// refreshProducer waits until both brokers have written their markers, and learns the producer's state from Kafka.
func (e *episode) refreshProducer(p *producer) {
	var states [2]kmsg.DescribeTransactionsResponseTransactionState
	for side, broker := range e.worker.brokers {
		waitUntil(broker.address+" has ended the transaction of "+p.name, func() bool {
			states[side] = broker.transaction(p.name)
			return !strings.HasPrefix(states[side].State, "Prepare")
		})
	}
	p.epoch = states[kafka].ProducerEpoch
	if p.isOpen = states[kafka].State == "Ongoing"; !p.isOpen {
		p.written, p.hasOffsets = nil, false
	}
	if p.epoch != states[corelog].ProducerEpoch || p.isOpen != (states[corelog].State == "Ongoing") {
		e.record(exchange{request: &kmsg.DescribeTransactionsRequest{}, oddity: "after a change"}, [2]kmsg.Response{}, list("the producers' states differ"))
		panic(diverged{})
	}
	e.refreshOffsets()
}

func (e *episode) addPartitions(p *producer, choices []choice, oddity string) {
	claimed := p.claim(oddity)
	request := version(e, &kmsg.AddPartitionsToTxnRequest{TransactionalID: claimed.name, ProducerID: claimed.id, ProducerEpoch: claimed.epoch}, 0)
	for _, chosen := range choices {
		request.Topics = append(request.Topics, kmsg.AddPartitionsToTxnRequestTopic{Topic: chosen.name, Partitions: chosen.partitions})
	}
	e.ask(request, p.label(oddity))
}

func (e *episode) addOffsets(p *producer, oddity string) {
	claimed := p.claim(oddity)
	request := &kmsg.AddOffsetsToTxnRequest{TransactionalID: claimed.name, ProducerID: claimed.id, ProducerEpoch: claimed.epoch, Group: e.group()}
	e.ask(version(e, request, 0), p.label(oddity))
}

// addOddly sends only requests that must add nothing.
func (e *episode) addOddly() {
	p := e.producer()
	oddity := pick(e, append(list("unknown topic", "unknown partition", "negative partition"), identityOddities...)...)
	if slices.Contains(identityOddities, oddity) && e.oneIn(2) {
		e.addOffsets(p, oddity)
	} else {
		e.addPartitions(p, e.choose(oddity), oddity)
	}
	e.refreshProducer(p)
}

func (e *episode) write() { e.writeTo(e.producer(), e.choose("")) }

func (e *episode) writeTo(p *producer, choices []choice) {
	e.keepOneSegment()
	if !p.isV2 {
		e.addPartitions(p, choices, "")
	}
	e.produceInTransaction(p, choices, "")
}

// writeOddly keeps to a partition with data of the open transaction. Kafka might otherwise add one that gets no data.
func (e *episode) writeOddly() {
	p := e.producer()
	oddity := pick(e, "old epoch", "unknown producer", "not added")
	target := place{e.topics[0].name, 0}
	if len(p.written) > 0 {
		oddity = pick(e, "old epoch", "unknown producer", "retry", "sequence gap", "plain batch")
		target = pick(e, p.written...)
	} else if p.isOpen || p.isV2 && oddity == "not added" {
		return
	}
	e.produceInTransaction(p, list(choice{target.topic, list(target.partition)}), oddity)
}

func (e *episode) produceInTransaction(p *producer, choices []choice, oddity string) {
	claimed := p.claim(oddity)
	request := versionOf(e, p, &kmsg.ProduceRequest{TransactionID: &claimed.name, Acks: -1, TimeoutMillis: timeoutMs}, 3, produceV2)
	if oddity == "no transactional id" {
		request.TransactionID = nil
	}
	sent := map[place]*kmsg.RecordBatch{}
	for _, chosen := range choices {
		topic := kmsg.ProduceRequestTopic{Topic: chosen.name, TopicID: topicAlias(chosen.name)}
		for _, index := range chosen.partitions {
			target, batch := place{chosen.name, index}, e.newBatch("", request.Version)
			batch.Attributes |= transactionalBit
			batch.ProducerID, batch.ProducerEpoch, batch.FirstSequence = claimed.id, claimed.epoch, 0
			if last := p.last[target]; last != nil && last.ProducerID == claimed.id && last.ProducerEpoch == claimed.epoch {
				batch.FirstSequence = last.FirstSequence + last.NumRecords
			}
			switch oddity {
			case "retry":
				batch = p.last[target]
				request.Version = max(request.Version, 7) // the batch may have Zstandard
			case "sequence gap":
				batch.FirstSequence++
			case "plain batch":
				batch.Attributes &^= transactionalBit
			}
			sent[target] = batch
			topic.Partitions = append(topic.Partitions, kmsg.ProduceRequestTopicPartition{Partition: index, Records: seal(batch)})
		}
		request.Topics = append(request.Topics, topic)
	}
	if response, ok := e.ask(request, p.label(oddity)).(*kmsg.ProduceResponse); ok && claimed == p.identity {
		for _, chosen := range choices {
			for _, topic := range response.Topics {
				for _, index := range chosen.partitions {
					isStored := slices.ContainsFunc(topic.Partitions, func(answer kmsg.ProduceResponseTopicPartition) bool {
						return answer.Partition == index && answer.ErrorCode == 0
					})
					if target := (place{chosen.name, index}); isStored && (topic.Topic == chosen.name || topic.TopicID == topicAlias(chosen.name)) {
						p.last[target], p.written = sent[target], append(p.written, target)
					}
				}
			}
		}
	}
	e.refreshProducer(p)
}

func (e *episode) commitInTransaction() {
	p := e.producer()
	// Only one open transaction has offsets: see commitOutOfOrder.
	if index := slices.IndexFunc(e.producers, func(other *producer) bool { return other.hasOffsets }); index >= 0 {
		p = e.producers[index]
	}
	p.hasOffsets = true
	oddity := e.oddity("old epoch", "future epoch", "unknown producer", "not added", "unknown member", "unknown topic", "unknown partition", "long metadata")
	if oddity == "not added" && (p.isV2 || p.isOpen) {
		oddity = ""
	}
	if !p.isV2 && oddity != "not added" {
		e.addOffsets(p, "")
	}
	claimed := p.claim(oddity)
	request := &kmsg.TxnOffsetCommitRequest{TransactionalID: claimed.name, ProducerID: claimed.id, ProducerEpoch: claimed.epoch, Group: e.group(), Generation: -1}
	versionOf(e, p, request, 0, offsetCommitV2)
	if oddity == "unknown member" {
		request.Version, request.MemberID, request.Generation = max(request.Version, 3), "unknown", 1
	}
	if p.isV2 && !p.isOpen && (oddity == "unknown member" || oddity == "long metadata") {
		// Kafka opens the transaction before it looks at the request.
		e.writeTo(p, e.choose(""))
	}
	for _, plain := range e.newCommit(oddity, 0).Topics {
		topic := kmsg.TxnOffsetCommitRequestTopic{Topic: plain.Topic}
		for _, offset := range plain.Partitions {
			staged := kmsg.TxnOffsetCommitRequestTopicPartition{Partition: offset.Partition, Offset: offset.Offset, LeaderEpoch: -1, Metadata: offset.Metadata}
			topic.Partitions = append(topic.Partitions, staged)
		}
		request.Topics = append(request.Topics, topic)
	}
	e.ask(request, p.label(oddity))
	e.refreshProducer(p)
}

func (e *episode) newEnd(p *producer, oddity string, commit bool) *kmsg.EndTxnRequest {
	claimed := p.claim(oddity)
	return versionOf(e, p, &kmsg.EndTxnRequest{TransactionalID: claimed.name, ProducerID: claimed.id, ProducerEpoch: claimed.epoch, Commit: commit}, 0, endV2)
}

func outcome(commit bool) string {
	if commit {
		return "commit"
	}
	return "abort"
}

func (e *episode) endTransaction() {
	p, oddity, commit := e.producer(), e.oddity(identityOddities...), e.oneIn(2)
	request, wasOpen := e.newEnd(p, oddity, commit), p.isOpen
	if oddity != "" || !wasOpen {
		oddity = strings.TrimSpace(outcome(commit) + " " + oddity)
	}
	e.ask(request, p.label(oddity))
	e.refreshProducer(p)
	if wasOpen && !p.isOpen && e.oneIn(3) {
		repeated := *request
		repeated.Commit = e.oneIn(2)
		e.ask(&repeated, p.label(outcome(repeated.Commit)+" after "+outcome(commit)))
		e.refreshProducer(p)
	}
}

// deleteStableRecords leaves open transactions alone: see deleteOpenRecords.
func (e *episode) deleteStableRecords() {
	if !slices.ContainsFunc(e.producers, func(p *producer) bool { return p.isOpen }) {
		e.deleteRecords()
	}
}

func (e *episode) findTransactionCoordinator() {
	name := e.producer().name
	e.ask(version(e, &kmsg.FindCoordinatorRequest{CoordinatorKey: name, CoordinatorKeys: list(name), CoordinatorType: 1}, 1), "")
}

// isConcurrent says whether the answer asks the producer to repeat its request, since its last transaction is still ending.
func isConcurrent(response kmsg.Response) bool {
	answer, ok := response.(*kmsg.InitProducerIDResponse)
	return ok && answer.ErrorCode == concurrentTransactions
}
