package main

// Requests about topics, their configs and the cluster.

import (
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

var topicSteps = []step{
	{2, (*episode).createTopics}, {1, (*episode).deleteTopics}, {1, (*episode).createPartitions}, {16, (*episode).describeConfigs},
	{1, (*episode).alterConfigs}, {2, (*episode).alterConfigsIncrementally}, {12, (*episode).describeTopicPartitions}, {12, (*episode).metadata},
	{2, (*episode).describeLogDirs}, {1, (*episode).accessRules}, {1, (*episode).listConfigResources},
	{1, (*episode).electLeaders}, {1, (*episode).alterReassignments}, {1, (*episode).listReassignments}, {1, (*episode).describeQuorum},
	{3, (*episode).alterQuotas}, {4, (*episode).describeQuotas},
}

type topic struct {
	name       string
	partitions []*partition
}

// choice names some partitions of a topic, which may not exist.
type choice struct {
	name       string
	partitions []int32
}

var oddChoices = list("unknown topic", "unknown partition", "negative partition", "no topics")

// choose returns some partitions of one or two topics.
func (e *episode) choose(oddity string) []choice {
	var choices []choice
	for _, index := range e.Perm(len(e.topics))[:min(1+e.IntN(2), len(e.topics))] {
		topic := e.topics[index]
		chosen := choice{name: topic.name}
		for _, partition := range e.Perm(len(topic.partitions))[:1+e.IntN(len(topic.partitions))] {
			chosen.partitions = append(chosen.partitions, int32(partition))
		}
		choices = append(choices, chosen)
	}
	switch oddity {
	case "unknown topic":
		choices = append(choices, choice{e.prefix + "unknown", list[int32](0)})
	case "unknown partition":
		choices[0].partitions = append(choices[0].partitions, 99)
	case "negative partition":
		choices[0].partitions = append(choices[0].partitions, -1)
	case "partition twice":
		choices[0].partitions = append(choices[0].partitions, choices[0].partitions[0])
	case "topic twice":
		choices = append(choices, choices[0])
	case "no topics":
		return nil
	}
	return choices
}

func (e *episode) topic(name string) *topic {
	if index := slices.IndexFunc(e.topics, func(topic *topic) bool { return topic.name == name }); index >= 0 {
		return e.topics[index]
	}
	return &topic{}
}

// refreshTopics learns the topics with their ids, after a request that may have changed them.
func (e *episode) refreshTopics() {
	e.worker.awaitMetadata()
	var known []*topic
	for side, broker := range e.worker.brokers {
		for _, listed := range broker.call(kmsg.NewPtrMetadataRequest(), 12).(*kmsg.MetadataResponse).Topics {
			name := *listed.Topic
			broker.topicIDs.add(topicAlias(name), listed.TopicID)
			if side == kafka && strings.HasPrefix(name, e.prefix) {
				topic := e.topic(name)
				topic.name = name
				for len(topic.partitions) < len(listed.Partitions) {
					topic.partitions = append(topic.partitions, &partition{})
				}
				known = append(known, topic)
			}
		}
	}
	slices.SortFunc(known, func(first, second *topic) int { return strings.Compare(first.name, second.name) })
	e.topics = known
}

type config struct{ name, value string }

// No value here makes a broker delete records during an episode.
var validConfigs = []config{
	{"cleanup.policy", "compact"}, {"cleanup.policy", "delete"}, {"cleanup.policy", "compact,delete"}, {"retention.ms", "-1"},
	{"retention.ms", "864000000000"}, {"retention.bytes", "-1"}, {"retention.bytes", "5000000000"}, {"max.message.bytes", "20000"},
	{"message.timestamp.type", "LogAppendTime"}, {"message.timestamp.type", "CreateTime"}, {"delete.retention.ms", "3600000"},
	{"min.compaction.lag.ms", "3600000"}, {"max.compaction.lag.ms", "864000000000"}, {"segment.bytes", "52428800"},
	{"min.insync.replicas", "1"}, {"min.cleanable.dirty.ratio", "0.25"}, {"compression.type", "producer"}, {"preallocate", "false"},
	{"message.timestamp.after.max.ms", "3600000"}, {"max.decompressed.message.bytes", "5000"},
}

var oddConfigs = map[string]config{
	"unknown config":         {"no.such.config", "1"},
	"config is no number":    {"retention.ms", "soon"},
	"config is too low":      {"retention.ms", "-2"},
	"config is no choice":    {"cleanup.policy", "shred"},
	"more in-sync replicas":  {"min.insync.replicas", "2"},
	"unused config is wrong": {"segment.bytes", "1"},
	"unclean election":       {"unclean.leader.election.enable", "true"},
	"throttled replicas":     {"leader.replication.throttled.replicas", "*"},
}
var configOddities = list(
	"unknown config", "config is no number", "config is too low", "config is no choice", "more in-sync replicas", "unused config is wrong",
	"unclean election", "throttled replicas")

// onlyValidates keeps the episode going where the brokers are known to decide differently.
func (e *episode) onlyValidates(oddity string, oneIn int) bool {
	return e.oneIn(oneIn) || slices.Contains(list("more in-sync replicas", "three replicas", "unclean election", "throttled replicas"), oddity)
}

func (e *episode) configs(oddity string) []config {
	var configs []config
	if odd, ok := oddConfigs[oddity]; ok {
		configs = append(configs, odd)
	}
	for range e.IntN(4) {
		next := pick(e, validConfigs...)
		if !slices.ContainsFunc(configs, func(earlier config) bool { return earlier.name == next.name }) {
			configs = append(configs, next)
		}
	}
	if oddity == "config twice" {
		configs = append(configs, config{"flush.ms", "1000"}, config{"flush.ms", "2000"})
	}
	return configs
}

func (e *episode) newTopic(oddity string) kmsg.CreateTopicsRequestTopic {
	topic := kmsg.CreateTopicsRequestTopic{Topic: e.newName("topic"), NumPartitions: 1 + e.Int32N(3), ReplicationFactor: 1}
	for _, config := range e.configs(oddity) {
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: config.name, Value: &config.value})
	}
	e.createdTopics = append(e.createdTopics, topic.Topic)
	return topic
}

