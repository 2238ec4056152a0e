package main

import (
	"crypto/md5"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"reflect"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	answerTimeout = 120 * time.Second
	// Names with this prefix are left out of every comparison.
	ignoredPrefix  = "ignored-"
	anchorTopic    = ignoredPrefix + "anchor"
	mainConnection = "main"
)

// broker has the connections to one broker, and the ids that this broker has chosen.
// Requests and answers outside this file have aliases in place of those ids, which are the same for both brokers.
type broker struct {
	address     string
	connections map[string]*connection
	nodeID      int32
	topicIDs    aliases[[16]byte]
	memberIDs   aliases[string]
	producerIDs aliases[int64]
}

type aliases[T comparable] struct{ real, alias map[T]T }

func (table *aliases[T]) add(alias, real T) {
	if table.real == nil {
		table.real, table.alias = map[T]T{}, map[T]T{}
	}
	table.real[alias], table.alias[real] = real, alias
}

func topicAlias(name string) [16]byte { return md5.Sum([]byte(name)) }

func newBroker(address string) *broker {
	broker := &broker{address: address, connections: map[string]*connection{}}
	broker.nodeID = broker.call(kmsg.NewPtrMetadataRequest(), 1).(*kmsg.MetadataResponse).Brokers[0].NodeID
	return broker
}

func (broker *broker) createTopic(name string) {
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: 1, ReplicationFactor: 1}
	broker.call(&kmsg.CreateTopicsRequest{Topics: list(topic), TimeoutMillis: timeoutMs}, 4)
	waitUntil(broker.address+" has the topic "+name, func() bool {
		request := &kmsg.MetadataRequest{Topics: list(kmsg.MetadataRequestTopic{Topic: &name})}
		return broker.call(request, 4).(*kmsg.MetadataResponse).Topics[0].ErrorCode == 0
	})
}

// prepare waits until the coordinators of groups, of share groups, of transactions and of producer ids are ready.
func (broker *broker) prepare() {
	broker.createTopic(anchorTopic)
	for index := range 50 {
		group := fmt.Sprint(ignoredPrefix, index)
		waitUntil("the coordinator of "+group+" is ready", func() bool {
			found := broker.call(&kmsg.FindCoordinatorRequest{CoordinatorKey: group}, 1).(*kmsg.FindCoordinatorResponse)
			return found.ErrorCode == 0 && broker.call(&kmsg.OffsetFetchRequest{Group: group}, 3).(*kmsg.OffsetFetchResponse).ErrorCode == 0
		})
		waitUntil("the coordinator of the transactional id "+group+" is ready", func() bool {
			const transactionalIDNotFound = 105
			found := broker.call(&kmsg.FindCoordinatorRequest{CoordinatorKey: group, CoordinatorType: 1}, 1).(*kmsg.FindCoordinatorResponse)
			return found.ErrorCode == 0 && broker.transaction(group).ErrorCode == transactionalIDNotFound
		})
	}
	broker.anchorShareGroup(ignoredPrefix + "shares")
	waitUntil("there are producer ids", func() bool {
		return broker.call(kmsg.NewPtrInitProducerIDRequest(), 0).(*kmsg.InitProducerIDResponse).ErrorCode == 0
	})
}

// forget closes the connections of an episode's members, and drops its aliases.
func (broker *broker) forget() {
	for name, connection := range broker.connections {
		if name != mainConnection {
			connection.socket.Close()
			delete(broker.connections, name)
		}
	}
	broker.topicIDs, broker.memberIDs, broker.producerIDs = aliases[[16]byte]{}, aliases[string]{}, aliases[int64]{}
}

type connection struct {
	socket   net.Conn
	sent     int32
	answered int32
}

// call sends a request that is not compared, and returns the answer with the broker's own ids.
func (broker *broker) call(request kmsg.Request, version int16) kmsg.Response {
	request.SetVersion(version)
	broker.send(mainConnection, request, false)
	response, problem := broker.receive(mainConnection, request)
	if response == nil {
		log.Fatalf("%s: %s after %s %s", broker.address, problem, kmsg.NameForKey(request.Key()), show(request))
	}
	return response
}

func (broker *broker) send(name string, request kmsg.Request, isTruncated bool) {
	if broker.connections[name] == nil {
		socket, err := net.Dial("tcp", broker.address)
		check(err)
		broker.connections[name] = &connection{socket: socket}
	}
	connection := broker.connections[name]
	connection.sent++
	frame := kmsg.NewRequestFormatter(kmsg.FormatterClientID("differential")).AppendRequest(nil, request, connection.sent)
	if isTruncated {
		frame = frame[:len(frame)-1]
		binary.BigEndian.PutUint32(frame, uint32(len(frame)-4))
	}
	if produce, ok := request.(*kmsg.ProduceRequest); ok && produce.Acks == 0 {
		connection.answered++
	}
	// If the broker has closed the connection, the next read says so.
	_, _ = connection.socket.Write(frame)
}

