package main

// Requests of Kafka's tool for transactions, and the last steps of episodes with transactions.

import (
	"github.com/twmb/franz-go/pkg/kmsg"
)

func (e *episode) describeTransactions() {
	oddity := e.oddity("unknown transactional id")
	e.ask(&kmsg.DescribeTransactionsRequest{TransactionalIDs: list(e.producer().claim(oddity).name)}, oddity)
}

func (e *episode) listTransactions() {
	oddity := pick(e, "", "by state", "by producer", "by duration", "by pattern", "invalid pattern")
	p := e.producer()
	request := version(e, &kmsg.ListTransactionsRequest{DurationFilterMillis: -1}, 0)
	switch oddity {
	case "by state":
		request.StateFilters = list(pick(e, "Ongoing", "Empty", "CompleteCommit", "CompleteAbort", "no state"))
	case "by producer":
		request.ProducerIDFilters = list(p.id)
	case "by duration":
		request.DurationFilterMillis = day
	case "by pattern":
		request.TransactionalIDPattern = kmsg.StringPtr(pick(e, p.name, e.prefix+".*", "producer", ""))
	case "invalid pattern":
		request.TransactionalIDPattern = kmsg.StringPtr("(")
	}
	e.ask(request, oddity)
}

func (e *episode) describeProducers() {
	oddity := e.oddity(oddChoices...)
	request := kmsg.NewPtrDescribeProducersRequest()
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.DescribeProducersRequestTopic{Topic: chosen.name, Partitions: chosen.partitions})
	}
	e.ask(request, oddity)
}

// After each of these steps the brokers' states may differ.
var lastTransactionSteps = list(
	(*episode).endWithoutData, (*episode).writeBesideAdded, (*episode).endAfterTimeout, (*episode).endOnOldConnection,
	(*episode).writeMarker, (*episode).askForLongTimeout, (*episode).initWithWrongEpoch, (*episode).writeLast, (*episode).deleteOpenRecords,
	(*episode).commitOutOfOrder,
)

func (e *episode) firstPartition() []choice { return list(choice{e.topics[0].name, list[int32](0)}) }

const readUncommitted, readCommitted = 0, 1

func (e *episode) askForEnd(oddity string, isolation int8) {
	topic := kmsg.ListOffsetsRequestTopic{Topic: e.topics[0].name}
	topic.Partitions = list(kmsg.ListOffsetsRequestTopicPartition{Timestamp: -1, CurrentLeaderEpoch: -1})
	e.ask(&kmsg.ListOffsetsRequest{Version: 2, ReplicaID: -1, IsolationLevel: isolation, Topics: list(topic)}, oddity)
}

func (e *episode) awaitState(p *producer, state string) {
	for _, broker := range e.worker.brokers {
		waitUntil(broker.address+" has "+p.name+" in the state "+state, func() bool { return broker.transaction(p.name).State == state })
	}
}

func (e *episode) endWithoutData() {
	p := e.newProducer(false, transactionTimeoutMs)
	e.addPartitions(p, e.firstPartition(), "")
	e.ask(e.newEnd(p, "", true), "")
	e.awaitState(p, "CompleteCommit")
	e.askForEnd("after a transaction without data", readUncommitted)
}

// writeBesideAdded adds so many partitions that one of them shares its lane with the partition that gets the batch.
func (e *episode) writeBesideAdded() {
	topic := kmsg.CreateTopicsRequestTopic{Topic: e.newName("topic"), NumPartitions: 12, ReplicationFactor: 1}
	e.createdTopics = append(e.createdTopics, topic.Topic)
	e.ask(&kmsg.CreateTopicsRequest{Version: 4, Topics: list(topic), TimeoutMillis: timeoutMs}, "")
	e.refreshTopics()
	p := e.newProducer(false, transactionTimeoutMs)
	e.addPartitions(p, list(choice{topic.Topic, list[int32](1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11)}), "")
	e.produceInTransaction(p, list(choice{topic.Topic, list[int32](0)}), "only other partitions added")
}

func (e *episode) endAfterTimeout() {
	p := e.newProducer(e.oneIn(2), 3000)
	e.writeTo(p, e.firstPartition())
	e.awaitState(p, "CompleteAbort")
	e.askForEnd("after a timeout", readUncommitted)
	switch request := pick(e, "commit", "abort", "write", "init"); request {
	case "write":
		e.produceInTransaction(p, e.firstPartition(), "after the timeout")
	case "init":
		again := version(e, p.newInit(transactionTimeoutMs), 3)
		again.ProducerID, again.ProducerEpoch = p.id, p.epoch
		e.init(p, again, "after the timeout")
	default:
		e.ask(e.newEnd(p, "", request == "commit"), p.label(request+" after the timeout"))
	}
}

