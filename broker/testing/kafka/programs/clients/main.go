// Command clients lets kafka-go or an old Sarama produce with all codecs, and consume in a group.
// Both send batches whose highest timestamp is wrong, and use old versions of the requests.
//
//	clients kafka-go|sarama BROKERS
//
// The topic has the client's name, and must exist with four partitions.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/Shopify/sarama"
	"github.com/segmentio/kafka-go"
)

const (
	partitions      = 4
	codecs          = 5
	recordsPerCodec = 200
)

// A client sends one round of records, and reads some records as a new member of the group.
type client interface {
	produce(codec int, records []record)
	consumeAndCommit(count int) []record
}

type record struct {
	value  string
	timeMs int64
}

func check(err error) {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
}

func main() {
	log.SetFlags(log.Lshortfile)
	name, brokers := os.Args[1], strings.Split(os.Args[2], ",")
	client := map[string]client{"kafka-go": kafkaGo{name, brokers}, "sarama": oldSarama{name, brokers}}[name]
	start := time.Now().UnixMilli() - 60_000

	// The second member must continue at the commits of the first.
	for round := range 2 {
		missing := map[record]bool{}
		for codec := range codecs {
			var records []record
			for index := range recordsPerCodec {
				unordered := start + int64((index*7+11)%recordsPerCodec)
				records = append(records, record{fmt.Sprint(round, "-", codec, "-", index), unordered})
				missing[records[index]] = true
			}
			client.produce(codec, records)
		}
		for _, received := range client.consumeAndCommit(len(missing)) {
			if !missing[received] {
				log.Fatalf("round %d: %v was not sent, or came twice", round, received)
			}
			delete(missing, received)
		}
		if len(missing) > 0 {
			log.Fatalf("round %d: %d records are missing", round, len(missing))
		}
	}
}

type kafkaGo struct {
	topic   string
	brokers []string
}

// Half of the records go through Writer and half through Conn, which has an encoder of its own.
func (client kafkaGo) produce(codec int, records []record) {
	var messages []kafka.Message
	for _, record := range records {
		messages = append(messages, kafka.Message{Value: []byte(record.value), Time: time.UnixMilli(record.timeMs)})
	}
	half := len(messages) / 2
	compression := kafka.Compression(codec)
	writer := kafka.Writer{
		Addr: kafka.TCP(client.brokers...), Topic: client.topic,
		RequiredAcks: kafka.RequireAll, Compression: compression, BatchTimeout: 20 * time.Millisecond,
	}
	check(writer.WriteMessages(context.Background(), messages[:half]...))
	check(writer.Close())

	conn, err := kafka.DialLeader(context.Background(), "tcp", client.brokers[0], client.topic, codec%partitions)
	check(err)
	check(conn.SetDeadline(time.Now().Add(time.Minute)))
	_, err = conn.WriteCompressedMessages(compression.Codec(), messages[half:]...)
	check(err)
	check(conn.Close())
}

func (client kafkaGo) consumeAndCommit(count int) []record {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: client.brokers, Topic: client.topic, GroupID: client.topic, MaxWait: 200 * time.Millisecond})
	var messages []kafka.Message
	var records []record
	for range count {
		message, err := reader.FetchMessage(ctx)
		check(err)
		messages = append(messages, message)
		records = append(records, record{string(message.Value), message.Time.UnixMilli()})
	}
	check(reader.CommitMessages(ctx, messages...))
	check(reader.Close())
	return records
}

type oldSarama struct {
	topic   string
	brokers []string
}

func saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V2_1_0_0
	config.Producer.Return.Successes = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	// Without a retention, this client commits with version 1, which Kafka 4 has removed.
	config.Consumer.Offsets.Retention = time.Hour
	return config
}

func (client oldSarama) produce(codec int, records []record) {
	config := saramaConfig()
	config.Producer.Compression = sarama.CompressionCodec(codec)
	producer, err := sarama.NewSyncProducer(client.brokers, config)
	check(err)
	var messages []*sarama.ProducerMessage
	for _, record := range records {
		message := sarama.ProducerMessage{Topic: client.topic, Value: sarama.StringEncoder(record.value), Timestamp: time.UnixMilli(record.timeMs)}
		messages = append(messages, &message)
	}
	check(producer.SendMessages(messages))
	check(producer.Close())
}

func (client oldSarama) consumeAndCommit(count int) []record {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	group, err := sarama.NewConsumerGroup(client.brokers, client.topic, saramaConfig())
	check(err)
	received := make(chan record, 2*count)
	go func() {
		for len(received) < count && ctx.Err() == nil {
			time.Sleep(10 * time.Millisecond)
		}
		cancel()
	}()
	// The end of the session commits the marked offsets.
	check(group.Consume(ctx, []string{client.topic}, saramaHandler{received}))
	check(group.Close())
	var records []record
	for len(received) > 0 {
		records = append(records, <-received)
	}
	return records
}

type saramaHandler struct{ received chan record }

func (saramaHandler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (saramaHandler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (handler saramaHandler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		session.MarkMessage(message, "")
		handler.received <- record{string(message.Value), message.Timestamp.UnixMilli()}
	}
	return nil
}
