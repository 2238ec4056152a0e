package main

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// These fields are never compared: texts, addresses, and numbers that each broker chooses freely.
var masked = list(
	"UnknownTags", "ErrorMessage", "Documentation", "ThrottleMillis", "Host", "Port", "ClusterID", "Dir", "TotalBytes", "UsableBytes",
	"HeartbeatIntervalMillis", "FinalizedFeaturesEpoch", "CRC", "AcknowledgeErrorMessage",
)

// Of these fields only the sign is compared.
var counters = list("Size", "MemberEpoch", "Epoch", "GroupEpoch", "AssignmentEpoch", "SessionID")

var nodeFields = list("NodeID", "ControllerID", "Leader", "LeaderID", "Replicas", "ISR")

// These fields identify an element of a list. The order of such elements is not compared.
var identifying = list("Topic", "TopicID", "Partition", "Group", "MemberID", "Key", "Name", "ResourceName", "ApiKey", "ProducerID", "FirstOffset")

var episodePrefix = regexp.MustCompile(`^e\d+-`)

// comparison finds the differences between two answers. Beside an error code, the other fields of its struct are not compared.
type comparison struct {
	prefix      string
	nodeIDs     [2]int32
	alsoMasked  []string
	differences []string
	// hasDiverged says that one broker has done what the other has refused.
	hasDiverged bool
}

func (c *comparison) differ(path string, ofKafka, ofCorelog any) {
	c.differences = append(c.differences, fmt.Sprintf("%s: Kafka %v, Corelog %v", strings.TrimPrefix(path, "."), ofKafka, ofCorelog))
}

func (c *comparison) structs(path string, values [2]reflect.Value) {
	if code := values[kafka].FieldByName("ErrorCode"); code.IsValid() {
		ofKafka, ofCorelog := code.Int(), values[corelog].FieldByName("ErrorCode").Int()
		if ofKafka != ofCorelog {
			c.differ(path+".ErrorCode", ofKafka, ofCorelog)
			c.hasDiverged = c.hasDiverged || ofKafka == 0 || ofCorelog == 0
		}
		if ofKafka != 0 || ofCorelog != 0 {
			return
		}
	}
	if ofKafka, ok := values[kafka].Interface().(kmsg.FetchResponseTopicPartition); ok {
		c.abortedBatches(path, [2][]bool{abortedBatches(ofKafka), abortedBatches(values[corelog].Interface().(kmsg.FetchResponseTopicPartition))})
	}
	for index := range values[kafka].NumField() {
		name := values[kafka].Type().Field(index).Name
		if !slices.Contains(masked, name) && !slices.Contains(c.alsoMasked, name) {
			c.field(path+"."+name, name, [2]reflect.Value{values[kafka].Field(index), values[corelog].Field(index)})
		}
	}
}

func (c *comparison) field(path, name string, values [2]reflect.Value) {
	kind := values[kafka].Type()
	switch {
	case name == "RecordBatches":
		c.batches(path, [2][]kmsg.RecordBatch{wholeBatches(values[kafka].Bytes()), wholeBatches(values[corelog].Bytes())})
	case kind.Kind() == reflect.Struct:
		c.structs(path, values)
	case kind.Kind() == reflect.Slice && kind.Elem().Kind() == reflect.Struct:
		c.lists(path, values)
	case kind.Kind() == reflect.Pointer && !values[kafka].IsNil() && !values[corelog].IsNil():
		c.field(path, name, [2]reflect.Value{values[kafka].Elem(), values[corelog].Elem()})
	default:
		if ofKafka, ofCorelog := c.text(kafka, name, values[kafka]), c.text(corelog, name, values[corelog]); ofKafka != ofCorelog {
			c.differ(path, ofKafka, ofCorelog)
			c.hasDiverged = c.hasDiverged || name == "BaseOffset" || name == "LowWatermark" || name == "ProducerEpoch"
		}
	}
}

