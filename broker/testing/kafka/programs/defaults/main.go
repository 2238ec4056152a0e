// The applications of the suite "defaults" on franz-go, Sarama and kafka-go. judge/suites/defaults.py describes them.
//
// Arguments: the client, the brokers, the name of the topic and the group, and the folder of the signals.
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	brokers = strings.Split(os.Args[2], ",")
	name    = os.Args[3]
	stop    = filepath.Join(os.Args[4], "stop")
	forever = context.Background()
)

func main() {
	client := map[string]struct{ write, read func() }{
		"franz-go": {writeWithFranzGo, readWithFranzGo},
		"sarama":   {writeWithSarama, readWithSarama},
		"kafka-go": {writeWithKafkaGo, readWithKafkaGo},
	}[os.Args[1]]
	go func() {
		client.write()
		report("writer", "stopped", 0)
	}()
	client.read()
}

func report(role, kind string, value any) {
	fmt.Println("event", role, kind, value)
}

func reportSend(number []byte, err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		report("writer", "failed", string(number))
		return
	}
	report("writer", "acknowledged", string(number))
}

func check(role string, err error) {
	if err != nil {
		report(role, "fatal", err)
		os.Exit(1)
	}
}

// pauseAfter logs an error that the application gets over by calling again.
func pauseAfter(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		time.Sleep(200 * time.Millisecond)
	}
}

func numbers(yield func([]byte) bool) {
	for number := 0; ; number++ {
		if _, err := os.Stat(stop); err == nil || !yield([]byte(strconv.Itoa(number))) {
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func writeWithFranzGo() {
	client, err := kgo.NewClient(kgo.SeedBrokers(brokers...))
	check("writer", err)
	for number := range numbers {
		client.Produce(forever, &kgo.Record{Topic: name, Key: number, Value: number}, func(_ *kgo.Record, err error) { reportSend(number, err) })
	}
	check("writer", client.Flush(forever))
}

func readWithFranzGo() {
	client, err := kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.ConsumerGroup(name), kgo.ConsumeTopics(name))
	check("reader", err)
	for {
		fetches := client.PollFetches(forever)
		fetches.EachRecord(func(record *kgo.Record) { report("reader", "read", string(record.Value)) })
		pauseAfter(fetches.Err())
	}
}

func writeWithSarama() {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true // otherwise the application sees no acknowledgments
	producer, err := sarama.NewAsyncProducer(brokers, config)
	check("writer", err)

	var results sync.WaitGroup
	results.Go(func() {
		for sent := range producer.Successes() {
			reportSend(sent.Value.(sarama.ByteEncoder), nil)
		}
	})
	results.Go(func() {
		for failed := range producer.Errors() {
			reportSend(failed.Msg.Value.(sarama.ByteEncoder), failed.Err)
		}
	})
	for number := range numbers {
		producer.Input() <- &sarama.ProducerMessage{Topic: name, Key: sarama.ByteEncoder(number), Value: sarama.ByteEncoder(number)}
	}
	producer.AsyncClose()
	results.Wait()
}

type saramaReader struct{}

func (saramaReader) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (saramaReader) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (saramaReader) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		report("reader", "read", string(record.Value))
		session.MarkMessage(record, "")
	}
	return nil
}

func readWithSarama() {
	group, err := sarama.NewConsumerGroup(brokers, name, sarama.NewConfig())
	check("reader", err)
	for {
		pauseAfter(group.Consume(forever, []string{name}, saramaReader{}))
	}
}

// A call waits a second for its batch to fill, so each number gets a goroutine.
func writeWithKafkaGo() {
	writer := &kafka.Writer{Addr: kafka.TCP(brokers...), Topic: name}
	var sends sync.WaitGroup
	for number := range numbers {
		sends.Go(func() { reportSend(number, writer.WriteMessages(forever, kafka.Message{Key: number, Value: number})) })
	}
	sends.Wait()
}

// ReadMessage would drop a record whose commit fails. Each commit blocks, so a commit per record could fall behind the writer.
func readWithKafkaGo() {
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: brokers, GroupID: name, Topic: name})
	for {
		record, err := reader.FetchMessage(forever)
		if err == nil {
			report("reader", "read", string(record.Value))
		}
		if err == nil && record.Offset+1 >= record.HighWaterMark {
			err = reader.CommitMessages(forever, record)
		}
		pauseAfter(err)
	}
}
