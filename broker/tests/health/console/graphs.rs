//! The graphs of a cluster under load, and drilling down from a slow moment to its cause.

use std::process::Command;
use std::time::Duration;

use crate::browser::{Browser, ENTER, LEFT};
use crate::cluster::{prepared, start, write_orders};
use crate::{load, run, until};

#[test]
fn pause_of_another_broker_shows_as_a_slow_moment_with_its_cause() {
    let (browser, mut brokers) = (Browser::start(), prepared::<3>());
    brokers[0]
        .set("CORES", format!("{0},{0}", corelog_tuning::allowed_cores()[0]))
        .set("RUNTIME_SHARE_CORES", true);
    // The pause must not trigger an election.
    brokers.iter_mut().for_each(|broker| _ = broker.set("CLUSTER_DETECT_MS", 10_000));
    let client = start(&mut brokers);
    let _load = load::start(&client);
    browser.open(brokers[0].admin);
    browser.click("Brokers");
    until(
        || browser.evaluate("document.querySelectorAll('.heat [data-level]:last-child').length"),
        |cores| *cores == 4,
    );
    browser.click("Shard 1");
    browser.sees("h1", "Broker 1, shard 1");
    browser.sees(".keys", "Busy");

    browser.click("Last hour");
    let leader = client
        .admin()
        .describe_topic("orders")
        .unwrap()
        .places
        .iter()
        .map(|place| place.broker.0)
        .max()
        .unwrap();
    let pid = brokers[leader as usize - 1].pid().to_string();
    // On a busy machine a single pause can go unrecorded, so it is repeated until a slow moment shows one.
    let pause_and_look = || {
        std::thread::scope(|scope| {
            let pause = scope.spawn(|| {
                for signal in ["-STOP", "-CONT"] {
                    std::thread::sleep(Duration::from_millis(1_500));
                    run(Command::new("kill").args([signal, &pid]));
                }
            });
            while !pause.is_finished() {
                write_orders(&client, b"steady");
            }
        });
        // Something else may have caused an even slower moment.
        browser.evaluate(
            "[...document.querySelectorAll('tbody tr')].find(row => row.textContent.includes(' sstolen core'))\
             ?.querySelector('a').getAttribute('href')",
        )
    };
    let moment = until(pause_and_look, serde_json::Value::is_string);
    for name in ["orders", "billing", "mails / default"] {
        browser.sees(".keys", name);
    }
    browser.check_page("graphs-under-load");
    browser.click_on(&format!("tbody a[href={moment}]"));
    browser.sees(".finding", "stolen core");
    browser.sees(".finding", &format!("on broker {leader}"));
    browser.sees(".command", "corelog why-slow --last");
    browser.check_page("moment");

    browser.visit("graphs");
    browser.sees(".keys", "Slowest");
    until(
        || browser.evaluate("/L/.test(document.querySelector('.plot .color-2').getAttribute('d'))"),
        |has_two_points| *has_two_points == true,
    );
    browser.evaluate("document.querySelector('.plot').focus()");
    let chosen = || {
        browser.evaluate("document.activeElement.ariaValueText").as_str().unwrap()[..8].to_owned()
    };
    let newest = chosen();
    browser.press(&LEFT.to_string());
    let earlier = chosen();
    assert_ne!(earlier, newest);
    browser.press(&ENTER.to_string());
    browser.sees("h1", "Causes at");

    browser.visit("group?name=billing");
    browser.sees(".chart", "Lag in time");
    browser.visit("queue?topic=mails&queue=default");
    browser.sees(".chart", "Age of the oldest due job");
    browser.click("mails.dead");
    browser.click_on("summary");
    browser.sees("details", "mailbox is full");
    let background = || browser.evaluate("getComputedStyle(document.body).backgroundColor");
    let light = background();
    browser.click("◐");
    assert_ne!(background(), light);
    browser.assert_no_script_errors();
}
