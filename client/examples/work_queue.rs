//! A work queue with retries, a delay and dead letters. It sends four emails, and prints what happens to each.

use std::time::Duration;

use corelog::queue::{QueueConfig, headers};
use corelog::{Builder, Record};

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Builder::from_env().connect()?;
    client.admin().create_topic_if_missing("mails", 1)?;
    client.admin().create_topic_if_missing("mails.dead", 1)?;
    for address in ["ada@example.org", "no address", "bob@down.example"] {
        client.producer().send(&Record::to("mails").value(address))?.wait()?;
    }
    let later = Record::to("mails").value("eve@example.org").delay(Duration::from_millis(300));
    client.producer().send(&later)?.wait()?;

    let backoff = Duration::from_millis(50);
    let config = QueueConfig::new("mails").deliveries_max(3).backoff(backoff, backoff);
    // One of the four emails is delivered three times.
    for job in client.queue(config)?.iter_blocking().take(6) {
        let job = job?;
        let address = String::from_utf8_lossy(job.value().unwrap_or_default()).into_owned();
        match address.split_once('@') {
            None => job.reject("the address has no domain"),
            Some((_, "down.example")) => job.release(),
            Some(_) => {
                println!("sent to {address}");
                job.accept()
            }
        };
    }

    // Dead letters are records of an ordinary topic. `Admin::redrive` would send them back.
    for letter in client.queue(QueueConfig::new("mails.dead"))?.iter_blocking().take(2) {
        let letter = letter?;
        let header = |name| letter.record().header(name).unwrap_or_default();
        println!("dead letter {}: {}", header(headers::ORIGIN), header(headers::REASON));
        letter.accept();
    }
    Ok(())
}
