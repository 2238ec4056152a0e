//! An async group member that survives outages. Ctrl-C commits its position, and hands over its partitions immediately.

use corelog::group::GroupConfig;

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = corelog::Builder::from_env().connect_async().await?;
        let mut member = client.join(GroupConfig::new("mailers", ["orders"]))?;
        let mut shutdown = std::pin::pin!(tokio::signal::ctrl_c());
        loop {
            tokio::select! {
                _ = &mut shutdown => return Ok(member.close().await?),
                order = member.recv() => match order {
                    Ok(order) => {
                        println!("mailed {}", String::from_utf8_lossy(order.value().unwrap_or_default()));
                        order.done();
                    }
                    Err(failure) if matches!(failure.error, corelog::Error::Unreachable { .. }) => {
                        eprintln!("still trying: {failure}")
                    }
                    Err(failure) => return Err(failure.into()),
                },
            }
        }
    })
}
