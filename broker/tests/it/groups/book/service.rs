//! The program from "An async service" in the client's README, which shows it in parts.

use std::time::Duration;

use anyhow::Result;
use corelog::group::{GroupConfig, GroupRecord};
use corelog::{AsyncClient, AsyncProducer, Builder, Error, Record};
use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Serialize, Deserialize)]
struct Order {
    id: u64,
    customer: String,
    apples: u32,
}

#[derive(Serialize, Deserialize)]
struct Invoice {
    order: u64,
    cents: u64,
}

async fn connect(builder: Builder) -> Result<AsyncClient> {
    let client = builder.name("billing").connect_async().await?;
    for topic in ["orders", "invoices", "bad-orders"] {
        client.admin().create_topic_if_missing(topic, 4).await?;
    }
    Ok(client)
}

#[derive(PartialEq, Debug)]
enum Placed {
    Yes,
    No,
    Unknown,
}

async fn place(producer: &AsyncProducer, order: &Order, deadline: Duration) -> Result<Placed> {
    let json = serde_json::to_vec(order)?;
    let record = Record::to("orders").key(&order.customer).value(&json).deadline(deadline);
    Ok(match producer.send_and_wait(&record).await {
        Ok(_) => Placed::Yes,
        Err(Error::OutcomeUnknown(pending)) => {
            let id = order.id;
            pending.on_resolved(move |outcome| println!("order {id} in the end: {outcome:?}"));
            Placed::Unknown
        }
        Err(_) => Placed::No,
    })
}

async fn bill(producer: &AsyncProducer, record: GroupRecord) -> Result<()> {
    let json = record.value().unwrap_or_default();
    if let Ok(order) = serde_json::from_slice::<Order>(json) {
        let invoice = Invoice { order: order.id, cents: 40 * u64::from(order.apples) };
        let invoice = serde_json::to_vec(&invoice)?;
        producer.send_and_wait(&Record::to("invoices").value(&invoice)).await?;
    } else {
        // A retry cannot help, and returning an error would block the service on this record forever.
        producer.send_and_wait(&Record::to("bad-orders").value(json)).await?;
    }
    record.done();
    Ok(())
}

async fn serve(client: AsyncClient, shutdown: impl Future) -> Result<()> {
    let producer = &client.producer();
    let mut orders = client.join(GroupConfig::new("billing", ["orders"]))?;
    let work = orders.by_ref().map(Ok).try_for_each_concurrent(32, |received| async move {
        match received {
            Ok(record) => bill(producer, record).await?,
            Err(outage) if outage.error.may_retry() => eprintln!("still trying: {outage}"),
            Err(failure) => return Err(failure.into()),
        }
        anyhow::Ok(())
    });

    let outcome = tokio::select! {
        outcome = work => outcome,
        _ = shutdown => Ok(()),
    };
    let closed = client.close().await;
    outcome.and(closed.map_err(Into::into))
}

#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<()> {
    tracing_subscriber::fmt::init();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let client = connect(Builder::from_env()).await?;

    let order = Order { id: 1, customer: "ada".into(), apples: 3 };
    println!("placed: {:?}", place(&client.producer(), &order, Duration::from_secs(1)).await?);

    let shutdown = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    serve(client, shutdown).await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use corelog::Position;
    use corelog::testing::TestBroker;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(120);

    #[tokio::test]
    async fn each_order_is_billed_although_the_service_stops_in_between() -> Result<()> {
        let broker = TestBroker::start()?;
        let builder = broker.client().close_timeout(PATIENCE);
        let shop = connect(builder.clone()).await?;
        for id in 0..200 {
            let order = Order { id, customer: format!("customer {id}"), apples: 3 };
            assert_eq!(place(&shop.producer(), &order, PATIENCE).await?, Placed::Yes);
        }

        let mut invoices = shop.consumer();
        invoices.subscribe("invoices", Position::Beginning);
        let mut billed = BTreeSet::new();
        for wanted in [50, 200] {
            let enough = async {
                while billed.len() < wanted {
                    let record = invoices.next().await.unwrap().unwrap();
                    let invoice: Invoice = serde_json::from_slice(record.value().unwrap()).unwrap();
                    billed.insert(invoice.order);
                }
            };
            serve(connect(builder.clone()).await?, tokio::time::timeout(PATIENCE, enough)).await?;
        }
        assert_eq!(billed.len(), 200);
        Ok(())
    }
}
