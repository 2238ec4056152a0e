//! Tests of three replicas without a broker: disks tear and flip bits, the network loses, duplicates and reorders
//! messages, and the controller may act on any response that it has ever received.

mod chaos;
mod disk;
mod stories;
mod world;
