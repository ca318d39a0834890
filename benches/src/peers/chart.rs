//! The SVG bar chart of Brickyard's ratios to the best peer.
//!
//! The axis is logarithmic. Each bar starts at ratio 1, so a win points right and a loss points left.

use super::report::number;
use super::results::Results;
use super::rows::{ROWS, Row};

const WIDTH: usize = 760;
const ROW_HEIGHT: usize = 18;
/// The space above the first row, for the title and the axis.
const TOP: usize = 64;
/// The right edges of the two text columns.
const LABEL_X: usize = 200;
const RATIO_X: usize = 245;
/// The position of ratio 1, and the distance from a ratio to its double.
const PARITY_X: f64 = 435.0;
const DOUBLING_WIDTH: f64 = 60.0;
/// A bar for a ratio outside this range ends at the first or the last grid line.
const GRID: [f64; 9] = [0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0];

const FASTER_COLOR: &str = "#2b7bba";
const SLOWER_COLOR: &str = "#e08214";

/// The chart of all rows that have a ratio.
pub fn svg(results: &Results) -> String {
    let rows = ROWS.iter().filter_map(|row| Some((row, results.ratio(row)?)));
    let bars: Vec<String> =
        rows.enumerate().map(|(index, (row, ratio))| bar(row, ratio, TOP + index * ROW_HEIGHT)).collect();
    let bottom = TOP + bars.len() * ROW_HEIGHT;
    let grid = GRID.map(|ratio| grid_line(ratio, bottom)).concat();
    let (bars, height) = (bars.concat(), bottom + 10);
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="12">
<rect width="{WIDTH}" height="{height}" fill="white"/>
<text x="10" y="20" font-size="14" font-weight="bold">Brickyard's speed as a multiple of the best peer's</text>
<text x="10" y="38" fill="{FASTER_COLOR}">faster</text>
<text x="60" y="38" fill="{SLOWER_COLOR}">slower</text>
{grid}{bars}</svg>
"#
    )
}

fn x_of(ratio: f64) -> f64 {
    (PARITY_X + ratio.clamp(GRID[0], GRID[GRID.len() - 1]).log2() * DOUBLING_WIDTH).round()
}

fn grid_line(ratio: f64, bottom: usize) -> String {
    let (x, label_y) = (x_of(ratio), TOP - 6);
    let color = if ratio == 1.0 { "gray" } else { "gainsboro" };
    format!(
        r#"<path d="M{x} {TOP}V{bottom}" stroke="{color}"/><text x="{x}" y="{label_y}" text-anchor="middle">{ratio}</text>
"#
    )
}

fn bar(row: &Row, ratio: f64, top: usize) -> String {
    let color = if ratio >= 1.0 { FASTER_COLOR } else { SLOWER_COLOR };
    let (left, width) = (x_of(ratio).min(PARITY_X), (x_of(ratio) - PARITY_X).abs().max(1.0));
    let (label, ratio, text_y, bar_y) = (row.label, number(ratio), top + 13, top + 3);
    format!(
        r#"<text x="{LABEL_X}" y="{text_y}" text-anchor="end">{label}</text>
<text x="{RATIO_X}" y="{text_y}" text-anchor="end">{ratio}</text>
<rect x="{left}" y="{bar_y}" width="{width}" height="12" fill="{color}"/>
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::system::Kind::{Brickyard, MooseFs};

    /// A loss extends left from ratio 1 and a win extends right, each in its own color.
    #[test]
    fn bars_start_at_parity() {
        let chart = |ours| svg(&Results::example(&[(Brickyard, "mkdir-1", ours), (MooseFs, "mkdir-1", 4.0)]));
        assert!(
            chart(2.0).contains(&format!(r#"x="375" y="67" width="60" height="12" fill="{SLOWER_COLOR}""#))
        );
        assert!(
            chart(16.0).contains(&format!(r#"x="435" y="67" width="120" height="12" fill="{FASTER_COLOR}""#))
        );
    }
}