// text returns a value as it is compared.
func (c *comparison) text(side int, name string, value reflect.Value) string {
	switch {
	case value.CanInt() && slices.Contains(counters, name) && value.Int() > 0:
		return "positive"
	case value.CanInt() && slices.Contains(nodeFields, name) && value.Int() == int64(c.nodeIDs[side]):
		return "itself"
	case value.CanInt() && strings.Contains(name, "Time") && isNow(value.Int()):
		return "now"
	case value.Kind() == reflect.Array, value.Type() == reflect.TypeFor[[]byte]():
		return fmt.Sprintf("0x%.16x (%d bytes, sum %x)", value.Interface(), value.Len(), crc32.ChecksumIEEE(fmt.Append(nil, value.Interface())))
	case value.Kind() == reflect.Slice:
		var elements []string
		for index := range value.Len() {
			elements = append(elements, c.text(side, name, value.Index(index)))
		}
		slices.Sort(elements)
		return fmt.Sprint(elements)
	case value.Kind() == reflect.Pointer && value.Type().Elem().Kind() == reflect.Struct && !value.IsNil():
		return "present"
	}
	text := strings.ReplaceAll(show(value.Interface()), c.prefix, "")
	if len(text) > 100 {
		return fmt.Sprintf("%.16s (%d bytes, sum %x)", text, len(text), crc32.ChecksumIEEE([]byte(text)))
	}
	return text
}

func isNow(timeMs int64) bool { return time.Since(time.UnixMilli(timeMs)).Abs() < time.Hour }

func (c *comparison) lists(path string, values [2]reflect.Value) {
	ofKafka, ofCorelog := c.byIdentity(values[kafka]), c.byIdentity(values[corelog])
	all := maps.Clone(ofCorelog)
	maps.Copy(all, ofKafka)
	for _, identity := range slices.Sorted(maps.Keys(all)) {
		elementPath := path + label(all[identity])
		switch {
		case !ofCorelog[identity].IsValid():
			c.differ(elementPath, "present", "missing")
		case !ofKafka[identity].IsValid():
			c.differ(elementPath, "missing", "present")
		default:
			c.structs(elementPath, [2]reflect.Value{ofKafka[identity], ofCorelog[identity]})
		}
	}
}

// label names the elements that are the same in all episodes: configs, features, APIs and internal topics.
func label(element reflect.Value) string {
	if name := stringField(element, "Name"); name != "" && !episodePrefix.MatchString(name) {
		return "[" + name + "]"
	} else if key := element.FieldByName("ApiKey"); key.IsValid() {
		return "[" + kmsg.NameForKey(int16(key.Int())) + "]"
	} else if topic := stringField(element, "Topic"); strings.HasPrefix(topic, "__") {
		return "[" + topic + "]"
	}
	return ""
}

func stringField(element reflect.Value, name string) string {
	if field := reflect.Indirect(element.FieldByName(name)); field.Kind() == reflect.String {
		return field.String()
	}
	return ""
}

// byIdentity leaves out what earlier episodes have left behind.
func (c *comparison) byIdentity(elements reflect.Value) map[string]reflect.Value {
	found := map[string]reflect.Value{}
	for index := range elements.Len() {
		element := elements.Index(index)
		name := stringField(element, "Topic") + stringField(element, "Group") + stringField(element, "Name") + stringField(element, "TransactionalID")
		if strings.HasPrefix(name, ignoredPrefix) || episodePrefix.MatchString(name) && !strings.HasPrefix(name, c.prefix) {
			continue
		}
		identity := name
		for _, field := range identifying {
			if value := element.FieldByName(field); value.IsValid() && name == "" && !slices.Contains(c.alsoMasked, field) {
				identity += show(value.Interface())
			}
		}
		for found[identity].IsValid() {
			identity += " again"
		}
		found[identity] = element
	}
	return found
}

func (c *comparison) batches(path string, batches [2][]kmsg.RecordBatch) {
	if count := len(batches[kafka]); count < len(batches[corelog]) {
		c.differ(path, "fewer", "more")
	} else if count > 0 && len(batches[corelog]) == 0 {
		c.differ(path, "some", "none")
	} else if count > len(batches[corelog]) {
		c.differ(path, "more", "fewer")
	}
	for index := range min(len(batches[kafka]), len(batches[corelog])) {
		ofKafka, ofCorelog := batches[kafka][index], batches[corelog][index]
		if uint32(ofCorelog.CRC) != checksum(ofCorelog.AppendTo(nil)) {
			c.differ(path+".CRC", "right", "wrong")
		}
		c.structs(path, [2]reflect.Value{reflect.ValueOf(ofKafka), reflect.ValueOf(ofCorelog)})
	}
}