func (e *episode) createFirstTopics() {
	request := version(e, &kmsg.CreateTopicsRequest{Topics: list(e.newTopic(""), e.newTopic("")), TimeoutMillis: timeoutMs}, 0)
	e.finish(e.start(exchange{request: request, alsoMasked: list("TopicID")}))
	e.refreshTopics()
}

func (e *episode) createTopics() {
	oddity := e.oddity(append(list(
		"existing topic", "topic twice", "illegal name", "empty name", "long name", "no partitions", "defaults", "no replicas", "three replicas",
		"manual assignment", "null config", "no topics"), configOddities...)...)
	request := version(e, &kmsg.CreateTopicsRequest{TimeoutMillis: timeoutMs, ValidateOnly: e.onlyValidates(oddity, 2)}, 0)
	topic := e.newTopic(oddity)
	switch oddity {
	case "existing topic":
		topic.Topic = e.topics[0].name
	case "topic twice":
		request.Topics = list(topic)
	case "illegal name":
		topic.Topic = pick(e, topic.Topic+" !", ".", "..")
	case "empty name":
		topic.Topic = ""
	case "long name":
		topic.Topic += strings.Repeat("x", 250-len(topic.Topic))
	case "no partitions":
		topic.NumPartitions = pick[int32](e, 0, -2)
	case "defaults":
		topic.NumPartitions, topic.ReplicationFactor = -1, -1
	case "no replicas":
		topic.ReplicationFactor = pick[int16](e, 0, -2)
	case "three replicas":
		topic.ReplicationFactor = 3
	case "manual assignment":
		topic.NumPartitions, topic.ReplicationFactor = -1, -1
		topic.ReplicaAssignment = list(kmsg.CreateTopicsRequestTopicReplicaAssignment{Replicas: list[int32](1)})
	case "null config":
		topic.Configs = list(kmsg.CreateTopicsRequestTopicConfig{Name: "retention.ms"})
	}
	if oddity != "no topics" {
		request.Topics = append(request.Topics, topic)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, alsoMasked: list("TopicID")}))
	if !request.ValidateOnly {
		e.refreshTopics()
	}
}

func (e *episode) deleteTopics() {
	if len(e.topics) < 3 {
		return
	}
	oddity := e.oddity("unknown topic", "topic twice", "no topics")
	request := version(e, &kmsg.DeleteTopicsRequest{TimeoutMillis: timeoutMs}, 0)
	byID := e.oneIn(2)
	for _, chosen := range e.choose(oddity) {
		request.TopicNames = append(request.TopicNames, chosen.name)
		if byID {
			request.Topics = append(request.Topics, kmsg.DeleteTopicsRequestTopic{TopicID: topicAlias(chosen.name)})
		} else {
			request.Topics = append(request.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &chosen.name})
		}
	}
	e.ask(request, oddity)
	e.refreshTopics()
}

