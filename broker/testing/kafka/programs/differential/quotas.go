package main

// Requests about quotas. Only client ids of the episode get one, so no request of this program is ever throttled.

import (
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

const clientID = "client-id"

var quotaKeys = list("producer_byte_rate", "consumer_byte_rate")

func (e *episode) chooseClient() *string {
	return kmsg.StringPtr(e.prefix + pick(e, "client", "other client"))
}

func (e *episode) alterQuotas() {
	oddity := e.oddity(
		"unknown entity type", "type twice", "no entity", "default", "user", "address", "unknown quota", "quota twice", "no quotas",
		"request percentage", "zero", "negative", "fraction")
	entity := kmsg.AlterClientQuotasRequestEntryEntity{Type: clientID, Name: e.chooseClient()}
	change := kmsg.AlterClientQuotasRequestEntryOp{Key: pick(e, quotaKeys...), Value: float64(1 + e.IntN(1<<30)), Remove: oddity == "" && e.oneIn(3)}
	switch oddity {
	case "unknown entity type":
		entity.Type = "unknown"
	case "default":
		entity.Name = nil
	case "user":
		entity.Type, entity.Name = "user", kmsg.StringPtr(e.prefix+"user")
	case "address":
		entity.Type, entity.Name, change.Key = "ip", kmsg.StringPtr("192.0.2.1"), "connection_creation_rate"
	case "unknown quota":
		change.Key = "unknown"
	case "request percentage":
		change.Key = "request_percentage"
	case "zero":
		change.Value = 0
	case "negative":
		change.Value = -1
	case "fraction":
		change.Value = 1.5
	}

	entry := kmsg.AlterClientQuotasRequestEntry{Entity: list(entity), Ops: list(change)}
	switch oddity {
	case "type twice":
		entry.Entity = list(entity, entity)
	case "no entity":
		entry.Entity = nil
	case "quota twice":
		entry.Ops = list(change, change)
	case "no quotas":
		entry.Ops = nil
	}

	// The default would hold for all episodes, and only Kafka accepts some of the others.
	onlyValidates := e.oneIn(4) || slices.Contains(list("default", "user", "address", "request percentage", "type twice", "no quotas"), oddity)
	e.ask(version(e, &kmsg.AlterClientQuotasRequest{Entries: list(entry), ValidateOnly: onlyValidates}, 0), oddity)
	e.worker.awaitMetadata()
}

func (e *episode) describeQuotas() {
	oddity := e.oddity("any client", "no filter", "default", "user", "unknown entity type", "type twice", "unknown match", "no name")
	filter := kmsg.DescribeClientQuotasRequestComponent{EntityType: clientID, MatchType: kmsg.QuotasMatchTypeExact, Match: e.chooseClient()}
	switch oddity {
	case "any client":
		filter.MatchType, filter.Match = kmsg.QuotasMatchTypeAny, nil
	case "default":
		filter.MatchType, filter.Match = kmsg.QuotasMatchTypeDefault, nil
	case "user":
		filter.EntityType = "user"
	case "unknown entity type":
		filter.EntityType = "unknown"
	case "unknown match":
		filter.MatchType = 9
	case "no name":
		filter.Match = nil
	}

	request := version(e, &kmsg.DescribeClientQuotasRequest{Components: list(filter), Strict: e.oneIn(2)}, 0)
	switch oddity {
	case "no filter":
		request.Components = nil
	case "type twice":
		request.Components = list(filter, filter)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, learn: e.keepOwnQuotas}))
}

// keepOwnQuotas drops the entries of other episodes, and sorts the rest.
func (e *episode) keepOwnQuotas(_ int, response kmsg.Response) {
	type entry = kmsg.DescribeClientQuotasResponseEntry
	described := response.(*kmsg.DescribeClientQuotasResponse)
	described.Entries = slices.DeleteFunc(described.Entries, func(entry entry) bool {
		name := entry.Entity[0].Name
		return name != nil && !strings.HasPrefix(*name, e.prefix)
	})
	slices.SortFunc(described.Entries, func(first, second entry) int { return strings.Compare(show(first.Entity), show(second.Entity)) })
}
