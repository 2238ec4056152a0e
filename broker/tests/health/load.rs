//! A light load on every feature that the metrics and the console show.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use corelog::group::{Commits, GroupConfig};
use corelog::queue::QueueConfig;
use corelog::{Client, Record};

/// Produces to `orders`, which the group `billing` reads. A queue on `mails` rejects every fourth job. The load stops
/// when the returned value is dropped.
pub fn start(client: &Client) -> Sender<()> {
    client.admin().create_topic("mails", 1).unwrap();
    let commits = Commits::Every(Duration::from_secs(3));
    let mut member = client
        .join(GroupConfig::new("billing", ["orders"]).assume_done_on_next_recv().commits(commits))
        .unwrap();
    let mut worker = client.queue(QueueConfig::new("mails")).unwrap();
    let (producer, (stop, stopped)) = (client.producer(), mpsc::channel());
    std::thread::spawn(move || {
        let rounds = (0u32..).take_while(|_| {
            stopped.recv_timeout(Duration::from_millis(800)) == Err(RecvTimeoutError::Timeout)
        });
        for round in rounds {
            let value = format!(r#"{{"order":{round},"items":["tea","cups"],"paid":true}}"#);
            _ = producer.send_and_forget(
                &Record::to("orders").key(&format!("customer-{}", round % 17)).value(&value),
            );
            if round.is_multiple_of(8) {
                _ = producer.send_and_forget(&Record::to("mails").value("ada@example.org"));
            }
            while let Ok(Some(_)) = member.recv_blocking(Duration::ZERO) {}
            if let Ok(Some(job)) = worker.recv_blocking(Duration::from_millis(20)) {
                drop(if job.record().offset.0.is_multiple_of(4) {
                    job.reject("mailbox is full")
                } else {
                    job.accept()
                });
            }
        }
    });
    stop
}
