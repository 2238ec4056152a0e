//! The victim's activities with Corelog's client, at its default settings.

use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow};
use corelog::group::GroupConfig;
use corelog::queue::QueueConfig;
use corelog::transaction::TransactionalConfig;
use corelog::{Client, Record};
use corelog_rig::kafka::{REQUEST_TIMEOUT, number_in};

use super::victim::{ADMIN_CLIENT_ID, Activity, CLIENT_ID, Kind, Operation, receive_until};

pub const ACTIVITIES: [Activity; 5] = [
    Activity { name: "native produce", kind: Kind::Produce, open: produce },
    Activity { name: "native group", kind: Kind::RoundTrip, open: read_in_group },
    Activity { name: "native transaction", kind: Kind::RoundTrip, open: commit_transactions },
    Activity { name: "native job", kind: Kind::RoundTrip, open: work_on_jobs },
    Activity { name: "native admin", kind: Kind::Command, open: administer },
];

fn connect(address: SocketAddr, name: &str) -> Result<Client> {
    Ok(Client::builder().address(address).name(name).connect()?)
}

fn send(client: &Client, topic: &str, number: u64) -> Result<()> {
    client.producer().send(&Record::to(topic).value(&number.to_le_bytes()))?.wait()?;
    Ok(())
}

fn produce(address: SocketAddr, topic: String) -> Result<Operation> {
    let client = connect(address, CLIENT_ID)?;
    Ok(Box::new(move |number| send(&client, &topic, number).map(|()| 0)))
}

fn read_in_group(address: SocketAddr, topic: String) -> Result<Operation> {
    let client = connect(address, CLIENT_ID)?;
    let mut member =
        client.join(GroupConfig::new(&topic, [topic.as_str()]).assume_done_on_next_recv())?;
    Ok(Box::new(move |number| {
        send(&client, &topic, number)?;
        let duplicates = receive_until(number, || {
            let record =
                member.recv_blocking(REQUEST_TIMEOUT)?.context("the member gets no record")?;
            Ok(vec![number_in(record.value())?])
        })?;
        member.commit().wait()?;
        Ok(duplicates)
    }))
}

fn commit_transactions(address: SocketAddr, topic: String) -> Result<Operation> {
    let mut producer =
        connect(address, CLIENT_ID)?.transactional(TransactionalConfig::new(&topic))?;
    Ok(Box::new(move |number| {
        let mut transaction = producer.begin();
        transaction.send(&Record::to(&topic).value(&number.to_le_bytes()))?;
        transaction.commit_blocking().map_err(|error| anyhow!("{error}"))?;
        Ok(0)
    }))
}

fn work_on_jobs(address: SocketAddr, topic: String) -> Result<Operation> {
    let client = connect(address, CLIENT_ID)?;
    let mut worker = client.queue(QueueConfig::new(&topic))?;
    Ok(Box::new(move |number| {
        send(&client, &topic, number)?;
        receive_until(number, || {
            let job = worker.recv_blocking(REQUEST_TIMEOUT)?.context("the worker gets no job")?;
            let received = number_in(job.value())?;
            job.accept().wait()?;
            Ok(vec![received])
        })
    }))
}

/// Creates the admin activity, which opens a new connection for each operation, as the CLI does.
fn administer(address: SocketAddr, prefix: String) -> Result<Operation> {
    Ok(Box::new(move |number| {
        let admin = connect(address, ADMIN_CLIENT_ID)?.admin();
        let topic = format!("{prefix}.{number}");
        admin.cluster()?;
        admin.list_groups()?;
        admin.create_topic(&topic, 1)?;
        admin.delete_and_purge_topic(&topic)?;
        Ok(0)
    }))
}
