//! The client's `bank` example, which must apply each transfer exactly once.

use anyhow::{Result, ensure};
use corelog_rig::eventually;
use corelog_testhost::TestProcess;

use super::shell::Shell;

pub struct Bank {
    shell: Shell,
    mode: &'static str,
    worker: Option<TestProcess>,
    /// Transfers that must not be lost.
    promised: usize,
}

impl Bank {
    /// Opens one bank with a transactional id, and one with atomic writes.
    pub fn open_both(shell: &Shell) -> Result<[Self; 2]> {
        let mut banks = ["transactional", "atomic"].map(|mode| Self {
            shell: shell.clone(),
            mode,
            worker: None,
            promised: 0,
        });
        for bank in &mut banks {
            bank.send(10)?;
        }
        Ok(banks)
    }

    pub fn send(&mut self, transfers: usize) -> Result<()> {
        self.send_without_promise(transfers)?;
        self.promised += transfers;
        Ok(())
    }

    /// Sends transfers that the test's next fault may lose.
    pub fn send_without_promise(&mut self, transfers: usize) -> Result<()> {
        self.shell.retry(&format!("bank {} send {transfers}", self.mode))?;
        self.keep_worker()
    }

    /// Kills the worker, and starts a new one.
    pub fn replace_worker(&mut self) -> Result<()> {
        self.worker = None;
        self.keep_worker()
    }

    /// Waits until no transfer is left. Fails if one is lost, or applied twice.
    pub fn verify(&mut self) -> Result<()> {
        // The example's check also fails while transfers are pending.
        eventually(|| {
            self.keep_worker()?;
            self.shell.run(&format!("bank {} check", self.mode))
        })?;

        let transfers = self.shell.run(&format!("corelog consume {}.transfers", self.mode))?;
        let stored = transfers.lines().count();
        ensure!(stored >= self.promised, "only {stored} of {} transfers exist", self.promised);
        self.promised = stored;
        Ok(())
    }

    /// Keeps a worker running. A worker exits when it is fenced or hits an error, which can happen while a broker is
    /// down.
    fn keep_worker(&mut self) -> Result<()> {
        if let Some(worker) = &mut self.worker
            && worker.try_wait()?.is_none()
        {
            return Ok(());
        }
        self.worker = Some(self.shell.spawn(&format!("bank {} work", self.mode), "bank.log")?);
        Ok(())
    }
}