func (e *episode) createPartitions() {
	oddity := e.oddity("unknown topic", "topic twice", "no topics", "same count", "lower count", "manual assignment")
	request := version(e, &kmsg.CreatePartitionsRequest{TimeoutMillis: timeoutMs, ValidateOnly: e.oneIn(3)}, 0)
	for _, chosen := range e.choose(oddity) {
		topic := kmsg.CreatePartitionsRequestTopic{Topic: chosen.name, Count: int32(len(e.topic(chosen.name).partitions)) + 1}
		switch oddity {
		case "same count":
			topic.Count--
		case "lower count":
			topic.Count -= 2
		case "manual assignment":
			topic.Assignment = list(kmsg.CreatePartitionsRequestTopicAssignment{Replicas: list[int32](1)})
		}
		request.Topics = append(request.Topics, topic)
	}
	e.ask(request, oddity)
	e.refreshTopics()
}

func (e *episode) describeConfigs() {
	oddity := e.oddity("unknown topic", "no topics", "illegal name", "unknown config", "unknown resource type")
	request := version(e, &kmsg.DescribeConfigsRequest{IncludeSynonyms: e.oneIn(4), IncludeDocumentation: e.oneIn(8)}, 0)
	for _, chosen := range e.choose(oddity) {
		resource := kmsg.DescribeConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: chosen.name}
		for _, config := range e.configs(oddity) {
			resource.ConfigNames = append(resource.ConfigNames, config.name)
		}
		switch oddity {
		case "illegal name":
			resource.ResourceName += " !"
		case "unknown resource type":
			resource.ResourceType = 99
		}
		request.Resources = append(request.Resources, resource)
	}
	e.ask(request, oddity)
}

func (e *episode) alterConfigs() {
	// Not "topic twice": Kafka may never answer that.
	oddity := e.oddity(append(list("unknown topic", "no topics", "config twice"), configOddities...)...)
	request := version(e, &kmsg.AlterConfigsRequest{ValidateOnly: e.onlyValidates(oddity, 4)}, 0)
	for _, chosen := range e.choose(oddity) {
		resource := kmsg.AlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: chosen.name}
		for _, config := range e.configs(oddity) {
			resource.Configs = append(resource.Configs, kmsg.AlterConfigsRequestResourceConfig{Name: config.name, Value: &config.value})
		}
		request.Resources = append(request.Resources, resource)
	}
	e.ask(request, oddity)
	if !request.ValidateOnly {
		e.worker.awaitMetadata()
	}
}

func (e *episode) alterConfigsIncrementally() {
	oddities := list("unknown topic", "topic twice", "no topics", "config twice", "append", "subtract", "append to a number", "null config")
	oddity := e.oddity(append(oddities, configOddities...)...)
	request := version(e, &kmsg.IncrementalAlterConfigsRequest{ValidateOnly: e.onlyValidates(oddity, 4)}, 0)
	type change = kmsg.IncrementalAlterConfigsRequestResourceConfig
	for _, chosen := range e.choose(oddity) {
		resource := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: chosen.name}
		for _, config := range e.configs(oddity) {
			if oddity == "" && e.oneIn(3) {
				resource.Configs = append(resource.Configs, change{Name: config.name, Op: kmsg.IncrementalAlterConfigOpDelete})
			} else {
				resource.Configs = append(resource.Configs, change{Name: config.name, Value: &config.value})
			}
		}
		switch oddity {
		case "append":
			resource.Configs = list(change{Name: "cleanup.policy", Op: kmsg.IncrementalAlterConfigOpAppend, Value: kmsg.StringPtr("compact")})
		case "subtract":
			resource.Configs = list(change{Name: "cleanup.policy", Op: kmsg.IncrementalAlterConfigOpSubtract, Value: kmsg.StringPtr("compact")})
		case "append to a number":
			resource.Configs = list(change{Name: "retention.ms", Op: kmsg.IncrementalAlterConfigOpAppend, Value: kmsg.StringPtr("1")})
		case "null config":
			resource.Configs = list(change{Name: "retention.ms"})
		}
		request.Resources = append(request.Resources, resource)
	}
	e.ask(request, oddity)
	if !request.ValidateOnly {
		e.worker.awaitMetadata()
	}
}

