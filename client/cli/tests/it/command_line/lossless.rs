//! Unusual data, sizes and times through the command line.

use corelog::{Client, Header, Position, Record};

use super::*;

fn host_with(topics: &[&str]) -> Option<Host> {
    let host = Host::start()?;
    topics.iter().for_each(|topic| _ = host.ok(&["topic", "create", topic], ""));
    Some(host)
}

#[test]
fn json_pipe_copies_ten_thousand_odd_records_field_by_field() {
    let Some(host) = Host::start() else { return };
    let client = Client::builder().address(&host.address).connect().unwrap();
    let all: Vec<u8> = (0..=255).collect();
    let texts = ["", "null", "a\nb\r\n", "\0", "\"\\u0000\\", "тема 🦀\u{2028}\u{feff}", " /wA= "];
    let mut bytes = vec![None, Some(&all[..]), Some(&all[..128]), Some(b"\xed\xa0\x80")];
    bytes.extend(texts.map(|text| Some(text.as_bytes())));
    let times = [0, -1, 1, i64::MIN, i64::MAX, (1 << 53) + 1, 1_700_000_000_000];
    let headers: Vec<Header<'_>> =
        (0..77).map(|at| Header { name: texts[at / 2 % 7], value: bytes[at % 11] }).collect();
    let record = |at: usize| {
        let mut record = Record::to("a").partition(at as u32 % 3).timestamp_ms(times[at / 121 % 7]);
        record.key = bytes[at % 11];
        record.value = bytes[at / 11 % 11];
        record.headers(&headers[at % 73..][..at % 5])
    };
    for topic in ["a", "b"] {
        client.admin().create_topic(topic, 3).unwrap();
    }
    (0..10_000).for_each(|at| client.producer().send_and_forget(&record(at)).unwrap());
    client.producer().flush().unwrap();

    let mut export = host.command(&["consume", "a", "--format", "json"]).spawn().unwrap();
    let mut import = host.command(&["produce", "b", "--format", "json", "--keep-partition"]);
    let imported = import.stdin(export.stdout.take().unwrap()).output().unwrap();
    assert!(imported.stdout.starts_with(b"10,000 records"), "{imported:?}");
    assert!(export.wait().unwrap().success());

    let (mut consumer, mut compared) = (client.consumer(), 0);
    (0..3).for_each(|partition| consumer.assign("b", partition, Position::Beginning));
    while compared < 10_000 {
        let batch = consumer.poll(PATIENCE).unwrap().unwrap();
        for copy in batch.records() {
            let sent = record(copy.offset.0 as usize * 3 + batch.partition as usize);
            assert_eq!(
                (copy.key, copy.value, Some(copy.timestamp_ms)),
                (sent.key, sent.value, sent.timestamp_ms)
            );
            assert_eq!(copy.headers.collect::<Vec<_>>(), sent.headers);
            compared += 1;
        }
    }
}

#[test]
fn json_that_is_no_record_is_refused_with_its_line() {
    let Some(host) = host_with(&["t"]) else { return };
    for line in
        ["{}", "text", r#"{"value":1}"#, r#"{"value":"","kee":""}"#, r#"{"value_base64":"!"}"#]
    {
        let ran = host.feed(&["produce", "t", "--format", "json"], format!("\n{line}").as_bytes());
        assert!(
            ran.code == Some(2) && ran.stderr.contains("line 2 is not a record"),
            "{}",
            ran.stderr
        );
    }
}

#[test]
fn file_is_one_record_and_comes_back_exactly() {
    let Some(host) = host_with(&["t"]) else { return };
    let file: Vec<u8> = (0..=255).chain(*b"\n").collect();
    for input in [&file[..], b""] {
        assert!(
            host.feed(&["produce", "t", "--format", "raw"], input).stdout.starts_with("1 record ")
        );
    }
    assert_eq!(host.command(&["consume", "t", "--format", "raw"]).output().unwrap().stdout, file);
}

#[test]
fn delimiters_null_repeated_headers_and_carriage_returns_are_kept() {
    let Some(host) = host_with(&["t"]) else { return };
    let ok = |line: &str, input| host.ok(&line.split(' ').collect::<Vec<_>>(), input);
    ok("produce t --key-separator : --null-value NULL --delimiter ;;", "a:1\n;2;;b:NULL;;NULL:");
    ok(r"produce t --key k --header a=1 --header b=2 --header a= --delimiter \n", "v\r\n");
    let printed = ok(r"consume t --with key,headers --null-value ~ --delimiter \0", "");
    assert_eq!(printed, "a\t\t1\n;2\0b\t\t~\0~\t\t\0k\ta=1,b=2,a=\tv\r\0");
}

#[test]
fn large_record_names_the_limit_or_fits_compressed() {
    let Some(host) = host_with(&["t"]) else { return };
    let line = "x".repeat(1_500_000) + "\n";
    let ran = host.feed(&["produce", "t"], line.as_bytes());
    for part in ["line 1", "accepts 1048560", "`network.frame_bytes_max`"] {
        assert!(ran.code == Some(6) && ran.stderr.contains(part), "{}", ran.stderr);
    }
    host.ok(&["produce", "t", "--compression", "zstd"], &line);
    assert!(host.ok(&["consume", "t"], "") == line);
}

#[test]
fn smallest_segments_take_any_number_of_short_lines() {
    let Some(host) = Host::with_segments(64 << 10) else { return };
    host.ok(&["topic", "create", "t"], "");
    let lines: String = (0..100_000).map(|number| format!("{number}\n")).collect();
    host.ok(&["produce", "t"], &lines);
    assert!(host.ok(&["consume", "t"], "") == lines);
}

#[test]
fn time_has_its_offset_or_is_local_and_a_future_one_is_the_end() {
    let Some(host) = host_with(&["t"]) else { return };
    host.ok(&["produce", "t"], "a\n");
    let utc = jiff::Timestamp::now().strftime("%FT%T").to_string();
    for (offset, zone, expected) in [
        ("+05:30", "WEST8", "a\n"),
        ("-08:00", "EAST-5", ""),
        ("", "EAST-5", "a\n"),
        ("", "WEST8", ""),
    ] {
        let mut command = host.command(&["consume", "t", "--from", &format!("time:{utc}{offset}")]);
        command.env("TZ", zone);
        let ran = feed(command, b"");
        assert_eq!(
            (ran.code, &*ran.stdout),
            (Some(0), expected),
            "{offset} {zone}: {}",
            ran.stderr
        );
    }
}

#[test]
fn consume_ends_although_more_records_arrive() {
    let Some(host) = host_with(&["t"]) else { return };
    // More than a pipe holds, so the command blocks partway through.
    let lines = "record\n".repeat(50_000);
    host.ok(&["produce", "t"], &lines);
    let mut child = host.command(&["consume", "t"]).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    host.ok(&["produce", "t"], "late\n");
    assert_eq!(child.wait_with_output().unwrap().stdout.len(), lines.len() - 1);
}

#[test]
fn similar_names_are_different_topics_and_a_producer_outlives_its_topic() {
    let Some(host) = host_with(&["a.b", "a_b", "A.B", "..."]) else { return };
    let client = Client::builder().address(&host.address).connect().unwrap();
    for _ in 0..2 {
        client.producer().send(&Record::to("a.b").value("v")).unwrap().wait().unwrap();
        assert_eq!(["a.b", "a_b", "A.B"].map(|it| host.ok(&["consume", it], "")), ["v\n", "", ""]);
        host.ok(&["topic", "delete", "a.b", "--yes"], "");
        host.ok(&["topic", "create", "a.b"], "");
    }
}
