//! The map, problems, layout and measurements as a single HTML page, with no scripts or external resources.

use super::{Cell, Role, nodes, remarks};
use crate::capacity::Capacity;
use crate::host::{CoreKind, Host};
use crate::inspect::{self, Fact};
use crate::layout::Layout;
use crate::probe::{self, Section};
use crate::text;

/// Renders the page. `layout` includes its source text, because the comments there give the reasons for each setting.
pub fn render(
    host: &Host,
    layout: Option<(&Layout, &str)>,
    capacity: Option<&Capacity>,
    load: Option<Section>,
) -> String {
    let facts = inspect::facts(host, capacity);
    let mut body = element("h1", &host.title()) + &element("p", &inspect::summary(&facts));
    body += &map(host, layout.map(|it| it.0));
    body.extend(load.map(table));
    let (findings, others): (Vec<_>, Vec<_>) = facts.iter().partition(|fact| fact.is_finding());
    body += "<h2>Findings</h2>";
    body.extend(findings.into_iter().map(fact));
    body += &format!("<details><summary>{} other facts</summary>", others.len());
    body.extend(others.into_iter().map(fact));
    body += "</details>";
    body.extend(layout.map(|it| reasons(it.1)));
    body.extend(capacity.iter().flat_map(|it| probe::sections(host, it)).map(table));
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         {}<style>\n{}</style></head>\n<body>{body}</body></html>\n",
        element("title", &host.title()),
        include_str!("page.css")
    )
}

fn map(host: &Host, layout: Option<&Layout>) -> String {
    let mut html = String::from("<h2>Cores</h2>");
    let key =
        "Each box is a physical core. The tags “disk” and “net” show where interrupts arrive now.";
    html += &element("p", &format!("{key} {}", remarks(host, layout).join(" ")));
    html += "<div class=\"nodes\">";
    for node in nodes(host, layout) {
        html += &format!("<section>{}", element("h3", &node.title));
        for group in &node.groups {
            html += &format!(
                "<div class=\"cache\">{}<div class=\"cores\">",
                element("p", &unbroken(&group.title))
            );
            for siblings in &group.physical {
                html += &format!(
                    "<div class=\"physical\">{}</div>\n",
                    String::from_iter(siblings.iter().map(cell))
                );
            }
            html += "</div></div>";
        }
        html += "</section>";
    }
    html + "</div>"
}

fn cell(cell: &Cell) -> String {
    let mut html = format!("<div class=\"core {}\"><b>{}</b>", cell.roles[0].name(), cell.id);
    for (name, interrupts) in [("net", &cell.network), ("disk", &cell.disk)] {
        let lines = interrupts
            .iter()
            .map(|it| format!("{} {}: {}\n", it.number, it.name, text::count(it.count as f64)));
        if !interrupts.is_empty() {
            html += &format!("<i title=\"{}\">{name}</i>", escape(String::from_iter(lines).trim()));
        }
    }
    for role in &cell.roles {
        html += &match role {
            Role::Shard(number) => element("span", &format!("shard {number}")),
            Role::Pooled(number) => element("span", &format!("pool shard {number}")),
            _ => element("span", role.name()),
        };
    }
    if cell.kind == CoreKind::Efficiency {
        html += "<small>efficiency core</small>";
    }
    html + "</div>"
}

fn fact(fact: &Fact) -> String {
    let mut html = element("b", &fact.headline()) + &prose(fact.why);
    html.extend(fact.cost.iter().map(|cost| element("p", &format!("Measured: {cost}."))));
    html.extend(fact.cure.iter().map(|cure| match cure.strip_prefix("# ") {
        Some(advice) => prose(&format!("Cure: {advice}.")),
        None => element("code", cure),
    }));
    format!(
        "<div class=\"fact\"><span class=\"{0}\">{0}</span><div>{html}</div></div>\n",
        fact.grade.name()
    )
}

/// Shows each setting of a layout next to the comment above it.
fn reasons(layout: &str) -> String {
    let (mut html, mut comment) = (String::from("<h2>Layout</h2>"), String::new());
    // An indented line continues a list. The extra empty line terminates a trailing comment.
    for line in layout.replace("\n    ", " ").lines().chain([""]) {
        if let Some(words) = line.strip_prefix('#') {
            comment += words;
            continue;
        }
        let reason = prose(&std::mem::take(&mut comment));
        html += &match line.chars().next() {
            None => reason,
            Some('[') => reason + &element("h3", line),
            Some(_) => format!("<div class=\"setting\">{}{reason}</div>\n", element("code", line)),
        };
    }
    html
}

fn table(section: Section) -> String {
    let row = |tag, cells: &[String]| {
        format!("<tr>{}</tr>\n", String::from_iter(cells.iter().map(|it| element(tag, it))))
    };
    let rows = row("th", &section.header)
        + &String::from_iter(section.rows.iter().map(|it| row("td", it)));
    format!("{}<div class=\"scroll\"><table>{rows}</table></div>", element("h2", section.title))
}

/// A paragraph in which backticks mark code.
fn prose(text: &str) -> String {
    let parts = text
        .split('`')
        .enumerate()
        .map(|(index, part)| if index % 2 == 1 { element("code", part) } else { escape(part) });
    format!("<p>{}</p>", String::from_iter(parts))
}

/// Replaces the spaces inside each item of a title with non-breaking ones, so that lines wrap only between items.
fn unbroken(title: &str) -> String {
    title.split(" · ").map(|item| item.replace(' ', "\u{a0}")).collect::<Vec<_>>().join(" · ")
}

fn element(tag: &str, text: &str) -> String {
    format!("<{tag}>{}</{tag}>", escape(text))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