func (e *episode) endOnOldConnection() {
	// A connection that the brokers accept before the producer's newest one.
	e.finish(e.start(exchange{request: &kmsg.DescribeTransactionsRequest{}, connection: "old"}))
	p := e.newProducer(e.oneIn(2), transactionTimeoutMs)
	e.writeTo(p, e.firstPartition())
	added := &kmsg.AddOffsetsToTxnRequest{TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: e.group()}
	e.finish(e.start(exchange{request: added, connection: "new"}))
	e.finish(e.start(exchange{request: e.newEnd(p, "", true), oddity: p.label("old connection"), connection: "old"}))
}

func (e *episode) writeMarker() {
	p := e.newProducer(e.oneIn(2), transactionTimeoutMs)
	e.writeTo(p, e.firstPartition())
	oddity := pick(e, "abort", "abort", "commit", "old epoch", "unknown topic")
	marker := kmsg.WriteTxnMarkersRequestMarker{ProducerID: p.id, ProducerEpoch: p.claim(oddity).epoch, Committed: oddity == "commit"}
	marker.Topics = list(kmsg.WriteTxnMarkersRequestMarkerTopic{Topic: e.topics[0].name, Partitions: list[int32](0)})
	if oddity == "unknown topic" {
		marker.Topics[0].Topic = e.prefix + "unknown"
	}
	e.ask(version(e, &kmsg.WriteTxnMarkersRequest{Markers: list(marker)}, 0), oddity)
	e.askForEnd("after a marker", readUncommitted)
	if oddity == "abort" {
		e.ask(e.newEnd(p, "", true), p.label("commit after a marker"))
	}
}

// writeLast sends batches that cannot be followed by others. After refusing a future epoch, Kafka also refuses the next valid batch.
func (e *episode) writeLast() {
	p := e.newProducer(e.oneIn(2), transactionTimeoutMs)
	e.writeTo(p, e.firstPartition())
	e.produceInTransaction(p, e.firstPartition(), pick(e, "future epoch", "no transactional id"))
}

// commitOutOfOrder gives two transactions an offset of the same partition, and commits the later one first.
func (e *episode) commitOutOfOrder() {
	producers := list(e.newProducer(true, transactionTimeoutMs), e.newProducer(true, transactionTimeoutMs))
	for index, p := range producers {
		offset := kmsg.TxnOffsetCommitRequestTopicPartition{Offset: int64(2 - index), LeaderEpoch: -1}
		request := &kmsg.TxnOffsetCommitRequest{TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: e.group(), Generation: -1}
		request.Topics = list(kmsg.TxnOffsetCommitRequestTopic{Topic: e.topics[0].name, Partitions: list(offset)})
		e.ask(version(e, request, offsetCommitV2), "")
	}
	for _, p := range list(producers[1], producers[0]) {
		e.ask(e.newEnd(p, "", true), "")
		e.refreshProducer(p)
	}
	topic := kmsg.OffsetFetchRequestTopic{Topic: e.topics[0].name, Partitions: list[int32](0)}
	e.ask(&kmsg.OffsetFetchRequest{Version: 7, Group: e.group(), Topics: list(topic)}, "after commits out of order")
}

func (e *episode) deleteOpenRecords() {
	e.writeTo(e.producer(), e.firstPartition())
	topic := kmsg.DeleteRecordsRequestTopic{Topic: e.topics[0].name, Partitions: list(kmsg.DeleteRecordsRequestTopicPartition{Offset: -1})}
	e.ask(&kmsg.DeleteRecordsRequest{Topics: list(topic), TimeoutMillis: timeoutMs}, "")
	e.writeTo(e.newProducer(true, transactionTimeoutMs), e.firstPartition())
	e.askForEnd("after deleting records of an open transaction", readCommitted)
}

func (e *episode) initWithWrongEpoch() {
	p := e.newProducer(e.oneIn(2), transactionTimeoutMs)
	e.writeTo(p, e.firstPartition())
	request := version(e, p.newInit(transactionTimeoutMs), 3)
	request.ProducerID, request.ProducerEpoch = p.id, p.epoch+5
	e.ask(request, p.label("wrong epoch"))
	e.askForEnd("after a wrong epoch", readUncommitted)
}

func (e *episode) askForLongTimeout() {
	const hour = 3_600_000
	p := &producer{identity: identity{name: e.newName("producer")}}
	e.ask(version(e, p.newInit(hour), 0), "timeout of an hour")
}
