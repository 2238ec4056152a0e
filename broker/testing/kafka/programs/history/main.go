// The applications of the suite "history", on franz-go. judge/history.py describes the roles, the events and the signals.
//
// Arguments: the brokers, the prefix of all names, and the folder of the signals.
package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const partitions = 6

var (
	brokers = strings.Split(os.Args[1], ",")
	prefix  = os.Args[2] + "-"
	signals = os.Args[3]
	forever = context.Background()
)

func main() {
	always := func() bool { return true }
	go write("numbers", 10*time.Millisecond)
	go write("renewed", 100*time.Millisecond)
	go writeTransactions("transactions")
	go read("renewed-reader", "renewed", always, kgo.ConsumerGroup(prefix+"renewed-reader"))
	go runMembers(0, always)

	for range time.Tick(50 * time.Millisecond) {
		if isSignaled("join") {
			runMembers(1, func() bool { return isSignaled("join") })
			report("guests", "left", 0)
		}
	}
}

func runMembers(member int, isWanted func() bool) {
	var members sync.WaitGroup
	members.Go(func() { copyRecords("copies", member, isWanted) })
	members.Go(func() { read("classic", "numbers", isWanted, kgo.ConsumerGroup(prefix+"classic")) })
	members.Go(func() {
		read("incremental", "numbers", isWanted, kgo.ConsumerGroup(prefix+"incremental"), kgo.ServerSideBalancer())
	})
	members.Go(func() { read("share", "numbers", isWanted, kgo.ShareGroup(prefix+"share")) })
	members.Wait()
}

func report(role, kind string, value any) {
	fmt.Println("event", role, kind, value)
}

func check(role string, err error) {
	if err != nil {
		report(role, "fatal", err)
		os.Exit(1)
	}
}

func isSignaled(name string) bool {
	_, err := os.Stat(filepath.Join(signals, name))
	return err == nil
}

func options(role string, more ...kgo.Opt) []kgo.Opt {
	logger := kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, func() string { return time.Now().Format(time.StampMilli) + " " + role + " " })
	return append(more, kgo.SeedBrokers(brokers...), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.WithLogger(logger))
}

func newClient(role string, more ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(options(role, more...)...)
	check(role, err)
	return client
}

func record(role string, number int) *kgo.Record {
	return &kgo.Record{Topic: prefix + role, Partition: int32(number % partitions), Value: []byte(strconv.Itoa(number))}
}

func write(role string, pause time.Duration) {
	client := newClient(role)
	var isTopicNew atomic.Bool
	for number := 0; !isSignaled("stop"); number++ {
		// By design, franz-go refuses a topic that was created again until the application purges it.
		if isTopicNew.Swap(false) {
			client.PurgeTopicsFromProducing(prefix + role)
			report(role, "purged", 0)
		}
		client.Produce(forever, record(role, number), func(_ *kgo.Record, err error) {
			if err == nil {
				report(role, "acknowledged", number)
				return
			}
			report(role, "failed", number)
			isTopicNew.CompareAndSwap(false, errors.Is(err, kerr.UnknownTopicID))
		})
		time.Sleep(pause)
	}
	check(role, client.Flush(forever))
	report(role, "stopped", 0)
}

// isWorthCommitting aborts one transaction in five, and each one with a failed record.
func isWorthCommitting(results kgo.ProduceResults) kgo.TransactionEndTry {
	return kgo.TransactionEndTry(results.FirstErr() == nil && rand.Float64() < 0.8)
}

func writeTransactions(role string) {
	client := newClient(role, kgo.TransactionalID(prefix+role))
	for first := 0; !isSignaled("stop"); first += 3 {
		begin(role, client.BeginTransaction)
		commit := isWorthCommitting(client.ProduceSync(forever, record(role, first), record(role, first+1), record(role, first+2)))

		kind := map[kgo.TransactionEndTry]string{kgo.TryCommit: "acknowledged", kgo.TryAbort: "aborted"}[commit]
		if err := client.EndTransaction(forever, commit); err != nil {
			restartAfter(role, err)
			client.Close()
			client, kind = newClient(role, kgo.TransactionalID(prefix+role)), "unknown"
		}
		for number := first; number < first+3; number++ {
			report(role, kind, number)
		}
		time.Sleep(100 * time.Millisecond)
	}
	report(role, "stopped", 0)
}

// begin waits for a producer id. Only an error of Kafka's protocol that cannot be retried is fatal.
func begin(role string, call func() error) {
	for err := call(); err != nil; err = call() {
		if answer := new(kerr.Error); errors.As(err, &answer) && !answer.Retriable {
			check(role, err)
		}
		fmt.Fprintln(os.Stderr, role, err)
		time.Sleep(time.Second)
	}
}

func poll(role string, call func(context.Context) kgo.Fetches) kgo.Fetches {
	time.Sleep(100 * time.Millisecond)
	moment, cancel := context.WithTimeout(forever, 200*time.Millisecond)
	defer cancel()
	fetches := call(moment)
	fetches.EachError(func(_ string, partition int32, err error) {
		if !errors.Is(err, context.DeadlineExceeded) {
			fmt.Fprintln(os.Stderr, role, partition, err)
		}
	})
	return fetches
}

// restartAfter is the remedy for the one error that no broker can prevent: franz-go gives a request up if it dials dead
// brokers twice in a row. A new client with the same transactional id aborts the open transaction, and goes on.
func restartAfter(role string, err error) {
	if failed := new(net.OpError); !errors.As(err, &failed) || failed.Op != "dial" {
		check(role, err)
	}
	fmt.Fprintln(os.Stderr, role, err)
	report(role, "restarted", 0)
}

func copyRecords(role string, member int, isWanted func() bool) {
	for err := runCopier(role, member, isWanted); err != nil; err = runCopier(role, member, isWanted) {
		restartAfter(role, err)
	}
}

func runCopier(role string, member int, isWanted func() bool) error {
	id := kgo.TransactionalID(prefix + role + "-" + strconv.Itoa(member))
	session, err := kgo.NewGroupTransactSession(options(role, id, kgo.ConsumerGroup(prefix+role), kgo.ConsumeTopics(prefix+"numbers"))...)
	check(role, err)
	defer session.Close()

	for isWanted() {
		var copies []*kgo.Record
		poll(role, session.PollFetches).EachRecord(func(original *kgo.Record) {
			copies = append(copies, &kgo.Record{Topic: prefix + role, Partition: original.Partition, Value: original.Value})
		})
		if len(copies) == 0 {
			continue
		}

		begin(role, session.Begin)
		isCommitted, err := session.End(forever, isWorthCommitting(session.ProduceSync(forever, copies...)))
		if err != nil {
			return err
		}
		for _, copied := range copies {
			if isCommitted {
				report(role, "acknowledged", string(copied.Value))
			}
		}
	}
	return nil
}

func read(role, topic string, isWanted func() bool, group ...kgo.Opt) {
	client := newClient(role, append(group, kgo.ConsumeTopics(prefix+topic))...)
	defer client.Close()

	for isWanted() {
		fetches := poll(role, client.PollFetches)
		fetches.EachRecord(func(record *kgo.Record) { report(role, "read", string(record.Value)) })
		if topic == "renewed" && errors.Is(fetches.Err(), kerr.UnknownTopicID) {
			client.PurgeTopicsFromClient(prefix + topic)
			client.AddConsumeTopics(prefix + topic)
			report(role, "purged", 0)
		}
	}
}
