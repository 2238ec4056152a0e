//! Async request and reply. Servers share the requests through a queue. A request names its reply topic in a header,
//! and the reply carries the request's key.

use corelog::queue::QueueConfig;
use corelog::{AsyncClient, Builder, Header, Record};

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

async fn serve(client: AsyncClient) -> Outcome {
    let mut requests = client.queue(QueueConfig::new("shout"))?;
    loop {
        let request = requests.recv().await?;
        let (Some(topic), Some(id)) = (request.record().header("reply-to"), request.key()) else {
            request.reject("a request needs a key and the header reply-to");
            continue;
        };
        let answer = request.value().unwrap_or_default().to_ascii_uppercase();
        let reply = Record::to(topic).key(id).value(&answer);
        // The reply is durable before the request is accepted. A crash in between causes a duplicate reply.
        match async { client.producer().send(&reply).await?.await }.await {
            Ok(_) => request.accept(),
            Err(_) => request.release(),
        };
    }
}

async fn call(client: &AsyncClient) -> Outcome {
    let inbox = format!("replies-{}", std::process::id());
    client.admin().create_topic(&inbox, 1).await?;
    let mut replies = client.queue(QueueConfig::new(&inbox))?;
    let headers = [Header { name: "reply-to", value: Some(inbox.as_bytes()) }];
    for (id, text) in [("1", "hello"), ("2", "goodbye")] {
        client
            .producer()
            .send(&Record::to("shout").key(id).value(text).headers(&headers))
            .await?
            .await?;
        let mut reply = replies.recv().await?;
        while reply.key() != Some(id.as_bytes()) {
            reply.accept();
            reply = replies.recv().await?;
        }
        println!("{text} -> {}", String::from_utf8_lossy(reply.value().unwrap_or_default()));
        reply.accept();
    }
    replies.close().await?;
    Ok(client.admin().delete_and_purge_topic(&inbox).await?)
}

pub fn main() -> Outcome {
    tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
        let client = Builder::from_env().connect_async().await?;
        client.admin().create_topic_if_missing("shout", 2).await?;
        tokio::spawn(serve(client.clone()));
        call(&client).await
    })
}
