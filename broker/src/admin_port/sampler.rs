//! A thread that adds the health reports to the time series once a second. It also expires idle scans, and supplies
//! this broker's group and queue backlogs for the reports. While nobody has the console open, this thread does the
//! console's only background work.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use corelog_admin::place::wall_ms;
use corelog_driver::PeriodicThread;
use corelog_health::activity::{BACKLOGS_MAX, Backlog, Backlogs};

use super::consumer_metrics::OwnConsumers;
use super::time_series::SLOT_MS;
use super::{Site, lock};

const INTERVAL: Duration = Duration::from_secs(1);

pub fn start(site: Arc<Site>) -> io::Result<PeriodicThread> {
    let mut rounds = 0u64;
    PeriodicThread::start("corelog-remote-log", INTERVAL, move || {
        rounds += 1;
        if let Ok(results) = site.monitor.results() {
            let brokers = results.evaluator.brokers.iter();
            let reports = brokers.filter_map(|(id, broker)| Some((*id, broker.current_report()?)));
            lock(&site.time_series).sample(wall_ms() as u64, reports);
        }
        if rounds.is_multiple_of(SLOT_MS / 1_000) {
            report_backlogs(&site);
        }
        site.scans.expire();
        INTERVAL
    })
}

fn report_backlogs(site: &Arc<Site>) {
    let own = OwnConsumers::cached(site);
    let Ok(mut results) = site.monitor.results() else { return };
    let mut backlogs = Backlogs::default();
    if let Some(own) = own {
        for ranked in own.groups.iter().take(BACKLOGS_MAX) {
            let Some(lag) = ranked.lag() else { continue };
            let backlog = Backlog { records: lag.records, seconds: lag.time.as_secs() };
            backlogs.groups.push((ranked.group.name.as_str().into(), backlog));
        }
        for sum in own.queues.queues.iter().take(BACKLOGS_MAX) {
            let Some(topic) = results.view.topic(&sum.topic) else { continue };
            let backlog = Backlog { records: sum.jobs.waiting, seconds: sum.jobs.overdue_seconds };
            backlogs.queues.push(((topic.id, sum.queue.as_str().into()), backlog));
        }
    }
    results.reporter.backlogs = backlogs;
}
