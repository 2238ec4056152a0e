package main

// Requests that write, read and delete records.

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"hash/crc32"
	"io"
	"slices"
	"time"

	"github.com/golang/snappy"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var recordSteps = []step{
	{14, (*episode).produce}, {14, (*episode).fetch}, {10, (*episode).listOffsets}, {1, (*episode).deleteRecords},
	{2, (*episode).offsetForLeaderEpoch}, {1, (*episode).initProducerID}, {1, (*episode).describeLogDirs},
}

const (
	// Records have times within a second after this one, in no order.
	firstTimeMs = 1_700_000_000_000
	producerID  = 4711

	codecZstd        = 4
	appendTimeBit    = 1 << 3
	transactionalBit = 1 << 4
	controlBit       = 1 << 5
)

type partition struct {
	start, end int64
	// The end before any group began. Corelog refuses a commit beyond the end, and markers make the ends differ.
	filled int64
	// The last batch that the idempotent producer has stored here, or nil.
	last *kmsg.RecordBatch
}

// partition returns a dummy for one that does not exist.
func (e *episode) partition(topic string, index int32) *partition {
	if partitions := e.topic(topic).partitions; index >= 0 && int(index) < len(partitions) {
		return partitions[index]
	}
	return &partition{}
}

var zstdEncoder, _ = zstd.NewWriter(nil)

func compress(codec int16, plain []byte) []byte {
	var packed bytes.Buffer
	var writer io.WriteCloser
	switch codec {
	case 1:
		writer, _ = gzip.NewWriterLevel(&packed, gzip.BestSpeed)
	case 2:
		return snappy.Encode(nil, plain)
	case 3:
		frames := lz4.NewWriter(&packed)
		check(frames.Apply(lz4.BlockSizeOption(lz4.Block64Kb)))
		writer = frames
	case codecZstd:
		return zstdEncoder.EncodeAll(plain, nil)
	default:
		return plain
	}
	_, err := writer.Write(plain)
	check(err)
	check(writer.Close())
	return packed.Bytes()
}

func checksum(batch []byte) uint32 {
	return crc32.Checksum(batch[21:], crc32.MakeTable(crc32.Castagnoli))
}

func seal(batch *kmsg.RecordBatch) []byte {
	batch.Length = int32(49 + len(batch.Records))
	batch.CRC = int32(checksum(batch.AppendTo(nil)))
	return batch.AppendTo(nil)
}

func (e *episode) newRecord(index int32, oddity string) kmsg.Record {
	record := kmsg.Record{OffsetDelta: index, TimestampDelta64: e.Int64N(1000) - 500, Key: e.bytes(e.IntN(8)), Value: e.bytes(e.IntN(200))}
	if e.oneIn(10) {
		record.Value = nil
	}
	for range pick(e, 0, 0, 1, 3) {
		record.Headers = append(record.Headers, kmsg.Header{Key: string(e.bytes(e.IntN(5))), Value: pick(e, nil, e.bytes(4))})
	}
	switch oddity {
	case "null key":
		record.Key = nil
	case "many headers":
		record.Headers = slices.Repeat(list(kmsg.Header{Key: "name"}), 300)
	case "gap in the offsets":
		record.OffsetDelta *= 2
	case "no timestamp":
		record.TimestampDelta64 = 0
	case "large batch":
		record.Value = e.bytes(25_000)
	case "huge batch":
		record.Value = make([]byte, 550_000)
	}
	return record
}

func (e *episode) newBatch(oddity string, produceVersion int16) *kmsg.RecordBatch {
	batch := &kmsg.RecordBatch{Magic: 2, PartitionLeaderEpoch: -1, ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1}
	batch.FirstTimestamp, batch.NumRecords, batch.Attributes = firstTimeMs+500, 1+e.Int32N(6), int16(e.IntN(5))
	if batch.Attributes == codecZstd && produceVersion < 7 {
		batch.Attributes = 0
	}
	switch oddity {
	case "zstd in any version":
		batch.Attributes = codecZstd
	case "uncompressed":
		batch.Attributes = 0
	case "huge batch":
		batch.Attributes, batch.NumRecords = 0, 2
	case "gap in the offsets":
		batch.NumRecords++
	case "no records":
		batch.NumRecords = 0
	case "no timestamp":
		batch.FirstTimestamp = -1
	case "time in the future":
		batch.FirstTimestamp = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli()
	}
	batch.MaxTimestamp = -1
	var plain []byte
	for index := range batch.NumRecords {
		record := e.newRecord(index, oddity)
		batch.MaxTimestamp = max(batch.MaxTimestamp, batch.FirstTimestamp+record.TimestampDelta64)
		// The encoding starts with a length of 0 in one byte, which the real length replaces.
		encoded := record.AppendTo(nil)[1:]
		plain = append(binary.AppendVarint(plain, int64(len(encoded))), encoded...)
	}
	batch.LastOffsetDelta = batch.NumRecords - 1
	batch.Records = compress(batch.Attributes, plain)
	return batch
}