func (e *episode) metadata() {
	oddity := e.oddity("unknown topic", "topic twice", "no topics", "all topics", "illegal name", "by id", "unknown id", "authorized operations")
	if e.oneIn(200) {
		oddity = "automatic creation"
	}
	// Older versions always create unknown topics.
	lowest := map[string]int16{"unknown topic": 4, "by id": 12, "unknown id": 12}[oddity]
	request := version(e, kmsg.NewPtrMetadataRequest(), lowest)
	request.Topics = []kmsg.MetadataRequestTopic{}
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.MetadataRequestTopic{Topic: &chosen.name})
	}
	switch oddity {
	case "all topics":
		request.Topics = nil
	case "illegal name":
		request.Topics[0].Topic = kmsg.StringPtr("no name!")
	case "by id":
		request.Topics = list(kmsg.MetadataRequestTopic{TopicID: topicAlias(e.topics[0].name)})
	case "unknown id":
		request.Topics = list(kmsg.MetadataRequestTopic{TopicID: topicAlias("unknown")})
	case "authorized operations":
		request.IncludeClusterAuthorizedOperations, request.IncludeTopicAuthorizedOperations = true, true
	case "automatic creation":
		request.AllowAutoTopicCreation = true
		request.Topics[0].Topic = kmsg.StringPtr(e.newName("automatic"))
		e.createdTopics = append(e.createdTopics, *request.Topics[0].Topic)
	}
	e.ask(request, oddity)
	if oddity == "automatic creation" {
		request.Topics = request.Topics[:1]
		for _, broker := range e.worker.brokers {
			waitUntil(fmt.Sprint(broker.address, " has created a topic"), func() bool {
				return broker.call(request, 4).(*kmsg.MetadataResponse).Topics[0].ErrorCode == 0
			})
		}
		e.refreshTopics()
	}
}

func (e *episode) describeTopicPartitions() {
	oddity := e.oddity("unknown topic", "topic twice", "limit", "cursor", "cursor at another topic")
	request := version(e, kmsg.NewPtrDescribeTopicPartitionsRequest(), 0)
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.DescribeTopicPartitionsRequestTopic{Topic: chosen.name})
	}
	switch oddity {
	case "limit":
		request.ResponsePartitionLimit = 1 + e.Int32N(4)
	case "cursor":
		request.Cursor = &kmsg.DescribeTopicPartitionsRequestCursor{Topic: request.Topics[0].Topic, Partition: e.Int32N(2)}
	case "cursor at another topic":
		request.Cursor = &kmsg.DescribeTopicPartitionsRequestCursor{Topic: "another"}
	}
	e.ask(request, oddity)
}

func (e *episode) describeLogDirs() {
	oddity := e.oddity("unknown topic", "unknown partition", "all topics")
	request := version(e, kmsg.NewPtrDescribeLogDirsRequest(), 0)
	for _, chosen := range e.choose(oddity) {
		request.Topics = append(request.Topics, kmsg.DescribeLogDirsRequestTopic{Topic: chosen.name, Partitions: chosen.partitions})
	}
	if oddity == "all topics" {
		request.Topics = nil
	}
	e.ask(request, oddity)
}

func (e *episode) describeCluster() {
	oddity := e.oddity("authorized operations", "controllers", "unknown endpoint type")
	request := version(e, kmsg.NewPtrDescribeClusterRequest(), 0)
	request.IncludeClusterAuthorizedOperations = oddity == "authorized operations"
	request.IncludeFencedBrokers = e.oneIn(2)
	request.EndpointType = max(1, map[string]int8{"controllers": 2, "unknown endpoint type": 9}[oddity])
	e.ask(request, oddity)
}

func (e *episode) listConfigResources() {
	oddity := e.oddity("unknown resource type")
	request := version(e, &kmsg.ListConfigResourcesRequest{ResourceTypes: list(int8(kmsg.ConfigResourceTypeTopic))}, 0)
	if oddity != "" {
		request.ResourceTypes = list[int8](99)
	}
	e.ask(request, oddity)
}

// accessRules asks about ACLs, which neither broker has.
func (e *episode) accessRules() {
	const topic, literal, read, allow = kmsg.ACLResourceTypeTopic, kmsg.ACLResourcePatternTypeLiteral, kmsg.ACLOperationRead, kmsg.ACLPermissionTypeAllow
	creation := kmsg.CreateACLsRequestCreation{
		ResourceType: topic, ResourceName: e.topics[0].name, ResourcePatternType: literal, Principal: "User:a", Host: "*", Operation: read, PermissionType: allow,
	}
	filter := kmsg.DeleteACLsRequestFilter{ResourceType: topic, ResourcePatternType: literal, Operation: read, PermissionType: allow}
	describe := &kmsg.DescribeACLsRequest{ResourceType: topic, ResourcePatternType: literal, Operation: read, PermissionType: allow}
	request := pick[kmsg.Request](e, describe, &kmsg.CreateACLsRequest{Creations: list(creation)}, &kmsg.DeleteACLsRequest{Filters: list(filter)})
	e.ask(version(e, request, 0), "")
}

func (e *episode) apiVersions() {
	oddity := e.oddity("illegal software name", "future version")
	request := version(e, kmsg.NewPtrApiVersionsRequest(), 0)
	request.ClientSoftwareName, request.ClientSoftwareVersion = "differential", "1.0"
	switch oddity {
	case "illegal software name":
		request.ClientSoftwareName = "no name!"
	case "future version":
		request.Version = 99
	}
	e.ask(request, oddity)
}
