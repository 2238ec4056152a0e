package main

// Requests of the members of a classic group. Between two steps the group is stable or empty.

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"
)

var classicSteps = []step{
	{3, (*episode).addClassicMember}, {2, (*episode).removeClassicMember}, {1, (*episode).changeClassicMember}, {1, (*episode).restartStaticMember},
	{3, (*episode).refusedJoin}, {6, (*episode).classicHeartbeat}, {4, (*episode).syncAgain}, {6, (*episode).classicCommit},
	{1, (*episode).commitWithoutMember}, {4, (*episode).fetchOffsets}, {1, (*episode).deleteOffsets}, {1, (*episode).deleteGroups},
	{4, (*episode).describeGroups}, {2, (*episode).listGroups}, {1, (*episode).describeConsumerGroups},
}

const (
	memberIDRequired = 79
	membersMax       = 4
	// No session ends during an episode.
	sessionTimeoutMs = 120_000
)

type classicGroup struct {
	// The first member is the leader.
	members    []*classicMember
	generation [2]int32
}

type classicMember struct {
	alias        string
	instance     *string
	subscription []byte
	hasID        bool
}

func (e *episode) newSubscription() []byte {
	subscription := kmsg.ConsumerMemberMetadata{Topics: list(e.topics[0].name), UserData: e.bytes(pick(e, 8, 8, 8, 40_000))}
	return subscription.AppendTo(nil)
}

// staticVersion returns the lowest version in which a member can send a request that got its instance id in `version`.
func (member *classicMember) staticVersion(version int16) int16 {
	if member.instance == nil {
		return 0
	}
	return version
}

func (e *episode) newJoin(member *classicMember) *kmsg.JoinGroupRequest {
	request := version(e, kmsg.NewPtrJoinGroupRequest(), member.staticVersion(5))
	request.Group, request.InstanceID, request.ProtocolType = e.group(), member.instance, "consumer"
	request.SessionTimeoutMillis, request.RebalanceTimeoutMillis = sessionTimeoutMs, sessionTimeoutMs
	for _, name := range list("range", "sticky") {
		request.Protocols = append(request.Protocols, kmsg.JoinGroupRequestProtocol{Name: name, Metadata: member.subscription})
	}
	if member.hasID {
		request.MemberID = member.alias
	}
	return request
}

func (e *episode) startJoin(member *classicMember, request *kmsg.JoinGroupRequest, oddity string) exchange {
	learn := func(side int, response kmsg.Response) {
		if joined := response.(*kmsg.JoinGroupResponse); joined.ErrorCode == 0 || joined.ErrorCode == memberIDRequired {
			e.worker.brokers[side].memberIDs.add(member.alias, joined.MemberID)
			member.hasID = true
			if joined.ErrorCode == 0 {
				e.classic.generation[side] = joined.Generation
			}
		}
	}
	return e.start(exchange{request: request, oddity: oddity, connection: member.alias, learn: learn})
}

// expectSuccess ends the episode if both brokers have refused a request on which the next ones depend.
func (e *episode) expectSuccess(x exchange) {
	switch response := e.finish(x).(type) {
	case *kmsg.JoinGroupResponse:
		if response.ErrorCode == 0 {
			return
		}
	case *kmsg.SyncGroupResponse:
		if response.ErrorCode == 0 {
			return
		}
	}
	panic(diverged{})
}

// rebalance lets all members join and sync. The join of `first`, if there is one, starts the rebalance.
func (e *episode) rebalance(first *classicMember, firstJoin *kmsg.JoinGroupRequest) {
	var joins []exchange
	if first != nil {
		joins = append(joins, e.startJoin(first, firstJoin, ""))
	}
	others := slices.DeleteFunc(slices.Clone(e.classic.members), func(member *classicMember) bool { return member == first })
	if len(others) > 0 {
		for _, broker := range e.worker.brokers {
			waitUntil("the rebalance has begun at "+broker.address, func() bool {
				response := broker.call(&kmsg.DescribeGroupsRequest{Groups: list(e.group())}, 0).(*kmsg.DescribeGroupsResponse)
				return response.Groups[0].State == "PreparingRebalance"
			})
		}
		e.heartbeatOf(others[0], "during the joins")
		e.commitOf(others[0], "during the joins")
		e.finish(e.startSync(others[0], "during the joins"))
	}
	for _, member := range others {
		joins = append(joins, e.startJoin(member, e.newJoin(member), ""))
	}
	// The answer to `first` comes first, since the leader's answer has the id that `first` may only now get.
	for _, join := range joins {
		e.expectSuccess(join)
	}
	if e.oneIn(3) {
		e.heartbeatOf(pick(e, e.classic.members...), "before the syncs")
		e.commitOf(pick(e, e.classic.members...), "before the syncs")
		e.ask(version(e, &kmsg.DescribeGroupsRequest{Groups: list(e.group())}, 0), "before the syncs")
	}
	var syncs []exchange
	for _, index := range e.Perm(len(e.classic.members)) {
		syncs = append(syncs, e.startSync(e.classic.members[index], ""))
	}
	for _, sync := range syncs {
		e.expectSuccess(sync)
	}
}

func (e *episode) addClassicMember() {
	if len(e.classic.members) == membersMax {
		return
	}
	member := &classicMember{alias: e.newName("member"), subscription: e.newSubscription()}
	if e.oneIn(3) {
		member.instance = kmsg.StringPtr(e.newName("instance"))
	}
	request := e.newJoin(member)
	if request.Version >= 4 && member.instance == nil {
		e.finish(e.startJoin(member, request, "without an id"))
		request = e.newJoin(member)
	}
	e.classic.members = append(e.classic.members, member)
	e.rebalance(member, request)
}