var sequenceOddities = list("retry", "sequence gap", "old epoch", "new epoch", "new epoch in mid-sequence", "new producer in mid-sequence")

// number makes the batch the idempotent producer's next one, except for the oddity.
func (partition *partition) number(batch *kmsg.RecordBatch, oddity string) {
	batch.ProducerID, batch.ProducerEpoch, batch.FirstSequence = producerID, 1, 0
	last := partition.last
	if last == nil {
		if oddity == "new producer in mid-sequence" {
			batch.FirstSequence = 7
		}
		return
	}
	batch.ProducerEpoch, batch.FirstSequence = last.ProducerEpoch, last.FirstSequence+last.NumRecords
	switch oddity {
	case "retry":
		*batch = *last
	case "sequence gap":
		batch.FirstSequence++
	case "old epoch":
		batch.ProducerEpoch--
	case "new epoch":
		batch.ProducerEpoch, batch.FirstSequence = batch.ProducerEpoch+1, 0
	case "new epoch in mid-sequence":
		batch.ProducerEpoch++
	}
}

var batchOddities = list(
	"null key", "many headers", "gap in the offsets", "no timestamp", "time in the future", "large batch", "huge batch", "zstd in any version",
	"no records", "wrong highest time", "base offset", "count too high", "count too low", "unknown codec", "garbage", "append time bit",
	"transactional bit", "control bit", "wrong checksum", "old magic", "two batches", "half a batch", "no batch",
)

func (e *episode) encode(batch *kmsg.RecordBatch, oddity string) []byte {
	switch oddity {
	case "wrong highest time":
		batch.MaxTimestamp = pick(e, -1, batch.MaxTimestamp+5000)
	case "base offset":
		batch.FirstOffset = 5
	case "count too high":
		batch.NumRecords, batch.LastOffsetDelta = batch.NumRecords+1, batch.LastOffsetDelta+1
	case "count too low":
		batch.NumRecords, batch.LastOffsetDelta = batch.NumRecords-1, batch.LastOffsetDelta-1
	case "unknown codec":
		batch.Attributes = 6
	case "garbage":
		batch.Records = e.bytes(40)
	case "append time bit":
		batch.Attributes |= appendTimeBit
	case "transactional bit":
		batch.Attributes |= transactionalBit
	case "control bit":
		batch.Attributes |= controlBit
	case "old magic":
		batch.Magic = 1
	}
	encoded := seal(batch)
	switch oddity {
	case "wrong checksum":
		encoded[17]++
	case "two batches":
		return slices.Repeat(encoded, 2)
	case "half a batch":
		return encoded[:len(encoded)-3]
	case "no batch":
		// Not null: Kafka never answers such a request.
		return []byte{}
	}
	return encoded
}

