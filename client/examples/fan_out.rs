//! Three readers that each get every record of `orders`: two groups, which remember their positions, and a consumer
//! without a group, which starts over on every run.

use std::fmt::Display;

use corelog::group::GroupConfig;
use corelog::{Builder, ConsumedRecord, Position};

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Builder::from_env().connect()?;
    client.admin().create_topic_if_missing("orders", 8)?;
    for group in ["billing", "shipping"] {
        let mut member = client.join(GroupConfig::new(group, ["orders"]))?;
        std::thread::spawn(move || {
            for order in member.iter_blocking() {
                show(group, order.as_deref());
                if let Ok(order) = order {
                    order.done();
                }
            }
        });
    }
    let mut dashboard = client.consumer();
    dashboard.subscribe("orders", Position::Beginning);
    dashboard.records().for_each(|order| show("dashboard", order.as_ref()));
    Ok(())
}

fn show(reader: &str, order: Result<&ConsumedRecord, impl Display>) {
    match order {
        Ok(order) => println!("{reader}: {}", order.value().unwrap_or_default().escape_ascii()),
        Err(error) => eprintln!("{reader}: {error}"),
    }
}