// receive returns the answer, or nil and the reason why there is none.
func (broker *broker) receive(name string, request kmsg.Request) (kmsg.Response, string) {
	response, problem := broker.connections[name].receive(request)
	if response == nil {
		broker.connections[name].socket.Close()
		delete(broker.connections, name)
	}
	return response, problem
}

func (connection *connection) receive(request kmsg.Request) (kmsg.Response, string) {
	check(connection.socket.SetReadDeadline(time.Now().Add(answerTimeout)))
	var header struct{ Length, CorrelationID int32 }
	if err := binary.Read(connection.socket, binary.BigEndian, &header); errors.Is(err, os.ErrDeadlineExceeded) {
		return nil, "silence"
	} else if err != nil {
		return nil, "closed"
	}
	body := make([]byte, header.Length-4)
	if _, err := io.ReadFull(connection.socket, body); err != nil {
		return nil, "half an answer"
	}
	if connection.answered++; header.CorrelationID != connection.answered {
		return nil, "a wrong correlation id"
	}
	response := request.ResponseKind()
	if request.Key() == int16(kmsg.ApiVersions) {
		// This answer has no flexible header, and the error "unsupported version" comes in version 0.
		if binary.BigEndian.Uint16(body) == 35 {
			response.SetVersion(0)
		}
	} else if response.IsFlexible() {
		body = body[1:]
	}
	if response.ReadFrom(body) != nil {
		return nil, "a malformed answer"
	}
	return response, "an answer"
}

// withRealIDs returns a copy of the request for this broker.
func (broker *broker) withRealIDs(request kmsg.Request) kmsg.Request {
	copied := kmsg.RequestForKey(request.Key())
	copied.SetVersion(request.GetVersion())
	check(copied.ReadFrom(request.AppendTo(nil)))
	replace(reflect.ValueOf(copied), broker.topicIDs.real)
	replace(reflect.ValueOf(copied), broker.memberIDs.real)
	replaceProducerIDs(reflect.ValueOf(copied), "", broker.producerIDs.real)
	return copied
}

func (broker *broker) replaceIDsByAliases(response kmsg.Response) {
	replace(reflect.ValueOf(response), broker.topicIDs.alias)
	replace(reflect.ValueOf(response), broker.memberIDs.alias)
	replaceProducerIDs(reflect.ValueOf(response), "", broker.producerIDs.alias)
}

// replaceProducerIDs goes by the names of fields, since Kafka's producer ids are small numbers, like offsets.
func replaceProducerIDs(value reflect.Value, name string, table map[int64]int64) {
	switch {
	case len(table) == 0:
	case value.Type() == reflect.TypeFor[[]byte]():
		if name == "Records" || name == "RecordBatches" {
			value.SetBytes(withProducerIDs(value.Bytes(), table))
		}
	case value.Kind() == reflect.Int64 && strings.HasPrefix(name, "ProducerID"):
		if other, ok := table[value.Int()]; ok {
			value.SetInt(other)
		}
	case value.Kind() == reflect.Pointer && !value.IsNil():
		replaceProducerIDs(value.Elem(), name, table)
	case value.Kind() == reflect.Slice:
		for index := range value.Len() {
			replaceProducerIDs(value.Index(index), name, table)
		}
	case value.Kind() == reflect.Struct && value.Type() != reflect.TypeFor[kmsg.Tags]():
		for index := range value.NumField() {
			replaceProducerIDs(value.Field(index), value.Type().Field(index).Name, table)
		}
	}
}

// withProducerIDs leaves a batch with a wrong checksum as it is, so that the comparison notices it.
func withProducerIDs(batches []byte, table map[int64]int64) (replaced []byte) {
	for _, batch := range wholeBatches(batches) {
		if other, ok := table[batch.ProducerID]; ok && uint32(batch.CRC) == checksum(batch.AppendTo(nil)) {
			batch.ProducerID = other
			seal(&batch)
		}
		replaced = batch.AppendTo(replaced)
	}
	return replaced
}

// replace looks up every value of type T inside a message.
func replace[T comparable](value reflect.Value, table map[T]T) {
	switch {
	case value.Type() == reflect.TypeFor[T]():
		if other, ok := table[value.Interface().(T)]; ok {
			value.Set(reflect.ValueOf(other))
		}
	case value.Kind() == reflect.Pointer && !value.IsNil():
		replace(value.Elem(), table)
	case value.Kind() == reflect.Slice && value.Type().Elem().Kind() == reflect.Struct:
		for index := range value.Len() {
			replace(value.Index(index), table)
		}
	case value.Kind() == reflect.Struct && value.Type() != reflect.TypeFor[kmsg.Tags]():
		for index := range value.NumField() {
			replace(value.Field(index), table)
		}
	}
}
