//! An async web service on one thread. `curl -X POST ADDRESS/orders/apples` publishes a record, and gets its response
//! once the record is durable. With a web framework, `publish` is the handler.

use corelog::{AsyncProducer, Builder, Record, Report};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let client = Builder::from_env().connect_async().await?;
        client.admin().create_topic_if_missing("orders", 8).await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        println!("listening on {}", listener.local_addr()?);
        loop {
            tokio::spawn(serve(listener.accept().await?.0, client.producer()));
        }
    })
}

async fn publish(producer: &AsyncProducer, order: &str) -> Result<Report, corelog::Error> {
    // The first await applies backpressure, and the second waits for the acknowledgment.
    producer.send(&Record::to("orders").value(order)).await?.await
}

async fn serve(mut socket: TcpStream, producer: AsyncProducer) -> std::io::Result<()> {
    let mut lines = BufReader::new((&mut socket).take(8 << 10)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
    let order = request.strip_prefix("POST /orders/").and_then(|rest| rest.split(' ').next());
    let (status, body) = match order {
        None => ("404 Not Found", "try POST /orders/apples".to_owned()),
        Some(order) => match publish(&producer, order).await {
            Ok(report) => ("201 Created", format!("stored in partition {}", report.partition)),
            Err(error) => ("503 Service Unavailable", error.to_string()),
        },
    };
    socket.write_all(format!("HTTP/1.0 {status}\r\n\r\n{body}\n").as_bytes()).await
}