// abortedBatches compares the effect of the lists of aborted transactions, which may differ in entries that no client needs.
func (c *comparison) abortedBatches(path string, isAborted [2][]bool) {
	for index := range min(len(isAborted[kafka]), len(isAborted[corelog])) {
		if isAborted[kafka][index] != isAborted[corelog][index] {
			c.differ(path+".IsBatchAborted", isAborted[kafka][index], isAborted[corelog][index])
		}
	}
}

// abortedBatches says for each batch whether a client would drop it as aborted.
func abortedBatches(partition kmsg.FetchResponseTopicPartition) (isAborted []bool) {
	isAborting, previousEnd := map[int64]bool{}, int64(0)
	for _, batch := range wholeBatches(partition.RecordBatches) {
		end := batch.FirstOffset + int64(batch.LastOffsetDelta) + 1
		for _, aborted := range partition.AbortedTransactions {
			if previousEnd <= aborted.FirstOffset && aborted.FirstOffset < end {
				isAborting[aborted.ProducerID] = true
			}
		}
		if batch.Attributes&controlBit != 0 {
			delete(isAborting, batch.ProducerID)
		}
		isAborted, previousEnd = append(isAborted, isAborting[batch.ProducerID]), end
	}
	return isAborted
}

// joinTopics undoes that Kafka lists a topic a second time for its partitions with errors.
func joinTopics(response *kmsg.FetchResponse) {
	var joined []kmsg.FetchResponseTopic
	for _, topic := range response.Topics {
		isSame := func(other kmsg.FetchResponseTopic) bool {
			return other.Topic == topic.Topic && other.TopicID == topic.TopicID
		}
		if index := slices.IndexFunc(joined, isSame); index >= 0 {
			joined[index].Partitions = append(joined[index].Partitions, topic.Partitions...)
		} else {
			joined = append(joined, topic)
		}
	}
	response.Topics = joined
}

// lacksSomePartitions tells whether Corelog's fetch has batches or errors, but no batch of a partition for which Kafka has some.
func lacksSomePartitions(responses [2]kmsg.Response) bool {
	served := [2]map[string]bool{{}, {}}
	hasError := false
	for side, response := range responses {
		fetched, ok := response.(*kmsg.FetchResponse)
		if !ok {
			return false
		}
		for _, topic := range fetched.Topics {
			for _, partition := range topic.Partitions {
				hasError = hasError || side == corelog && partition.ErrorCode != 0
				if len(wholeBatches(partition.RecordBatches)) > 0 {
					served[side][fmt.Sprint(topic.Topic, topic.TopicID, partition.Partition)] = true
				}
			}
		}
	}
	for partition := range served[kafka] {
		if !served[corelog][partition] {
			return len(served[corelog]) > 0 || hasError
		}
	}
	return false
}

// wholeBatches drops a partial batch at the end, as clients do.
func wholeBatches(bytes []byte) []kmsg.RecordBatch {
	var batches []kmsg.RecordBatch
	for len(bytes) >= 12 {
		length := 12 + int(binary.BigEndian.Uint32(bytes[8:]))
		var batch kmsg.RecordBatch
		if length > len(bytes) || batch.ReadFrom(bytes[:length]) != nil {
			break
		}
		batches, bytes = append(batches, batch), bytes[length:]
	}
	return batches
}

func show(value any) string {
	text, err := json.Marshal(value)
	check(err)
	return string(text)
}

var noise = regexp.MustCompile(`,?"UnknownTags":\{\}|"TopicID":\[[\d,]*\],?`)
var longText = regexp.MustCompile(`"([^"]{100})[^"]+"`)

// showBriefly returns a message for people to read.
func showBriefly(message any) string {
	text := longText.ReplaceAllString(noise.ReplaceAllString(show(message), ""), `"$1..."`)
	return strings.ReplaceAll(text[:min(len(text), 2000)], `"`, "")
}
