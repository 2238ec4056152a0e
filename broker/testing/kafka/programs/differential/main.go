// Command differential sends the same seeded requests to one Kafka broker and one Corelog broker, and reports how the answers differ.
// It does not judge the differences: the script does that, with known/differences.txt.
//
// A run consists of episodes, each with topics and groups of its own. An episode ends early when the brokers' states may have
// diverged, so that one difference does not cause others. A request is either ordinary or has one oddity, which names what is unusual.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	kafka = iota
	corelog
)

const workers = 12

// report is the program's output.
type report struct {
	Requests      int
	Episodes      int
	EndedEarly    int
	RequestsByAPI map[string]int
	// Untried has the APIs and versions that both brokers announce, and that were never sent.
	Untried     []string
	Differences map[string]*difference
}

type difference struct {
	Count    int
	Versions []int16
	// The first occurrence.
	Episode                 int
	Request, Kafka, Corelog string
}

type versionRange struct{ min, max int16 }

// run is what all workers share.
type run struct {
	seed       uint64
	trace      bool
	reportFile string
	versions   map[int16]versionRange

	mutex  sync.Mutex
	tried  map[[2]int16]bool
	report report
}

// worker runs one episode after the other, on connections of its own. Most of an episode's time is spent waiting for flushes.
type worker struct {
	*run
	brokers      [2]*broker
	barrierTopic string
	barriers     int
}

func main() {
	log.SetFlags(log.Lshortfile)
	kafkaAddress := flag.String("kafka", "", "address of Kafka")
	corelogAddress := flag.String("corelog", "", "address of Corelog")
	requests := flag.Int("requests", 100_000, "number of requests to compare")
	seed := flag.Uint64("seed", 1, "decides all requests")
	only := flag.Int("episode", 0, "run only this episode, and print its requests and answers")
	reportFile := flag.String("report", "report.json", "file for the differences")
	flag.Parse()

	run := &run{seed: *seed, tried: map[[2]int16]bool{}, trace: *only != 0, reportFile: *reportFile}
	run.report = report{RequestsByAPI: map[string]int{}, Differences: map[string]*difference{}}
	newWorker := func(index int) *worker {
		worker := &worker{run: run, barrierTopic: fmt.Sprint(ignoredPrefix, "barrier", index)}
		worker.brokers = [2]*broker{newBroker(*kafkaAddress), newBroker(*corelogAddress)}
		worker.brokers[kafka].createTopic(worker.barrierTopic)
		return worker
	}
	first := newWorker(workers)
	first.agreeOnVersions()
	for _, broker := range first.brokers {
		broker.prepare()
	}
	if *only != 0 {
		runEpisode(first, *only)
		return
	}
	var running sync.WaitGroup
	for index := range workers {
		running.Go(func() {
			worker := newWorker(index)
			for number := run.nextEpisode(*requests); number != 0; number = run.nextEpisode(*requests) {
				runEpisode(worker, number)
			}
		})
	}
	running.Wait()
	for _, key := range slices.Sorted(maps.Keys(run.versions)) {
		for version := run.versions[key].min; version <= run.versions[key].max; version++ {
			if !run.tried[[2]int16{key, version}] {
				run.report.Untried = append(run.report.Untried, fmt.Sprint(kmsg.NameForKey(key), " ", version))
			}
		}
	}
	run.writeReport()
}

func (run *run) writeReport() {
	text, err := json.Marshal(run.report)
	check(err)
	check(os.WriteFile(run.reportFile, text, 0o644))
}

// nextEpisode returns 0 once enough requests have been compared.
func (run *run) nextEpisode(requests int) int {
	run.mutex.Lock()
	defer run.mutex.Unlock()
	if run.report.Requests >= requests {
		return 0
	}
	// A run that is cut short leaves its findings so far.
	if run.report.Episodes%20 == 0 {
		run.writeReport()
	}
	run.report.Episodes++
	return run.report.Episodes
}

func check(err error) {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
}

func waitUntil(subject string, condition func() bool) {
	deadline := time.Now().Add(answerTimeout)
	for pause := time.Millisecond; !condition(); pause = min(2*pause, 100*time.Millisecond) {
		if time.Now().After(deadline) {
			log.Fatal("waited in vain until ", subject)
		}
		time.Sleep(pause)
	}
}

// agreeOnVersions keeps the versions that both brokers announce and kmsg can encode.
func (worker *worker) agreeOnVersions() {
	announced := func(side int) []kmsg.ApiVersionsResponseApiKey {
		return worker.brokers[side].call(kmsg.NewPtrApiVersionsRequest(), 0).(*kmsg.ApiVersionsResponse).ApiKeys
	}
	worker.versions = map[int16]versionRange{}
	ofKafka := announced(kafka)
	for _, ours := range announced(corelog) {
		for _, theirs := range ofKafka {
			if known := kmsg.RequestForKey(ours.ApiKey); known != nil && ours.ApiKey == theirs.ApiKey {
				worker.versions[ours.ApiKey] = versionRange{max(ours.MinVersion, theirs.MinVersion), min(ours.MaxVersion, theirs.MaxVersion, known.MaxVersion())}
			}
		}
	}
}

// awaitMetadata returns when Kafka's broker has applied all changes that its controller has acknowledged. Corelog gets no such help.
// A change of a config becomes visible before the broker has acted on earlier changes, so only the second one proves that.
func (worker *worker) awaitMetadata() {
	for range 2 {
		worker.barriers++
		value := fmt.Sprint(day + worker.barriers)
		config := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: "retention.ms", Value: &value}
		resource := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: worker.barrierTopic}
		resource.Configs = append(resource.Configs, config)
		worker.brokers[kafka].call(&kmsg.IncrementalAlterConfigsRequest{Resources: list(resource)}, 1)

		described := kmsg.DescribeConfigsRequestResource{ResourceType: resource.ResourceType, ResourceName: worker.barrierTopic, ConfigNames: list(config.Name)}
		waitUntil("Kafka applies its metadata", func() bool {
			response := worker.brokers[kafka].call(&kmsg.DescribeConfigsRequest{Resources: list(described)}, 1).(*kmsg.DescribeConfigsResponse)
			configs := response.Resources[0].Configs
			return len(configs) == 1 && *configs[0].Value == value
		})
	}
}

func list[T any](elements ...T) []T { return elements }
