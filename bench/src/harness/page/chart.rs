//! SVG line charts. A chart is 380 pixels wide, which is the width of a phone or a third of a wide window. At that
//! width, the chart's text is about the same size as the page's text.

use std::fmt::Write;

use super::axis::Axis;
use super::escape;

pub const WIDTH: f64 = 380.0;
const HEIGHT: f64 = 250.0;
const LEFT: f64 = 58.0;
const RIGHT: f64 = 12.0;
const TOP: f64 = 16.0;
const BOTTOM: f64 = 42.0;

pub struct Line {
    pub name: String,
    /// Index into the palette of the style sheet.
    pub color: usize,
    pub is_dashed: bool,
    pub points: Vec<(f64, f64)>,
}

/// A labeled range of the x axis, such as the time of a fault.
pub struct Band {
    pub name: &'static str,
    pub from: f64,
    pub to: f64,
}

pub struct Chart {
    pub title: String,
    /// Explains how to read the chart.
    pub note: String,
    pub x: Axis,
    pub y: Axis,
    pub lines: Vec<Line>,
}

impl Chart {
    pub fn render(&self) -> String {
        self.render_with(&[])
    }

    pub fn render_with(&self, bands: &[Band]) -> String {
        let mut svg = String::new();
        let x = |value: f64| LEFT + self.x.position(value) * (WIDTH - LEFT - RIGHT);
        let y = |value: f64| HEIGHT - BOTTOM - self.y.position(value) * (HEIGHT - TOP - BOTTOM);
        let (bottom, right) = (HEIGHT - BOTTOM, WIDTH - RIGHT);
        for (value, text) in &self.y.ticks {
            let at = y(*value);
            let _ = write!(svg, "<path class=\"grid\" d=\"M{LEFT} {at:.1}H{right}\"/>");
            svg += &label(LEFT - 6.0, at + 4.0, "end", text);
        }
        // Skip labels that would overlap.
        let widest = self.x.ticks.iter().map(|(_, text)| text.chars().count()).max().unwrap_or(1);
        let room = ((right - LEFT) / (widest as f64 * 6.5 + 8.0)).max(1.0);
        let every = (self.x.ticks.len() as f64 / room).ceil().max(1.0) as usize;
        for (value, text) in self.x.ticks.iter().step_by(every) {
            let at = x(*value);
            let _ = write!(svg, "<path class=\"grid\" d=\"M{at:.1} {TOP}V{bottom}\"/>");
            svg += &label(at, bottom + 15.0, "middle", text);
        }
        svg += &label(f64::midpoint(LEFT, right), HEIGHT - 6.0, "middle", self.x.label);
        let mut previous_name = "";
        for Band { name, from, to } in bands {
            let left = x(*from).min(right);
            let (width, height) = ((x(*to).min(right) - left).max(2.0), bottom - TOP);
            svg += &format!(
                r#"<rect class="band" x="{left:.1}" y="{TOP}" width="{width:.1}" height="{height}"/>"#
            );
            // The labels of repeated faults would overlap.
            if std::mem::replace(&mut previous_name, name) != *name {
                svg += &label((left + width / 2.0).min(right - 30.0), TOP - 4.0, "middle", name);
            }
        }
        for line in &self.lines {
            let mut path = String::new();
            for (index, (across, up)) in line.points.iter().enumerate() {
                let command = if index == 0 { 'M' } else { 'L' };
                let _ = write!(path, "{command}{:.1} {:.1}", x(*across), y(*up));
            }
            let dashed = if line.is_dashed { " dashed" } else { "" };
            let color = format!("var(--c{})", line.color);
            if let [(across, up)] = line.points[..] {
                let (x, y) = (x(across), y(up));
                svg += &format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="4" fill="{color}"/>"#);
            }
            svg += &format!(r#"<path class="curve{dashed}" stroke="{color}" d="{path}"/>"#);
        }
        let key = self.lines.iter().map(|line| (line.color, line.name.as_str()));
        figure(&self.title, &self.note, HEIGHT, &svg, &key_of(key))
    }
}

/// A text label in a drawing. `anchor` says which part of the text is at `x`.
pub fn label(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{}</text>"#, escape(text))
}

/// A drawing with its caption above and its legend below.
pub fn figure(title: &str, note: &str, height: f64, drawing: &str, key: &str) -> String {
    let (title, note) = (escape(title), escape(note));
    format!(
        "<figure><figcaption>{title}<small>{note}</small></figcaption>\
         <svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{title}\">{drawing}</svg>{key}</figure>"
    )
}

/// The legend: colors and names.
pub fn key_of<'a>(entries: impl Iterator<Item = (usize, &'a str)>) -> String {
    let mut html = String::from("<div class=\"key\">");
    for (color, name) in entries {
        let name = escape(name);
        html += &format!(r#"<span><i style="background:var(--c{color})"></i>{name}</span>"#);
    }
    html + "</div>"
}