func (e *episode) produce() {
	oddity := e.oddity(slices.Concat(oddChoices, batchOddities, sequenceOddities, sequenceOddities, list("unknown acks", "no acks", "removed version"))...)
	// Only one of the brokers stores these batches, which ends the episode.
	if slices.Contains(list("base offset", "time in the future", "append time bit", "gap in the offsets"), oddity) && !e.oneIn(5) {
		oddity = ""
	}
	request := version(e, &kmsg.ProduceRequest{Acks: pick[int16](e, -1, -1, 1), TimeoutMillis: timeoutMs}, 3)
	switch oddity {
	case "unknown acks":
		request.Acks = 2
	case "no acks":
		request.Acks = 0
	case "removed version":
		request.Version = int16(e.IntN(3))
	}
	// Only the first batch is odd. The others must not suffer from it.
	batchOddity := oddity
	sent := map[*partition]*kmsg.RecordBatch{}
	choices := e.choose(oddity)
	if oddity == "transactional bit" || oddity == "unknown codec" {
		// Kafka refuses the whole request, and Corelog only this batch.
		choices = list(choice{choices[0].name, choices[0].partitions[:1]})
	}
	for _, chosen := range choices {
		topic := kmsg.ProduceRequestTopic{Topic: chosen.name, TopicID: topicAlias(chosen.name)}
		for _, index := range chosen.partitions {
			batch, partition := e.newBatch(batchOddity, request.Version), e.partition(chosen.name, index)
			if slices.Contains(sequenceOddities, batchOddity) || oddity == "" && e.oneIn(2) {
				partition.number(batch, batchOddity)
				sent[partition] = batch
			}
			topic.Partitions = append(topic.Partitions, kmsg.ProduceRequestTopicPartition{Partition: index, Records: e.encode(batch, batchOddity)})
			batchOddity = ""
		}
		request.Topics = append(request.Topics, topic)
	}
	if response, ok := e.ask(request, oddity).(*kmsg.ProduceResponse); ok {
		for _, topic := range response.Topics {
			for _, chosen := range choices {
				for _, answer := range topic.Partitions {
					partition := e.partition(chosen.name, answer.Partition)
					if (topic.Topic == chosen.name || topic.TopicID == topicAlias(chosen.name)) && answer.ErrorCode == 0 && sent[partition] != nil {
						partition.last = sent[partition]
					}
				}
			}
		}
	}
	e.refreshOffsets()
}

// refreshOffsets learns where the partitions start and end. It waits for Corelog, whose readers see a record only after the flush.
func (e *episode) refreshOffsets() {
	offsets := func(side int, time int64) (offsets []int64) {
		request := kmsg.NewPtrListOffsetsRequest()
		for _, topic := range e.topics {
			asked := kmsg.ListOffsetsRequestTopic{Topic: topic.name}
			for index := range topic.partitions {
				asked.Partitions = append(asked.Partitions, kmsg.ListOffsetsRequestTopicPartition{Partition: int32(index), Timestamp: time})
			}
			request.Topics = append(request.Topics, asked)
		}
		answered := e.worker.brokers[side].call(request, 1).(*kmsg.ListOffsetsResponse).Topics
		for _, topic := range e.topics {
			partitions := answered[slices.IndexFunc(answered, func(answer kmsg.ListOffsetsResponseTopic) bool { return answer.Topic == topic.name })].Partitions
			slices.SortFunc(partitions, func(first, second kmsg.ListOffsetsResponseTopicPartition) int {
				return int(first.Partition - second.Partition)
			})
			for _, partition := range partitions {
				offsets = append(offsets, partition.Offset)
			}
		}
		return offsets
	}
	ends := offsets(kafka, -1)
	for deadline := time.Now().Add(5 * time.Second); !slices.Equal(ends, offsets(corelog, -1)); ends = offsets(kafka, -1) {
		if time.Now().After(deadline) {
			e.record(exchange{request: &kmsg.ListOffsetsRequest{Version: 1}, oddity: "after a change"}, [2]kmsg.Response{}, list("the partitions' ends differ"))
			panic(diverged{})
		}
		time.Sleep(time.Millisecond)
	}
	starts := offsets(kafka, -2)
	for _, topic := range e.topics {
		for _, partition := range topic.partitions {
			partition.start, partition.end, starts, ends = starts[0], ends[0], starts[1:], ends[1:]
		}
	}
}

func (e *episode) offsetWithin(partition *partition) int64 {
	return partition.start + e.Int64N(partition.end-partition.start+1)
}

func leaderEpoch(oddity string) int32 {
	if oddity == "future leader epoch" {
		return 1000
	}
	return -1
}

func (e *episode) fetch() {
	oddity := e.oddity(append(list(
		"beyond the end", "before the start", "tiny request limit", "tiny partition limit", "small partition limit", "future leader epoch",
		"new session", "unknown session", "short wait"), oddChoices...)...)
	request := version(e, kmsg.NewPtrFetchRequest(), 0)
	request.ReplicaID, request.SessionEpoch, request.MaxBytes, request.IsolationLevel = -1, -1, 50<<20, int8(e.IntN(2))
	switch oddity {
	case "tiny request limit":
		request.MaxBytes = e.Int32N(2)
	case "new session":
		request.SessionEpoch = 0
	case "unknown session":
		request.SessionID, request.SessionEpoch = 12345, 1
	case "short wait":
		request.MinBytes, request.MaxWaitMillis = 10<<20, 5
	}
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.FetchRequestTopic{Topic: chosen.name, TopicID: topicAlias(chosen.name)}
		for _, index := range chosen.partitions {
			partition, asked := e.partition(chosen.name, index), kmsg.NewFetchRequestTopicPartition()
			asked.Partition, asked.FetchOffset, asked.PartitionMaxBytes = index, e.offsetWithin(partition), 10<<20
			asked.CurrentLeaderEpoch = leaderEpoch(oddity)
			switch oddity {
			case "beyond the end":
				asked.FetchOffset = partition.end + 1
			case "before the start":
				asked.FetchOffset = partition.start - 1
			case "tiny partition limit":
				asked.PartitionMaxBytes = 1
			case "small partition limit":
				asked.PartitionMaxBytes = e.Int32N(3000)
			}
			topic.Partitions = append(topic.Partitions, asked)
		}
		request.Topics = append(request.Topics, topic)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, learn: func(_ int, response kmsg.Response) { joinTopics(response.(*kmsg.FetchResponse)) }}))
}

