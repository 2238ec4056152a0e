//! Draws the map in box-drawing characters. Letters carry all the meaning, and colors only reinforce it.

use console::{Alignment, measure_text_width, pad_str, style};

use super::{Cell, Role, nodes, remarks};
use crate::host::{CoreKind, Host};
use crate::layout::Layout;
use crate::text;

/// Draws the map within the width of the terminal.
pub fn terminal(host: &Host, layout: Option<&Layout>) -> String {
    let (nodes, width) = (nodes(host, layout), text::width());
    let groups = || nodes.iter().flat_map(|node| &node.groups);
    let cells: Vec<&Cell> = groups().flat_map(|group| group.physical.iter().flatten()).collect();
    let widths = [0, 1, 2]
        .map(|part| cells.iter().map(|it| measure_text_width(&parts(it)[part])).max().unwrap_or(0));
    let box_width = measure_text_width(&label(cells[0], widths)) + 2;
    // Rows of equal length look tidier than full rows followed by a short one.
    let most = groups().map(|group| group.physical.len()).max().unwrap_or(1);
    let per_row = most.div_ceil(most.div_ceil(((width - 4) / box_width).max(1)));
    let titles = groups().map(|it| &it.title).chain(nodes.iter().map(|it| &it.title));
    let inner = titles
        .map(|it| measure_text_width(it))
        .fold(per_row * box_width, usize::max)
        .min(width - 4);

    let wrap = |line: &str, width| text::wrap(line, width, "", "");
    let mut lines = vec![wrap(&host.title(), width)];
    for node in &nodes {
        let mut body: Vec<_> = flow(node.title.split(" · "), " · ", inner)
            .iter()
            .map(|it| style(it).bold().to_string())
            .collect();
        for group in &node.groups {
            body.extend(flow(group.title.split(" · "), " · ", inner));
            for row in group.physical.chunks(per_row) {
                let height = row.iter().map(Vec::len).max().unwrap_or(0) + 2;
                let edge = "─".repeat(box_width - 2);
                let part = |siblings: &Vec<Cell>, line: usize| match line {
                    0 => format!("┌{edge}┐"),
                    _ if line <= siblings.len() => {
                        format!("│{}│", label(&siblings[line - 1], widths))
                    }
                    _ if line == siblings.len() + 1 => format!("└{edge}┘"),
                    _ => " ".repeat(box_width),
                };
                body.extend(
                    (0..height).map(|line| row.iter().map(|it| part(it, line)).collect::<String>()),
                );
            }
        }
        lines.push(format!("╭{}╮", "─".repeat(inner + 2)));
        lines.extend(
            body.iter().map(|it| format!("│ {} │", pad_str(it, inner, Alignment::Left, None))),
        );
        lines.push(format!("╰{}╯", "─".repeat(inner + 2)));
    }
    lines.extend(flow(legend(&cells).iter().map(String::as_str), "   ", inner + 4));
    lines.extend(remarks(host, layout).iter().map(|it| wrap(it, width)));
    lines.join("\n")
}

/// Fills lines with items, and never breaks an item.
fn flow<'a>(items: impl Iterator<Item = &'a str>, separator: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for item in items {
        match lines.last_mut() {
            Some(line) if measure_text_width(&format!("{line}{separator}{item}")) <= width => {
                line.extend([separator, item])
            }
            _ => lines.push(item.to_owned()),
        }
    }
    lines
}

/// The id, the roles and the interrupts of a core.
fn parts(cell: &Cell) -> [String; 3] {
    let mark = |applies, letter| if applies { letter } else { "" };
    [
        format!("{}{}", cell.id, mark(cell.kind == CoreKind::Efficiency, "e")),
        cell.roles.iter().copied().map(symbol).collect(),
        [mark(!cell.disk.is_empty(), "d"), mark(!cell.network.is_empty(), "n")].concat(),
    ]
}

fn label(cell: &Cell, widths: [usize; 3]) -> String {
    let columns = parts(cell).into_iter().zip(widths).filter(|(_, width)| *width > 0);
    columns.fold(" ".into(), |label, (part, width)| {
        format!("{label}{} ", pad_str(&part, width, Alignment::Left, None))
    })
}

fn symbol(role: Role) -> String {
    match role {
        Role::Shard(number) => style(format!("S{number}")).green().to_string(),
        Role::Pooled(number) => style(format!("P{number}")).green().bold().to_string(),
        Role::Interrupts => style("I").yellow().to_string(),
        Role::Housekeeping => style("H").cyan().to_string(),
        Role::Clients => style("C").magenta().to_string(),
        Role::Free => "·".into(),
        Role::Unusable => "x".into(),
    }
}

/// Returns the legend, which explains only the symbols that occur in the map.
fn legend(cells: &[&Cell]) -> Vec<String> {
    let mut items = vec!["box: physical core".to_owned()];
    for role in [
        Role::Shard(0),
        Role::Pooled(1),
        Role::Interrupts,
        Role::Housekeeping,
        Role::Clients,
        Role::Free,
        Role::Unusable,
    ] {
        if cells.iter().flat_map(|cell| &cell.roles).any(|it| it.name() == role.name()) {
            items.push(format!("{} {}", symbol(role), role.name()));
        }
    }
    let marks = [
        (cells.iter().any(|it| it.kind == CoreKind::Efficiency), "e efficiency core"),
        (cells.iter().any(|it| !it.disk.is_empty()), "d disk interrupts now"),
        (cells.iter().any(|it| !it.network.is_empty()), "n network interrupts now"),
    ];
    items.extend(marks.into_iter().filter(|(occurs, _)| *occurs).map(|(_, item)| item.to_owned()));
    items
}
