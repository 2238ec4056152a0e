use crate::{Folder, assert_contains};

#[test]
fn terminal_map_shows_every_shard_in_straight_frames_at_two_widths() {
    for (machine, physical, shards) in [("laptop", 14, 6), ("arm-server", 128, 32)] {
        for width in [40, 120] {
            let folder = Folder::of(machine);
            folder.run(&format!("plan --host host.toml --shards {shards}"));
            let output =
                folder.command("map --host host.toml").env("COLUMNS", width.to_string()).output();
            let map = String::from_utf8(output.unwrap().stdout).unwrap();
            assert!(map.lines().all(|line| line.chars().count() <= width), "{map}");
            let frame: Vec<_> =
                map.lines().filter(|line| line.starts_with(['╭', '│', '╰'])).collect();
            assert!(frame.iter().all(|it| it.chars().count() == frame[0].chars().count()), "{map}");
            assert_eq!(map.matches('┌').count(), physical);
            assert_eq!(frame.concat().matches(" S").count(), shards);
        }
    }
    assert_contains(&Folder::of("laptop").run("map latency.toml --host host.toml"), "│ 12e IH d │");
}

#[test]
fn layout_may_have_settings_for_kafka_clients() {
    let folder = Folder::of("laptop");
    let without = folder.run("map latency.toml --host host.toml");
    let kafka = "[kafka]\nlisten = '0.0.0.0:19092'\nnodes = 'shards'\n\n[runtime]\n";
    folder.edit("latency.toml", "[runtime]\n", kafka);
    assert_eq!(folder.run("map latency.toml --host host.toml"), without);
}

#[test]
fn page_is_complete_self_contained_and_escaped() {
    let folder = Folder::of("numa-nvme");
    folder.edit("host.toml", "eth0-TxRx-0", "\"><script>");
    folder.run("map latency.toml --host host.toml --html page.html");
    let page = folder.read("page.html");
    assert_eq!(page.matches("class=\"core ").count(), 16);
    assert_eq!(page.matches("class=\"core shard").count(), 1);
    assert_eq!(page.matches("<div").count(), page.matches("</div>").count());
    for part in [
        "&quot;&gt;&lt;script&gt;",
        "L3\u{a0}20\u{a0}MiB",
        "cpupower",
        "Shards stay on node 0",
        "Durable writes",
    ] {
        assert_contains(&page, part);
    }
    for part in ["<script", "src=", "href=", "url(", "@import"] {
        assert!(!page.contains(part), "{part}");
    }
}
