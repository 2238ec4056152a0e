//! The table of all frame kinds. Each request has one row here, with its number, its reply, and whether it is
//! read-only.
//!
//! A client retries a `READS` request when the connection is lost. It does not retry a `CHANGES` request, which may
//! already have been executed. `derive.rs` generates [`FrameKind`], the enums below, and their decoders from these
//! rows.
//!
//! Give a new kind a free number close to those of related kinds. Numbers 128 and above are for frames between brokers.

use super::derive::{CHANGES, READS, any_of, frame_kinds};
use super::*;
use crate::ids::ProducerId;

const NO_PRODUCER: ProducerId = ProducerId::NONE;

frame_kinds! {
    // Any broker handles these requests. Each is a variant of `AdminCall`, and its reply a variant of `AdminAnswer`.
    admin {
        TopicCreate = 32 => TopicCreateReply = 33, CHANGES;
        TopicList = 34 => TopicListReply = 35, READS;
        TopicDescribe = 36 => TopicDescribeReply = 37, READS;
        TopicDelete = 38 => TopicDeleteReply = 39, CHANGES;
        TopicAlter = 40 => TopicAlterReply = 41, CHANGES;
        TopicUndelete = 44 => TopicUndeleteReply = 45, CHANGES;
        TopicPurge = 46 => TopicPurgeReply = 47, CHANGES;
        DeletedTopicList = 94 => DeletedTopicListReply = 95, READS;
        Status = 48 => StatusReply = 49, READS;
        ClusterStatus = 50 => ClusterStatusReply = 51, READS;
        Operate = 52 => OperateReply = 53, READS if check_only is true;
        Space = 54 => SpaceReply = 55, READS if pause_cleaner is None;
        Health = 56 => HealthReply = 57, READS;
        SlowRequests = 58 => SlowRequestsReply = 59, READS;
        AccessChange = 60 => AccessChangeReply = 61, CHANGES;
        AccessDescribe = 62 => AccessDescribeReply = 63, READS;
        ClientList = 88 => ClientListReply = 89, READS;
        BucketStatus = 90 => BucketStatusReply = 91, READS;
        BucketOperate = 92 => BucketOperateReply = 93, CHANGES;
        MoveList = 78 => MoveListReply = 79, READS;
        MovePlan = 80 => MovePlanReply = 81, READS if check_only is true;
        MoveAdvance = 82 => MoveAdvanceReply = 83, CHANGES;
    }

    // A partition's leader handles these requests. Several requests in a family may have the same reply.
    families {
        /// Any request about stored records.
        Data: DataRequest {
            Fetch: Fetch = 18 => FetchReply, READS;
            Offsets: Offsets = 20 => OffsetsReply, READS;
            Watch: Watch = 24 => WatchReply, READS;
            DeleteRecords: DeleteRecords = 42 => DeleteRecordsReply, CHANGES;
        }
        /// Any reply about stored records, except an error.
        DataReply {
            Fetch: FetchReply = 19;
            Offsets: OffsetsReply = 21;
            Watch: WatchReply = 25;
            DeleteRecords: DeleteRecordsReply = 43;
        }

        /// Any request to a group's coordinator.
        Group: GroupRequest {
            Heartbeat: GroupHeartbeat = 64 => GroupHeartbeatReply, CHANGES;
            Commit: GroupCommit = 66 => GroupChanged, CHANGES;
            Reset: GroupReset = 67 => GroupChanged, CHANGES;
            Delete: GroupDelete = 68 => GroupChanged, CHANGES;
            Prune: GroupPrune = 77 => GroupChanged, CHANGES;
            RemoveMember: GroupRemoveMember = 76 => GroupChanged, CHANGES;
            Offsets: GroupOffsets = 70 => GroupOffsetsReply, READS;
            Describe: GroupDescribe = 72 => GroupDescribeReply, READS;
            List: GroupList = 74 => GroupListReply, READS;
        }
        /// Any reply from a group's coordinator, except an error.
        GroupReply {
            Heartbeat: GroupHeartbeatReply = 65;
            Changed: GroupChanged = 69;
            Offsets: GroupOffsetsReply = 71;
            Describe: GroupDescribeReply = 73;
            List: GroupListReply = 75;
        }

        /// Any request about a queue.
        Queue: QueueRequest {
            Fetch: QueueFetch = 96 => QueueFetchReply, CHANGES;
            Watch: QueueWatch = 98 => QueueFetchReply, READS;
            Configure: QueueConfigure = 99 => QueueDescribeReply, CHANGES;
            Delete: QueueDelete = 100 => QueueDescribeReply, CHANGES;
            Edit: QueueEdit = 103 => QueueDescribeReply, CHANGES;
            Describe: QueueDescribe = 101 => QueueDescribeReply, READS;
        }
        /// Any reply about a queue, except an error.
        QueueReply {
            Fetch: QueueFetchReply = 97;
            Describe: QueueDescribeReply = 102;
        }

        /// Any request about a transaction.
        Transaction: TransactionMessage {
            Init: TransactionInit = 112 => TransactionChanged, CHANGES;
            End: TransactionEnd = 113 => TransactionChanged, CHANGES;
            Abort: TransactionAbort = 114 => TransactionChanged, CHANGES;
            Write: TransactionWrite = 116 => TransactionChanged, CHANGES;
            List: TransactionList = 117 => TransactionListReply, READS;
            Producers: TransactionProducers = 119 => TransactionProducersReply, READS if abort is NO_PRODUCER;
        }
        /// Any reply about a transaction, except an error.
        TransactionReply {
            Changed: TransactionChanged = 115;
            List: TransactionListReply = 118;
            Producers: TransactionProducersReply = 120;
        }

        /// Any request that copies a moving partition. These go to a lane's leader, and are safe to repeat.
        Move: MoveRequest {
            Export: MoveExport = 84 => MoveExportReply, READS;
            Import: MoveImport = 86 => MoveImportReply, READS;
        }
        /// Any reply to a request that copies a moving partition, except an error.
        MoveReply {
            Export: MoveExportReply = 85;
            Import: MoveImportReply = 87;
        }
    }

    // Session, hot-path and inter-broker frames. Each is decoded separately.
    others {
        /// The first frame that a client sends.
        Hello = 1;
        /// The broker's reply to a `Hello`.
        HelloReply = 2;
        /// The reply to a failed request.
        Error = 3;
        /// A liveness probe. No control part.
        Ping = 4;
        /// The reply to a `Ping`. No control part.
        Pong = 5;
        /// The broker's next message in a login.
        AuthChallenge = 6;
        /// The client's response to an `AuthChallenge`.
        AuthResponse = 7;
        /// Starts another login on an open connection, to extend its lifetime.
        Reauthenticate = 8;
        /// Request to append a batch to a partition. The control part has a fixed layout.
        Produce = 16;
        /// Acknowledgment of an appended batch. The control part has a fixed layout.
        ProduceAck = 17;
        /// Asks whether a batch has arrived: a `Produce` with only the header of the batch.
        ProduceQuery = 22;
        /// A `Produce` that appends its batch only at an expected offset.
        ProduceAt = 23;
        /// A `ProduceQuery` that fences the batch if it has not arrived.
        ProduceFence = 26;
        /// The first frame between two brokers. The control part has a fixed layout.
        PeerHello = 128;
        /// The reply to a `PeerHello`. The control part has a fixed layout.
        PeerHelloReply = 129;
        /// A Raft message for the metadata group.
        PeerMetadata = 130;
        /// A lane replication message.
        PeerLane = 131;
        /// A report that a replica sends to the controller for an election. It describes the replica's log.
        PeerFence = 132;
        /// Request to change the metadata, sent to the controller.
        PeerChange = 133;
        /// Result of a requested change.
        PeerChangeReply = 134;
        /// Request for the controller's view of brokers and replicas.
        PeerSurvey = 135;
        /// The controller's view of brokers and replicas.
        PeerSurveyReply = 136;
        /// A broker's report about itself, for the health evaluation.
        PeerHealth = 137;
        /// A relayed client request for a partition that the receiver leads. The reply is an ordinary frame on the same
        /// connection.
        PeerRelay = 138;
        /// A message between a transaction coordinator and a lane.
        PeerTransaction = 139;
        /// Asks a lane to perform one step toward the cut for a restore point. Also used for the lane's reply.
        PeerCut = 140;
    }
}
