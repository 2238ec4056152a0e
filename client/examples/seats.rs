//! Books a seat at most once, however many processes run this program: `seats 12A ada`. It needs a topic from
//! `corelog topic create seats --retention forever`. It keeps trying through any outage, so a service should also begin
//! a shutdown on SIGTERM.

use std::collections::HashMap;
use std::time::Duration;

use corelog::{Builder, Client, Consumer, Error, Offset, Position, Producer, Record, Resolution};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// One writer's view of the topic `seats`, in which each record books the seat in its key.
pub struct Seats {
    producer: Producer,
    consumer: Consumer,
    holders: HashMap<Vec<u8>, Vec<u8>>,
    /// `holders` reflects all records below this offset.
    end: Offset,
}

impl Seats {
    pub fn open(client: &Client) -> Self {
        let mut consumer = client.consumer();
        consumer.assign("seats", 0, Position::Beginning);
        Self { producer: client.producer(), consumer, holders: HashMap::new(), end: Offset(0) }
    }

    /// Returns whether the customer has got the seat.
    pub fn book(&mut self, seat: &str, customer: &str) -> Result<bool> {
        loop {
            if let Some(holder) = self.holders.get(seat.as_bytes()) {
                return Ok(holder == customer.as_bytes());
            }

            // The seat is free as of `self.end`. The booking is stored only if nothing has happened since.
            let booking = Record::to("seats").key(seat).value(customer).expect_offset(self.end);
            match self.producer.send(&booking)?.wait() {
                Ok(_) => self.on_booked(seat, customer),
                Err(Error::OffsetMismatch { end, .. }) if end > self.end => self.read_up_to(end)?,
                Err(Error::OutcomeUnknown(pending)) => match pending.wait() {
                    Resolution::Stored(_) => self.on_booked(seat, customer),
                    Resolution::NeverStored => {}
                    Resolution::Indeterminate(error) => return Err(error.into()),
                },
                Err(outage) if outage.may_retry() => eprintln!("still trying: {outage}"),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn on_booked(&mut self, seat: &str, customer: &str) {
        self.holders.insert(seat.into(), customer.into());
        self.end = self.end.advance(1);
    }

    fn read_up_to(&mut self, end: Offset) -> Result<()> {
        while self.end < end {
            let batch = match self.consumer.poll(Duration::MAX) {
                Ok(Some(batch)) => batch,
                Err(failure) if !failure.error.may_retry() => return Err(failure.into()),
                _ => continue,
            };
            for record in batch.records() {
                let (seat, customer) =
                    (record.key.unwrap_or_default(), record.value.unwrap_or_default());
                self.holders.insert(seat.into(), customer.into());
            }
            self.end = batch.end_offset;
        }
        Ok(())
    }
}

pub fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, seat, customer] = &arguments[..] else {
        return Err("usage: seats SEAT CUSTOMER".into());
    };

    let client = Builder::from_env().connect()?;
    match Seats::open(&client).book(seat, customer)? {
        true => println!("{customer} has seat {seat}"),
        false => println!("seat {seat} is taken"),
    }
    Ok(client.close()?)
}
