package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	stepsPerEpisode = 200
	timeoutMs       = 30_000
	day             = 86_400_000
)

// A fetch is repeated at most for this long. A consumer would move on in the partitions that it has got. A repeat does not,
// so Corelog may read the other partitions only when it drops those batches from memory, after a second.
const (
	fetchRepeatsTimeout = 30 * time.Second
	fetchPause          = 50 * time.Millisecond
)

// episode knows what its requests have created, as far as it needs that to make further requests that mostly succeed.
type episode struct {
	*rand.Rand
	worker *worker
	number int
	prefix string
	names  int

	topics        []*topic
	createdTopics []string
	classic       classicGroup
	consumers     consumerGroup
	shares        *shareGroup
	producers     []*producer
	// Metadata requests create further topics during an episode.
	topicsWithOneSegment int
}

// diverged is thrown to end an episode.
type diverged struct{}

type step struct {
	weight int
	take   func(*episode)
}

// Each episode takes the common steps, and those of one subject.
var commonSteps = []step{{2, (*episode).metadata}, {1, (*episode).describeCluster}, {1, (*episode).apiVersions}, {1, (*episode).findCoordinator}}
var subjects = [][]step{recordSteps, recordSteps, topicSteps, offsetSteps, classicSteps, consumerSteps, transactionSteps, transactionSteps, shareSteps}

func runEpisode(worker *worker, number int) {
	e := &episode{Rand: rand.New(rand.NewPCG(worker.seed, uint64(number))), worker: worker, number: number, prefix: fmt.Sprintf("e%d-", number)}
	defer e.cleanUp()
	e.createFirstTopics()
	if subject := subjects[number%len(subjects)]; &subject[0] != &recordSteps[0] && &subject[0] != &topicSteps[0] {
		e.fillPartitions()
	}
	e.anchorGroups()
	var steps []step
	for _, step := range slices.Concat(commonSteps, subjects[number%len(subjects)]) {
		steps = append(steps, slices.Repeat(list(step), step.weight)...)
	}
	for range stepsPerEpisode {
		pick(e, steps...).take(e)
	}
	if len(e.producers) > 0 {
		pick(e, lastTransactionSteps...)(e)
	}
}

func (e *episode) cleanUp() {
	if thrown := recover(); thrown == (diverged{}) {
		e.worker.mutex.Lock()
		e.worker.report.EndedEarly++
		e.worker.mutex.Unlock()
	} else if thrown != nil {
		panic(thrown)
	}
	for _, broker := range e.worker.brokers {
		broker.forget()
		e.deleteShareGroups(broker)
		broker.call(&kmsg.DeleteGroupsRequest{Groups: e.allGroups()}, 1)
		broker.call(&kmsg.DeleteTopicsRequest{TopicNames: e.createdTopics, TimeoutMillis: timeoutMs}, 4)
	}
}

func pick[T any](e *episode, choices ...T) T { return choices[e.IntN(len(choices))] }

func (e *episode) oneIn(count int) bool { return e.IntN(count) == 0 }

// oddity returns one of the choices in one of four cases, and else "".
func (e *episode) oddity(choices ...string) string {
	if e.oneIn(4) {
		return pick(e, choices...)
	}
	return ""
}

func (e *episode) newName(kind string) string {
	e.names++
	return fmt.Sprint(e.prefix, kind, e.names)
}

func (e *episode) bytes(length int) []byte {
	bytes := make([]byte, length)
	for index := range bytes {
		bytes[index] = byte('a' + e.IntN(16))
	}
	return bytes
}

// version gives the request a version, at least `lowest`.
func version[R kmsg.Request](e *episode, request R, lowest int16) R {
	versions, isAnnounced := e.worker.versions[request.Key()]
	if !isAnnounced {
		log.Fatal("a broker does not announce ", kmsg.NameForKey(request.Key()))
	}
	lowest = max(lowest, versions.min)
	request.SetVersion(lowest + int16(e.IntN(int(versions.max-lowest)+1)))
	return request
}

// exchange is a request to both brokers.
type exchange struct {
	request kmsg.Request
	oddity  string
	// A request that waits for others needs a connection of its own.
	connection string
	alsoMasked []string
	// keepsStatesEqual lets the episode go on, even if only one of the brokers refuses the request.
	keepsStatesEqual bool
	// adjust puts numbers that a broker has chosen into its copy of the request.
	adjust func(side int, request kmsg.Request)
	// learn sees each answer before the ids in it are replaced.
	learn func(side int, response kmsg.Response)
}

var reading = list(
	kmsg.Fetch, kmsg.ListOffsets, kmsg.Metadata, kmsg.OffsetFetch, kmsg.FindCoordinator, kmsg.DescribeGroups, kmsg.ListGroups, kmsg.ApiVersions,
	kmsg.OffsetForLeaderEpoch, kmsg.DescribeConfigs, kmsg.DescribeLogDirs, kmsg.DescribeCluster, kmsg.ConsumerGroupDescribe,
	kmsg.DescribeTopicPartitions, kmsg.Heartbeat, kmsg.DescribeProducers, kmsg.DescribeTransactions, kmsg.ListTransactions,
	kmsg.DescribeClientQuotas, kmsg.ShareGroupDescribe, kmsg.DescribeShareGroupOffsets,
)

