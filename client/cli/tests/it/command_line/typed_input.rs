//! Files as people save them, and names that must stay text.

use super::*;

#[test]
fn text_file_from_windows_gives_the_records_of_a_clean_one_unless_a_delimiter_is_named() {
    let Some(host) = Host::start() else { return };
    let records_of = |topic: &str, options: &[&str], input: &str| {
        host.ok(&["topic", "create", topic], "");
        host.ok(&[&["produce", topic], options].concat(), input);
        let printed = host.ok(&["consume", topic, "--format", "json"], "");
        let records = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        Value::from_iter(records.map(|record| json!([record["key"], record["value"]])))
    };

    let (keyed, input) =
        (["--key-separator", ":", "--null-value", ""], "\u{feff}anna:\r\nbert:2\r\n");
    assert_eq!(records_of("a", &keyed, input), json!([["anna", null], ["bert", "2"]]));
    assert_eq!(
        records_of("b", &[&keyed[..], &["--delimiter", r"\n"]].concat(), input),
        json!([["\u{feff}anna", "\r"], ["bert", "2\r"]])
    );
    assert_eq!(records_of("c", &["--format", "raw"], input), json!([[null, input]]));
    assert_eq!(
        records_of("d", &["--format", "json"], "\u{feff}{\"value\":\"x\"}\r\n"),
        json!([[null, "x"]])
    );

    for utf_16 in [&b"\xff\xfe\x2d\x4e"[..], b"a\0\n\0"] {
        let ran = host.feed(&["produce", "a"], utf_16);
        assert!(ran.code == Some(2) && ran.stderr.contains("UTF-16"), "{}", ran.stderr);
    }
}

#[test]
fn input_that_would_be_misread_is_refused_with_its_cause() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "a"], "");
    let json = ["produce", "a", "--format", "json"];
    for (arguments, input, cause) in [
        (&json[..2], "one\rtwo\r", "carriage return"),
        (&json, r#"{"value":"v","timestamp_ms":1799999999}"#, "milliseconds"),
        (&json, r#"{"value":"v","timestamp_ms":1799999999000000}"#, "milliseconds"),
        (&["produce", "a", "--file=~/records"], "", "instead of ~"),
    ] {
        let ran = host.feed(arguments, input.as_bytes());
        assert!(ran.code == Some(2) && ran.stderr.contains(cause), "{input}: {}", ran.stderr);
    }

    host.ok(&json[..2], "\u{feff}");
    host.ok(&json, r#"{"value":"exported","timestamp_ms":1799999999,"offset":7}"#);
    assert_eq!(host.ok(&["consume", "a"], ""), "exported\n");
}

#[test]
fn name_of_a_group_is_quoted_in_advice_and_cannot_control_the_terminal() {
    let Some(host) = Host::start() else { return };
    host.ok(&["topic", "create", "orders"], "");
    host.ok(&["produce", "orders"], "pear\n");
    for (group, word) in
        [("app$(touch ran)", "'app$(touch ran)'"), ("red\x1b[31m", r"$'red\x1b[31m'")]
    {
        let mut member =
            host.command(&["consume", "orders", "--follow", "--group", group]).spawn().unwrap();
        lines(&mut member, 1);
        let ran = host.run(&["group", "reset", group, "orders", "--to", "beginning", "--yes"]);
        member.kill().unwrap();
        member.wait().unwrap();

        assert!(ran.stderr.contains(&format!("`corelog group describe {word}`")), "{}", ran.stderr);
        assert!(!ran.stderr.contains('\x1b'), "{}", ran.stderr);
    }
}
