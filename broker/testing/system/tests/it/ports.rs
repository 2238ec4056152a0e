//! A secured cluster on three hosts, with clients on a fourth. Needs root, kcat, Python, Java 25 and Maven.

use anyhow::Result;

use crate::support::hosts::Hosts;
use crate::support::shell::Shell;
use crate::support::{in_folder, repository};

const SETTINGS: [(&str, &str); 3] = [
    ("CORELOG_DATA", "data"),
    ("CORELOG_FREE_BYTES_MIN", "0"),
    ("CORELOG_LOG_SEGMENT_BYTES", "8MiB"),
];

#[test]
fn three_kinds_of_client_need_only_the_file_from_user_add() -> Result<()> {
    in_folder(|folder| {
        let mut hosts = Hosts::new(folder, &SETTINGS)?;
        hosts.run_on(4, "corelogd init 10.0.0.1 10.0.0.2 10.0.0.3")?;
        hosts.log_in("4/admin.profile")?;
        for host in 1..=3 {
            hosts.launch(host, "corelogd --config ../4/cluster/corelogd.toml")?;
        }
        (1..=3).try_for_each(|host| hosts.await_service(host))?;

        let jars = hosts.operator.run(&format!(
            "cd '{}/broker/testing/kafka'
            python3 -B -c 'from judge import downloads; print(downloads.kafka())' | tail -n 1",
            repository().display()
        ))?;
        let mut client = Shell::on_host(&hosts.brokers, 3);
        client.set("CLASSPATH", jars.trim());

        let admin = "corelog --profile admin.profile";
        let rights = "--produce orders --consume orders --group 'shop*'";
        client.run(&format!(
            "{admin} topic create orders --partitions 3
            {admin} topic create salaries --partitions 3
            {admin} user add shop {rights} >shop.profile
            {admin} user add shop-kcat {rights} --format librdkafka >kcat.properties
            {admin} user add shop-java {rights} --format java >java.properties"
        ))?;

        let native = "corelog --profile shop.profile";
        let kcat = "kcat -F kcat.properties";
        let java = |tool: &str| {
            hosts.localize(&format!(
                "java -XX:TieredStopAtLevel=1 org.apache.kafka.tools.{tool} --topic orders \
                 --bootstrap-server 10.0.0.1:9092 --command-config java.properties"
            ))
        };
        client.run(&format!("seq 1 100 | {native} produce orders"))?;
        client.run(&format!("seq 101 200 | {kcat} -P -t orders"))?;
        client.run(&format!("seq 201 300 | {}", java("ConsoleProducer")))?;
        for reader in [
            format!("{native} consume orders"),
            format!("{kcat} -G shop-kcat -X auto.offset.reset=earliest -c 300 -q orders"),
            java("consumer.ConsoleConsumer --group shop-java --from-beginning --max-messages 300"),
        ] {
            client.run(&format!("{reader} | sort -n | diff - <(seq 300)"))?;
        }

        client.expect_refusal(&format!("{native} consume salaries"), "corelog grant")?;
        client.expect_refusal(&format!("{kcat} -C -e -t salaries"), "authorization failed")?;
        let stranger = hosts.localize("corelog --broker 10.0.0.1:7420 topic list");
        client.expect_refusal(&stranger, "profile")?;
        client.run(&format!("{admin} user delete shop"))?;
        client.expect_refusal(&format!("{native} topic list"), "login")
    })
}
