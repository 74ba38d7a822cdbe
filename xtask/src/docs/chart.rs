//! The chart of the speeds beside OCFS2 and GFS2.
//!
//! Its data is the table that `cargo xtask guests --compare` prints, as the page of measurements
//! has it. Each figure therefore stands once, and a test notices an outdated chart.

use crate::files::{read, write as write_file};
use crate::tools::{Failure, root};

const PAGE: &str = "docs/concepts/measurements.md";
const CHART: &str = "docs/pictures/speeds.svg";
const TABLE_HEAD: &str = "| operation | a second | vs. OCFS2 | vs. GFS2 |";

/// The layout, in pixels. The axis is logarithmic.
const WIDTH: f64 = 760.0;
const FIRST_ROW: f64 = 92.0;
const ROW_HEIGHT: f64 = 19.0;
const LABELS_END: f64 = 235.0;
const EQUAL_AT: f64 = 560.0;
const DECADE: f64 = 150.0;
/// The marks of the axis. A ratio beyond them is drawn at the nearest.
const MARKS: [f64; 7] = [0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0];

/// Outrider's rate in one workload, divided by those of the peers.
#[derive(Debug, PartialEq)]
struct Row<'a> {
    operation: &'a str,
    ocfs2: f64,
    gfs2: f64,
}

/// Writes the chart.
pub(super) fn write() -> Result<(), Failure> {
    let page = read(&root().join(PAGE))?;
    write_file(&root().join(CHART), draw(&parse(&page)?), 0o644)
}

fn parse(page: &str) -> Result<Vec<Row<'_>>, Failure> {
    let from_head = page.lines().skip_while(|line| !line.starts_with(TABLE_HEAD));
    let mut rows = Vec::new();
    for line in from_head.skip(2).take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ratio = |column: usize| {
            let ratio = cells.get(column).and_then(|cell| cell.parse().ok());
            ratio.ok_or_else(|| Failure(format!("{PAGE}: this row lacks a ratio: {line}")))
        };
        rows.push(Row { operation: cells[1], ocfs2: ratio(3)?, gfs2: ratio(4)? });
    }

    if rows.is_empty() {
        return Err(Failure(format!("{PAGE} has no table that begins with {TABLE_HEAD}")));
    }
    Ok(rows)
}

/// The horizontal position of a ratio.
fn position(ratio: f64) -> f64 {
    let shown = ratio.clamp(MARKS[0], MARKS[MARKS.len() - 1]);
    (EQUAL_AT + DECADE * shown.log10()).round()
}

fn text(x: f64, y: f64, anchor: &str, words: &str) -> String {
    let words = words.replace('&', "&amp;").replace('<', "&lt;");
    format!(r#"<text x="{x}" y="{y}" text-anchor="{anchor}">{words}</text>"#)
}

/// The peers' markers differ in shape too, for readers that cannot tell their colours apart.
fn ocfs2_marker(x: f64, y: f64) -> String {
    format!(r##"<circle cx="{x}" cy="{y}" r="5" fill="#0b66b2"/>"##)
}

fn gfs2_marker(x: f64, y: f64) -> String {
    format!(r##"<path d="M{x} {y}m0-6l6 6-6 6-6-6z" fill="#d9730d" fill-opacity=".85"/>"##)
}

/// The picture has its own background, so that it reads on a light and on a dark page.
fn draw(rows: &[Row<'_>]) -> String {
    let top = FIRST_ROW - ROW_HEIGHT / 2.0 - 2.5;
    let bottom = top + ROW_HEIGHT * rows.len() as f64 + 5.0;
    let height = bottom + 34.0;
    let title = "Outrider's speed, as a multiple of that of OCFS2 and GFS2";
    let font = r##"font-family="sans-serif" font-size="13" fill="#1f2328""##;
    let size = format!(r#"width="{WIDTH}" height="{height}""#);
    let view = format!(r#"viewBox="0 0 {WIDTH} {height}""#);
    let mut parts = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" {size} {view} {font}>"#),
        format!("<title>{title}</title>"),
        format!(r##"<rect {size} rx="8" fill="#f6f8fa"/>"##),
        format!(r#"<g font-weight="bold">{}</g>"#, text(WIDTH / 2.0, 26.0, "middle", title)),
        text(WIDTH / 2.0, 45.0, "middle", "two emulated guests on one disk; logarithmic scale"),
        ocfs2_marker(40.0, 66.0),
        text(50.0, 70.0, "start", "vs. OCFS2"),
        gfs2_marker(150.0, 66.0),
        text(160.0, 70.0, "start", "vs. GFS2"),
        text(EQUAL_AT - 10.0, 70.0, "end", "Outrider is slower"),
        text(EQUAL_AT + 10.0, 70.0, "start", "faster"),
    ];

    for mark in MARKS {
        let x = position(mark);
        let colour = if (x - EQUAL_AT).abs() < 0.5 { "#1f2328" } else { "#d0d7de" };
        parts.push(format!(r#"<path d="M{x} {top}V{bottom}" stroke="{colour}"/>"#));
        parts.push(text(x, bottom + 18.0, "middle", &mark.to_string()));
    }

    for (index, row) in rows.iter().enumerate() {
        let y = FIRST_ROW + ROW_HEIGHT * index as f64;
        let (start, end) = (LABELS_END + 8.0, position(f64::MAX));
        parts.push(format!(r##"<path d="M{start} {y}H{end}" stroke="#e4e8ec"/>"##));
        parts.push(text(LABELS_END, y + 4.0, "end", row.operation));
        parts.push(ocfs2_marker(position(row.ocfs2), y));
        parts.push(gfs2_marker(position(row.gfs2), y));
    }
    parts.join("\n") + "\n</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::{CHART, EQUAL_AT, PAGE, Row, TABLE_HEAD, draw, parse, position, read, root};

    #[test]
    fn chart_shows_the_figures_of_the_manual() {
        let page = read(&root().join(PAGE)).unwrap();
        let is_current = read(&root().join(CHART)).unwrap() == draw(&parse(&page).unwrap());
        assert!(is_current, "{CHART} is outdated: run cargo xtask docs");
    }

    #[test]
    fn table_is_read_with_or_without_its_costs() {
        let table = format!("{TABLE_HEAD} costs |\n|---|\n| stat | 9 | 0.50 | 2.00 | 1.0 |\n");
        assert_eq!(parse(&table).unwrap(), [Row { operation: "stat", ocfs2: 0.5, gfs2: 2.0 }]);
        assert!(parse(&table.replace("0.50", "-")).is_err() && parse("# No table").is_err());
        assert!(position(0.0) < position(0.5) && position(0.5) < EQUAL_AT);
    }
}