func (e *episode) listOffsets() {
	oddity := e.oddity(append(list("partition twice", "future leader epoch", "highest time", "earliest local", "latest tiered", "unknown special time"), oddChoices...)...)
	special := map[string]int64{"highest time": -3, "earliest local": -4, "latest tiered": -5, "unknown special time": -20}
	request := version(e, kmsg.NewPtrListOffsetsRequest(), 0)
	request.IsolationLevel = int8(e.IntN(2))
	isAfterDeletion := false
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.ListOffsetsRequestTopic{Topic: chosen.name}
		for _, index := range chosen.partitions {
			time := pick(e, -1, -2, 0, firstTimeMs+e.Int64N(1000), firstTimeMs+900+e.Int64N(120))
			if special[oddity] != 0 {
				time = special[oddity]
			}
			topic.Partitions = append(topic.Partitions, kmsg.ListOffsetsRequestTopicPartition{Partition: index, Timestamp: time, CurrentLeaderEpoch: leaderEpoch(oddity)})
			isAfterDeletion = isAfterDeletion || e.partition(chosen.name, index).start > 0
		}
		request.Topics = append(request.Topics, topic)
	}
	if oddity == "highest time" && isAfterDeletion {
		oddity = "highest time after a deletion"
	}
	e.ask(request, oddity)
}

func (e *episode) deleteRecords() {
	oddity := e.oddity(append(list("beyond the end", "up to the end", "negative offset", "before the start"), oddChoices...)...)
	request := version(e, &kmsg.DeleteRecordsRequest{TimeoutMillis: timeoutMs}, 0)
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.DeleteRecordsRequestTopic{Topic: chosen.name}
		for _, index := range chosen.partitions {
			partition := e.partition(chosen.name, index)
			offset, isOdd := map[string]int64{"beyond the end": partition.end + 1, "up to the end": -1, "negative offset": -2, "before the start": 0}[oddity]
			if !isOdd {
				offset = e.offsetWithin(partition)
			}
			topic.Partitions = append(topic.Partitions, kmsg.DeleteRecordsRequestTopicPartition{Partition: index, Offset: offset})
		}
		request.Topics = append(request.Topics, topic)
	}
	e.ask(request, oddity)
	e.refreshOffsets()
}

func (e *episode) offsetForLeaderEpoch() {
	oddity := e.oddity(append(list("future leader epoch", "no epoch"), oddChoices...)...)
	request := version(e, &kmsg.OffsetForLeaderEpochRequest{ReplicaID: -1}, 0)
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.OffsetForLeaderEpochRequestTopic{Topic: chosen.name}
		for _, index := range chosen.partitions {
			asked := kmsg.OffsetForLeaderEpochRequestTopicPartition{Partition: index, CurrentLeaderEpoch: leaderEpoch(oddity)}
			if oddity == "no epoch" {
				asked.LeaderEpoch = -1
			}
			topic.Partitions = append(topic.Partitions, asked)
		}
		request.Topics = append(request.Topics, topic)
	}
	e.ask(request, oddity)
}

func (e *episode) initProducerID() {
	oddity := e.oddity("known producer", "id without epoch", "empty transactional id")
	request := version(e, kmsg.NewPtrInitProducerIDRequest(), 0)
	switch oddity {
	case "known producer":
		request.ProducerID, request.ProducerEpoch = producerID, 3
	case "id without epoch":
		request.ProducerID = producerID
	case "empty transactional id":
		request.TransactionalID = kmsg.StringPtr("")
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, alsoMasked: list("ProducerID")}))
}