func isReadOnly(request kmsg.Request) bool {
	if init, ok := request.(*kmsg.InitProducerIDRequest); ok {
		return init.TransactionalID == nil || *init.TransactionalID == ""
	}
	validateOnly := reflect.ValueOf(request).Elem().FieldByName("ValidateOnly")
	return slices.Contains(reading, kmsg.Key(request.Key())) || validateOnly.IsValid() && validateOnly.Bool()
}

// ask compares the answers to a request, and returns Kafka's. The result is nil if Kafka has closed the connection.
func (e *episode) ask(request kmsg.Request, oddity string) kmsg.Response {
	return e.finish(e.start(exchange{request: request, oddity: oddity}))
}

// mayTruncate excludes a Produce request that keeps a whole batch, which Corelog would store.
func mayTruncate(request kmsg.Request) bool {
	if produce, ok := request.(*kmsg.ProduceRequest); ok {
		return !produce.IsFlexible() && len(produce.Topics) == 1 && len(produce.Topics[0].Partitions) == 1
	}
	return len(request.AppendTo(nil)) > 0
}

func (e *episode) start(x exchange) exchange {
	if x.connection == "" {
		x.connection = mainConnection
		// Now and then a copy goes first that lacks its last byte.
		if x.oddity == "" && e.oneIn(200) && mayTruncate(x.request) {
			e.finish(e.start(exchange{request: x.request, oddity: "truncated", connection: "truncated"}))
		}
	}
	for side, broker := range e.worker.brokers {
		request := broker.withRealIDs(x.request)
		if x.adjust != nil {
			x.adjust(side, request)
		}
		broker.send(x.connection, request, x.oddity == "truncated")
	}
	return x
}

func (e *episode) finish(x exchange) kmsg.Response {
	var responses [2]kmsg.Response
	var outcomes [2]string
	for side, broker := range e.worker.brokers {
		awaited := x.request
		if produce, ok := x.request.(*kmsg.ProduceRequest); ok && produce.Acks == 0 {
			// There is no answer. The next request shows whether the connection is still open.
			awaited = &kmsg.MetadataRequest{Version: 1, Topics: []kmsg.MetadataRequestTopic{}}
			broker.send(x.connection, awaited, false)
		}
		responses[side], outcomes[side] = broker.receive(x.connection, awaited)
		// Kafka has the client wait for the end of a transaction, where Corelog holds the request.
		for side == kafka && isConcurrent(responses[side]) {
			time.Sleep(5 * time.Millisecond)
			broker.send(x.connection, broker.withRealIDs(x.request), false)
			responses[side], outcomes[side] = broker.receive(x.connection, awaited)
		}
		normalize := func() {
			if responses[side] != nil {
				if x.learn != nil {
					x.learn(side, responses[side])
				}
				broker.replaceIDsByAliases(responses[side])
			}
		}
		normalize()
		// Corelog does not let records in memory wait for those on the disk. A later fetch must have these too.
		deadline := time.Now().Add(fetchRepeatsTimeout)
		for side == corelog && lacksSomePartitions(responses) && time.Now().Before(deadline) {
			time.Sleep(fetchPause)
			broker.send(x.connection, broker.withRealIDs(x.request), false)
			responses[side], outcomes[side] = broker.receive(x.connection, awaited)
			normalize()
		}
	}
	c := comparison{prefix: e.prefix, nodeIDs: [2]int32{e.worker.brokers[kafka].nodeID, e.worker.brokers[corelog].nodeID}, alsoMasked: x.alsoMasked}
	if outcomes[kafka] != outcomes[corelog] || outcomes[kafka] == "silence" {
		c.differ("connection", outcomes[kafka], outcomes[corelog])
		c.hasDiverged = true
	} else if responses[kafka] != nil {
		c.structs("", [2]reflect.Value{reflect.ValueOf(responses[kafka]).Elem(), reflect.ValueOf(responses[corelog]).Elem()})
	}
	e.record(x, responses, c.differences)
	if c.hasDiverged && !x.keepsStatesEqual && !isReadOnly(x.request) {
		panic(diverged{})
	}
	return responses[kafka]
}

func (e *episode) record(x exchange, responses [2]kmsg.Response, differences []string) {
	e.worker.mutex.Lock()
	defer e.worker.mutex.Unlock()
	report, api, version := &e.worker.report, kmsg.NameForKey(x.request.Key()), x.request.GetVersion()
	report.Requests++
	report.RequestsByAPI[api]++
	e.worker.tried[[2]int16{x.request.Key(), version}] = true
	if e.worker.trace {
		log.Printf("%s (%s) %s\n  Kafka   %s\n  Corelog %s", api, x.oddity, showBriefly(x.request), showBriefly(responses[kafka]), showBriefly(responses[corelog]))
	}
	for _, text := range differences {
		line := fmt.Sprintf("%s (%s) %s", api, x.oddity, text)
		if e.worker.trace {
			log.Print("  differs: ", line)
		}
		if report.Differences[line] == nil {
			report.Differences[line] = &difference{
				Episode: e.number, Request: showBriefly(x.request), Kafka: showBriefly(responses[kafka]), Corelog: showBriefly(responses[corelog]),
			}
		}
		found := report.Differences[line]
		found.Count++
		if !slices.Contains(found.Versions, version) {
			found.Versions = append(found.Versions, version)
		}
	}
}
