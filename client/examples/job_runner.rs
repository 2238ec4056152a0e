//! Runs up to 32 jobs at a time, after `corelog queue create reports`. Ctrl-C lets the running jobs finish.

use std::time::Duration;

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = corelog::Builder::from_env().connect_async().await?;
        let runner = client.worker("reports").concurrency(32);
        let run = runner.run_until(tokio::signal::ctrl_c(), |job| async move {
            let name = str::from_utf8(job.value().unwrap_or_default())?; // An error retries the job.
            println!("began {name}");
            tokio::time::sleep(Duration::from_secs(1)).await;
            println!("finished {name}");
            Ok(())
        });
        Ok(run.await?)
    })
}
