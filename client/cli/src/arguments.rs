//! Command-line arguments. The `///` comments on commands and options are their help texts.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use corelog::{Compression, Durability, Isolation};
use corelog_admin::place::Place;
use corelog_admin::units::{Text, disk, header, objective, partition, separator, span};

use crate::operation::Yes;

const EXAMPLES: &str = "\
Examples:
  corelog topic create orders --partitions 4  create a topic
  echo '3 apples' | corelog produce orders    store each line as a record
  corelog consume orders --follow             print all records, and new ones
  corelog cluster status                      show the problems of the cluster";

const COMMON: &str = "Options of all commands";

/// Command-line client for Corelog: topics, records, and cluster operations.
#[derive(Parser, Debug)]
#[command(name = "corelog", version)]
#[command(after_long_help = format!("{EXAMPLES}\n\n{}", crate::failure::EXIT_CODES))]
pub struct Arguments {
    /// Comma-separated addresses of one or more brokers in the cluster, which are tried in order. Default: the
    /// profile's addresses, or else 127.0.0.1:7420.
    #[arg(long, global = true, help_heading = COMMON, value_name = "HOST:PORT,...", env = "CORELOG_BROKER")]
    pub broker: Option<String>,
    /// File with the addresses of a secured cluster and a user's credentials, from `corelogd init` or `corelog user add`.
    #[arg(long, global = true, help_heading = COMMON, value_name = "FILE", env = "CORELOG_PROFILE")]
    pub profile: Option<PathBuf>,
    /// Use this cluster key to act as superuser instead of as the profile's user. This helps if a password is lost or
    /// there is no quorum.
    #[arg(long, global = true, help_heading = COMMON, value_name = "FILE")]
    pub cluster_key: Option<PathBuf>,
    /// Print JSON instead of text.
    #[arg(long, global = true, help_heading = COMMON)]
    pub json: bool,
    /// Timeout for one response, as in 500ms, 10s or 1m. Default 10s, and 30s for storing a record.
    #[arg(long, global = true, help_heading = COMMON, value_name = "TIME", value_parser = span)]
    pub timeout: Option<Duration>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create, list, describe, alter, trim, copy and delete topics.
    #[command(subcommand)]
    Topic(crate::topic::TopicCommand),
    Produce(Produce),
    Consume(Consume),
    /// List, describe, reset and delete consumer groups, and show their lag.
    ///
    /// `list` shows a group's kind: incremental, share, or for Kafka's classic protocol its protocol type, as in
    /// classic:connect. `describe` also shows subscribed topics that do not exist, and the offset at which members keep
    /// failing. `lag` warns if the group is waiting for an open transaction.
    #[command(subcommand)]
    Group(crate::group::GroupCommand),
    /// Send, receive and acknowledge the jobs of work queues, and manage queues and their dead letters.
    ///
    /// Dead letters go to the topic TOPIC.dead by default, which the broker creates when it is first needed. Read them with
    /// `consume`.
    #[command(subcommand)]
    Queue(crate::queue::QueueCommand),
    /// List, describe and abort transactions.
    #[command(subcommand)]
    Transaction(crate::transaction::TransactionCommand),
    Status(Status),
    Top(crate::top::Top),
    WhySlow(crate::why_slow::WhySlow),
    Clients(crate::clients::Clients),
    /// Show, pause or resume the cleaner, which reclaims disk space and compacts topics.
    Cleaner {
        #[arg(value_enum, default_value_t = CleanerAction::Status)]
        action: CleanerAction,
    },
    /// Show brokers and lanes. Change replicas and leaders without losing acknowledged records.
    ///
    /// A command that moves leaders or replicas returns when the change is complete, or has made no progress for
    /// --patience. Meanwhile, it shows the remaining bytes and time on stderr. A change that would leave a lane without a
    /// possible leader is rejected, and the error names the lane.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage tiered storage, which keeps old records and restore points in S3 or in a directory.
    ///
    /// `attach`, `checkpoint` and `verify` wait until the cluster has finished the work, and exit with 3 if --wait expires
    /// first. `verify` exits with 1 if damage remains that it cannot repair.
    #[command(subcommand)]
    Bucket(crate::bucket::BucketCommand),
    /// Add, list and delete the users of a secured cluster, and change their passwords.
    #[command(subcommand)]
    User(crate::access::UserCommand),
    /// Grant permissions to a user or a role.
    Grant(crate::access::Change),
    /// Revoke permissions given by `grant` or `user add`. This also applies to open connections.
    ///
    /// Removes exactly the rules that `grant` would add with the same options, and reports any that do not exist.
    /// Another rule may still allow the request, so check with `acl explain`.
    Revoke(crate::access::Change),
    /// List roles, and change their members.
    ///
    /// Three roles are built in: admin may do everything, monitor may describe everything, and operator may also run
    /// cluster operations.
    #[command(subcommand)]
    Role(crate::access::RoleCommand),
    /// List the ACL rules that allow and deny requests, and explain their decisions.
    #[command(subcommand)]
    Acl(crate::access::AclCommand),
    /// Limit the load of users and client ids, and the disk space of topics.
    #[command(subcommand)]
    Quota(crate::access::QuotaCommand),
    Audit(crate::audit::Audit),
    /// Print the completion script for a shell.
    ///
    /// For bash: corelog completion bash > ~/.local/share/bash-completion/completions/corelog
    Completion {
        shell: Shell,
    },
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum CleanerAction {
    /// Show the progress on each broker.
    Status,
    /// Stop rewriting segments on all brokers, until `resume` or a broker restart.
    Pause,
    /// Resume the cleaner on all brokers.
    Resume,
}

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Show the cluster's problems, and the next step for each. Exits with 9 if the cluster is degraded, and with 10 if
    /// it is critical.
    #[command(alias = "health")]
    Status {
        /// Also show all brokers and lanes: leaders, replicas, lag and load. JSON output always includes them.
        #[arg(long)]
        all: bool,
    },
    Pools(corelog_admin::cluster::ListPools),
    /// Make another broker the preferred leader of a lane, and transfer the leadership to it now.
    Transfer {
        #[command(flatten)]
        which: LaneSelector,
        /// New leader. It must have a replica of the lane.
        #[arg(long, value_name = "BROKER")]
        to: u32,
        #[command(flatten)]
        how: OperationOptions,
    },
    /// Reassign the replicas of a lane to other brokers, or move one replica to another disk.
    ///
    /// New replicas copy the lane before the old ones are removed. The leader must stay, and a quorum of the new
    /// replicas must already exist, so replace one replica at a time. A single-replica lane can move to any broker. To
    /// cancel, specify the current replicas or disk. To move partitions to another lane or core, use `corelog topic move`.
    Move {
        #[command(flatten)]
        which: LaneSelector,
        /// All brokers that will have a replica, with the preferred leader first. The number of replicas must stay the
        /// same.
        #[arg(
            long,
            value_name = "BROKERS",
            value_delimiter = ',',
            required_unless_present = "disk"
        )]
        replicas: Vec<u32>,
        /// Move the replica on the given broker to the given disk, as in 2/1.
        #[arg(long, value_name = "BROKER/DISK", value_parser = disk, conflicts_with = "replicas")]
        disk: Option<(u32, u16)>,
        #[command(flatten)]
        how: OperationOptions,
        #[command(flatten)]
        yes: Yes,
    },
    /// Set the replication factor of every lane, without downtime. Use it, for example, after growing from one broker
    /// to three.
    ///
    /// If interrupted, run it again to continue.
    Replicas {
        /// The replication factor: 1, 3, 5 or 7.
        #[arg(value_name = "COUNT")]
        count: u8,
        #[command(flatten)]
        how: PlanOptions,
        #[command(flatten)]
        yes: Yes,
    },
    /// Show or set the rate at which a replica is copied or erased. New records do not count toward the rate. A new
    /// rate also applies to copies in progress.
    CopyRate {
        /// Bytes per second for each lane, as in 50MiB. At least 64KiB.
        #[arg(value_name = "SIZE")]
        rate: Option<bytesize::ByteSize>,
        #[command(flatten)]
        how: OperationOptions,
    },
    /// Remove the data of all deleted topics from every file now. An erasure that is already running keeps its
    /// progress.
    Erase {
        /// Erase only these lanes, as in 1,4, and purge no deleted topics.
        #[arg(long, value_name = "LANES", value_delimiter = ',')]
        lanes: Vec<u32>,
        #[command(flatten)]
        how: OperationOptions,
        #[command(flatten)]
        yes: Yes,
    },
    /// Let the brokers use the formats of their current release, once all of them run it. This cannot be undone.
    Upgrade {
        #[command(flatten)]
        how: OperationOptions,
    },
    /// Transfer all leadership away from a broker, for example before maintenance. The broker leads nothing until it is
    /// undrained. Can also empty one disk.
    Drain {
        /// Broker number.
        #[arg(value_name = "BROKER")]
        number: u32,
        /// Instead, move all replicas from this disk to the broker's other disks. Replicas on a lost disk are rebuilt.
        /// --patience applies to each move. If interrupted, run the command again to continue.
        #[arg(long, value_name = "NUMBER", conflicts_with = "no_wait")]
        disk: Option<u16>,
        #[command(flatten)]
        how: OperationOptions,
    },
    /// Remove a broker permanently, whether it is alive or dead, after moving its replicas to other brokers.
    ///
    /// If interrupted, run it again to continue. A broker that has lost its disk does not need to be removed: start it
    /// with an empty data directory, and it copies its data back from the other brokers.
    Remove {
        /// Broker number.
        #[arg(value_name = "BROKER")]
        number: u32,
        /// Move the replicas to these brokers only. By default, each replica goes to the broker with the fewest
        /// replicas, and replicas are spread across racks.
        #[arg(long, value_name = "BROKERS", value_delimiter = ',')]
        onto: Vec<u32>,
        #[command(flatten)]
        how: PlanOptions,
        #[command(flatten)]
        yes: Yes,
    },
    /// Do a rolling restart: drain and restart one broker at a time, and wait for the cluster to be healthy between
    /// restarts.
    ///
    /// If interrupted, the command may leave a broker drained: see `corelog cluster undrain`.
    Restart {
        /// Numbers of the brokers to restart, in order. Default: all.
        #[arg(value_name = "BROKER")]
        numbers: Vec<u32>,
        /// Shell command that restarts a broker, as in 'ssh "$BROKER_HOST" systemctl restart corelogd'. The command
        /// also gets the variables BROKER_NUMBER and BROKER_ADDRESS. By default, you are asked to restart each broker
        /// by hand.
        #[arg(long, value_name = "COMMAND")]
        run: Option<String>,
        #[command(flatten)]
        how: PlanOptions,
    },
    /// Wait until a broker can stop without breaking the quorum of a lane or of the metadata. Changes nothing.
    ///
    /// For scripts and hooks that restart hosts. The exit code is 1 if a quorum still needs the broker after
    /// --patience.
    SafeToStop {
        /// Broker number.
        #[arg(value_name = "BROKER")]
        number: u32,
        /// Maximum time to wait.
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = span)]
        patience: Duration,
    },
    /// Spread replicas and leadership evenly over the brokers and their disks, for example after adding a broker.
    ///
    /// If interrupted, run it again to continue.
    Balance {
        #[command(flatten)]
        how: PlanOptions,
    },
    /// Show, pause or resume self-healing, which replaces dead brokers and disks, and gives new brokers their share of
    /// the load.
    #[command(subcommand)]
    Healing(crate::cluster::healing::HealingCommand),
    /// Allow a drained broker to lead again. Once the broker has been caught up for 5 s, it leads its preferred lanes
    /// again.
    Undrain {
        /// Broker number.
        #[arg(value_name = "BROKER")]
        number: u32,
        #[command(flatten)]
        how: OperationOptions,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct LaneSelector {
    /// Lane number.
    #[arg(long, value_name = "NUMBER")]
    pub lane: Option<u32>,
    /// Select the lane of this partition. The change applies to all partitions in the lane.
    #[arg(long, value_name = "TOPIC/NUMBER", value_parser = partition)]
    pub partition: Option<(String, u32)>,
}

/// Options of a cluster operation.
#[derive(Args, Clone, Copy, Debug)]
pub struct OperationOptions {
    /// Show what would change, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Return as soon as the operation has begun.
    #[arg(long, conflicts_with = "dry_run")]
    pub no_wait: bool,
    /// Maximum time without progress.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = span)]
    pub patience: Duration,
}

/// Options of a plan with several steps.
#[derive(Args, Debug)]
pub struct PlanOptions {
    /// Show the steps, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Maximum time without progress, for example while a broker is down.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = span)]
    pub patience: Duration,
}

impl From<OperationOptions> for PlanOptions {
    fn from(OperationOptions { dry_run, patience, .. }: OperationOptions) -> Self {
        Self { dry_run, patience }
    }
}

/// Send the lines of stdin or a file as records.
///
/// To copy a topic: corelog consume a --format json | corelog produce b --format json --keep-partition
#[derive(Args, Clone, Debug)]
pub struct Produce {
    /// Topic to send to. It must exist.
    pub topic: String,
    /// Read the lines from this file instead of stdin.
    #[arg(long, value_name = "PATH")]
    pub file: Option<PathBuf>,
    /// Input format. With json, the keys, values, headers and timestamps are taken from the input.
    #[arg(long, value_enum, default_value_t = Format::Plain)]
    pub format: Format,
    /// Text that ends a line, instead of a line feed. Escapes: \t, \n, \r, \0, \xFF.
    #[arg(long, value_name = "TEXT", value_parser = separator, allow_hyphen_values = true)]
    pub delimiter: Option<Text>,
    /// Send a key or value that equals this text as null. The text may be empty.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub null_value: Option<Text>,
    /// With --format json, send each record to the partition given in the input.
    #[arg(long, conflicts_with = "partition")]
    pub keep_partition: bool,
    /// Key of every record.
    #[arg(long, value_name = "TEXT", conflicts_with = "key_separator")]
    pub key: Option<Text>,
    /// Split each line at the first occurrence of this text into key and value. "\t" is a tab.
    #[arg(long, value_name = "TEXT", value_parser = separator)]
    pub key_separator: Option<Text>,
    /// Add this header to every record. Can be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    pub headers: Vec<(String, String)>,
    /// Send to this partition. By default, the partition is chosen by hashing the key, as in Kafka. If there is no key,
    /// the client picks a partition.
    #[arg(long, value_name = "NUMBER")]
    pub partition: Option<u32>,
    /// Durability level at which a record counts as stored: none, leader_memory, leader_durable, quorum_memory or
    /// quorum_durable.
    #[arg(long, default_value_t = Durability::QuorumDurable, value_name = "LEVEL")]
    pub durability: Durability,
    /// Compression of record batches: none, gzip, snappy, lz4 or zstd.
    #[arg(long, default_value_t = Compression::None, value_name = "CODEC")]
    pub compression: Compression,
    /// Target p99 latency, as in 5ms. A missed target is reported on stderr.
    #[arg(long, value_name = "TIME", value_parser = objective)]
    pub objective: Option<Duration>,
    /// Store the first line only if it gets this offset, the second only if it gets the next one, and so on. Stops at the
    /// first line that does not, with exit code 11 and the partition's end. Needs --partition or --key if the topic has
    /// several partitions.
    #[arg(long, value_name = "OFFSET", conflicts_with_all = ["keep_partition", "key_separator", "durability"])]
    pub expect_offset: Option<u64>,
    /// If a line gets no answer within --timeout, wait up to this much longer to find out whether it was stored.
    #[arg(long, value_name = "TIME", value_parser = span)]
    pub resolve: Option<Duration>,
    /// Print the partition and offset of each line.
    #[arg(long)]
    pub acks: bool,
}

/// Print the records of a topic.
///
/// Stops at the current end, unless --follow is given. Records of one partition are printed in order. With
/// --group, it stops when the group has reached that end.
#[derive(Args, Debug)]
pub struct Consume {
    /// Topic to read.
    pub topic: String,
    /// Read as a member of this consumer group: share the partitions, resume from the committed offsets, and commit
    /// what is printed. --from applies to partitions without a committed offset, and "end" then means the partition's
    /// end at the time the group started, so partitions that are added later are read from the beginning.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["partitions", "until"])]
    pub group: Option<String>,
    /// Be a static member, which gets the same partitions back immediately when restarted under this name within
    /// the session timeout.
    #[arg(long, value_name = "NAME", requires = "group")]
    pub instance: Option<String>,
    /// Time after which a frozen or unreachable member loses its partitions. Default: the broker's, 45s.
    #[arg(long, value_name = "TIME", value_parser = span, requires = "group")]
    pub session_timeout: Option<Duration>,
    /// Time after which a member whose connection has closed loses its partitions. Default: the broker's, 3s, or the
    /// session timeout for a static member.
    #[arg(long, value_name = "TIME", value_parser = span, requires = "group")]
    pub reconnect_grace: Option<Duration>,
    /// Read only this partition. Can be repeated.
    #[arg(long = "partition", value_name = "NUMBER")]
    pub partitions: Vec<u32>,
    /// Start position: beginning, end, offset:42 (or just 42), time:2026-01-31T12:00:00Z or time:-10m (ten minutes ago).
    /// A time selects the first record whose timestamp is at or after it. A time may have any UTC offset, as in +05:30. A
    /// time without an offset is local time.
    #[arg(long, default_value = "beginning", value_name = "POSITION", allow_hyphen_values = true)]
    pub from: Place,
    /// Stop before this position: end (the current one), or any position as for --from.
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    pub until: Option<Place>,
    /// Stop after this many records.
    #[arg(long, value_name = "COUNT")]
    pub count: Option<u64>,
    /// Wait for new records, until --until or --count is reached or Ctrl-C is pressed.
    #[arg(long, short)]
    pub follow: bool,
    /// Fetch from replicas in this rack if there are any, to save traffic between racks. Default: fetch from leaders.
    #[arg(long, value_name = "NAME")]
    pub rack: Option<String>,
    /// Output format. --json implies json.
    #[arg(long, value_enum, default_value_t = Format::Plain)]
    pub format: Format,
    /// Text to print after each record, instead of a line feed. The text may be empty. Escapes: \t, \n, \r, \0, \xFF.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub delimiter: Option<Text>,
    /// Text to print for a null key or value. Default: nothing, the same as for an empty one.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub null_value: Option<Text>,
    /// Fields to print before the value, separated by tabs, with --format plain.
    #[arg(long, value_delimiter = ',', value_name = "FIELDS")]
    pub with: Vec<Field>,
    /// Also print the records of open and aborted transactions. Without this option, reading stops at each partition's
    /// oldest open transaction.
    #[arg(long)]
    pub uncommitted: bool,
}

impl Consume {
    pub fn isolation(&self) -> Isolation {
        if self.uncommitted { Isolation::ReadUncommitted } else { Isolation::ReadCommitted }
    }
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// One value per line.
    Plain,
    /// One object per line, with all fields of a record. Lossless.
    Json,
    /// Exact bytes: the whole input is one record, and values are printed with nothing between them.
    Raw,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Field {
    Partition,
    Offset,
    /// Timestamp set by the producer.
    Timestamp,
    Key,
    Headers,
}

/// Show a broker's disk space, and the lanes, partitions, memory and commit latency of each of its shards.
#[derive(Args, Debug)]
pub struct Status {
    /// Show counters instead of the summary: all of them, or those whose names start with this prefix.
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = "")]
    pub counters: Option<String>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_accepts_the_command_definitions() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn negative_time_is_parsed_as_a_position_not_an_option() {
        let line = ["corelog", "consume", "t", "--from", "time:-10m", "--with", "key,offset"];
        let Command::Consume(consume) = Arguments::try_parse_from(line).unwrap().command else {
            panic!("another command");
        };
        assert!(matches!(consume.from, Place::Time(_)));
        assert_eq!(consume.with, [Field::Key, Field::Offset]);
    }
}
