//! Transactions while their workers and brokers are being killed.

use anyhow::Result;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::faults::{Fault, Injector};

use crate::support::bank::Bank;
use crate::support::shell::Shell;
use crate::support::{corelogd, in_folder, scaled, seed};

#[test]
fn bank_applies_each_transfer_once() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 3, &base_config(2))?;
        let mut banks = Bank::open_both(&Shell::new(&brokers))?;
        let mut injector = Injector::new(seed());

        for round in 1..=scaled(10, 15, 200) {
            // The worker gets its jobs just before the kill, so that it is killed while working.
            let bank = &mut banks[round % 2];
            bank.send(50)?;
            injector.sleep(0..=300);
            if round % 5 == 0 {
                let at = injector.random.below(3) as usize;
                injector.inflict(&mut brokers, Fault::Kill, at)?;
            }
            bank.replace_worker()?;
            injector.sleep(1000..=1000);
        }

        banks.iter_mut().try_for_each(Bank::verify)?;
        brokers.check()
    })
}