func (e *episode) changeClassicMember() {
	if len(e.classic.members) > 0 {
		member := pick(e, e.classic.members...)
		member.subscription = e.newSubscription()
		e.rebalance(member, e.newJoin(member))
	}
}

// restartStaticMember replaces a static member without a rebalance. Its old id is fenced afterwards.
func (e *episode) restartStaticMember() {
	index := slices.IndexFunc(e.classic.members, func(member *classicMember) bool { return member.instance != nil })
	if index < 0 {
		return
	}
	old := e.classic.members[index]
	restarted := &classicMember{alias: e.newName("member"), instance: old.instance, subscription: old.subscription}
	e.classic.members[index] = restarted
	e.expectSuccess(e.startJoin(restarted, e.newJoin(restarted), "restart"))
	e.expectSuccess(e.startSync(restarted, "restart"))
	e.heartbeatOf(old, "replaced member")
	e.commitOf(old, "replaced member")
}

func (e *episode) removeClassicMember() {
	members := e.classic.members
	member, oddity := e.chooseMember(e.oddity("unknown member"))
	// Each broker is free in its choice of the next leader.
	if len(members) > 2 && member == members[0] {
		return
	}
	request := version(e, &kmsg.LeaveGroupRequest{Group: e.group(), MemberID: member.alias}, member.staticVersion(3))
	request.Members = list(kmsg.LeaveGroupRequestMember{MemberID: member.alias, InstanceID: member.instance})
	if member.instance != nil && e.oneIn(2) {
		request.Members[0].MemberID, oddity = "", "by instance"
	}
	e.ask(request, oddity)
	if index := slices.Index(members, member); index >= 0 {
		e.classic.members = slices.Delete(members, index, index+1)
		if len(e.classic.members) > 0 {
			e.rebalance(nil, nil)
		}
	}
}

func (e *episode) refusedJoin() {
	oddities := list("empty group name", "short session", "long session", "unknown member", "no protocols", "no protocol type")
	if len(e.classic.members) > 0 {
		oddities = append(oddities, "other protocol type", "other protocol")
	}
	oddity := pick(e, oddities...)
	request := e.newJoin(&classicMember{subscription: e.newSubscription()})
	switch oddity {
	case "empty group name":
		request.Group = ""
	case "short session":
		request.SessionTimeoutMillis = 10
	case "long session":
		request.SessionTimeoutMillis = day
	case "unknown member":
		request.MemberID = "unknown"
	case "no protocols":
		request.Protocols = nil
	case "no protocol type":
		request.ProtocolType = ""
	case "other protocol type":
		request.ProtocolType = "connect"
	case "other protocol":
		request.Protocols = list(kmsg.JoinGroupRequestProtocol{Name: "other"})
	}
	e.ask(request, oddity)
}

// chooseMember returns an unknown member if the oddity asks for that, or if the group is empty. It also returns the actual oddity.
func (e *episode) chooseMember(oddity string) (*classicMember, string) {
	if oddity == "unknown member" || len(e.classic.members) == 0 {
		return &classicMember{alias: "unknown"}, "unknown member"
	}
	return pick(e, e.classic.members...), oddity
}

var memberOddities = list("unknown member", "old generation", "future generation")

func (e *episode) generation(side int, oddity string) int32 {
	return e.classic.generation[side] + map[string]int32{"old generation": -1, "future generation": 1}[oddity]
}

func (e *episode) classicHeartbeat() { e.heartbeatOf(e.chooseMember(e.oddity(memberOddities...))) }

func (e *episode) heartbeatOf(member *classicMember, oddity string) {
	request := version(e, &kmsg.HeartbeatRequest{Group: e.group(), MemberID: member.alias, InstanceID: member.instance}, member.staticVersion(3))
	adjust := func(side int, request kmsg.Request) {
		request.(*kmsg.HeartbeatRequest).Generation = e.generation(side, oddity)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, adjust: adjust}))
}

func (e *episode) classicCommit() {
	e.commitOf(e.chooseMember(e.oddity(slices.Concat(memberOddities, memberOddities, commitOddities)...)))
}

func (e *episode) commitOf(member *classicMember, oddity string) {
	request := e.newCommit(oddity, member.staticVersion(7))
	request.MemberID, request.InstanceID = member.alias, member.instance
	adjust := func(side int, request kmsg.Request) {
		request.(*kmsg.OffsetCommitRequest).Generation = e.generation(side, oddity)
	}
	e.finish(e.start(exchange{request: request, oddity: oddity, adjust: adjust}))
}

func (e *episode) syncAgain() {
	e.finish(e.startSync(e.chooseMember(e.oddity(append(list("other protocol"), memberOddities...)...))))
}

func (e *episode) startSync(member *classicMember, oddity string) exchange {
	request := version(e, &kmsg.SyncGroupRequest{Group: e.group(), MemberID: member.alias, InstanceID: member.instance}, member.staticVersion(3))
	request.ProtocolType, request.Protocol = kmsg.StringPtr("consumer"), kmsg.StringPtr("range")
	if oddity == "other protocol" {
		request.Protocol = kmsg.StringPtr("other")
	}
	if slices.Index(e.classic.members, member) == 0 {
		// The leader may leave a member out.
		for _, assigned := range e.classic.members[e.IntN(2):] {
			assignment := kmsg.SyncGroupRequestGroupAssignment{MemberID: assigned.alias, MemberAssignment: e.bytes(pick(e, 0, 20, 20, 30_000))}
			request.GroupAssignment = append(request.GroupAssignment, assignment)
		}
	}
	adjust := func(side int, request kmsg.Request) {
		request.(*kmsg.SyncGroupRequest).Generation = e.generation(side, oddity)
	}
	return e.start(exchange{request: request, oddity: oddity, connection: member.alias, adjust: adjust})
}
