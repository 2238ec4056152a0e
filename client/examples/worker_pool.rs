//! A worker in a pool. Start as many as you like: they share the topic `orders`, take over from each other, and resume
//! where the pool left off.

use corelog::Builder;
use corelog::group::GroupConfig;

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Builder::from_env().connect()?;
    client.admin().create_topic_if_missing("orders", 8)?;
    let mut worker = client.join(GroupConfig::new("packers", ["orders"]))?;
    for order in worker.iter_blocking() {
        let order = order?;
        println!("packed {}", String::from_utf8_lossy(order.value().unwrap_or_default()));
        order.done();
    }
    Ok(())
}
