//! Draws the ratios of speed as SVG: a line for each measurement, with a mark for each rival on a logarithmic axis.

use std::collections::BTreeSet;
use std::fmt;

use knot_measure::number;

use crate::report::{Column, Ratio, Table};
use crate::system::System;

const WIDTH_PX: f64 = 900.0;
const MARGIN_PX: f64 = 12.0;
const LINE_PX: f64 = 17.0;
const LEGEND_ENTRY_PX: f64 = 110.0;
const AXIS_LEFT_PX: f64 = 360.0;
const AXIS_RIGHT_PX: f64 = 730.0;
/// The width of a ratio in digits. They follow the axis.
const FIGURE_PX: f64 = 52.0;
/// The lines of the caption and the legend.
const HEAD_LINES: f64 = 2.0;

/// A chart whose `Display` is an SVG file.
pub(crate) struct Chart<'a> {
    lines: Vec<Line<'a>>,
    rivals: BTreeSet<Column>,
    /// The ends of the axis, as powers of ten.
    exponent_min: i32,
    exponent_max: i32,
}

enum Line<'a> {
    Blank,
    /// The title of a table, and the labels of the axis.
    Title(&'a str),
    /// The ratios of one row to all its rivals.
    Row(Vec<Ratio<'a>>),
}

impl<'a> Chart<'a> {
    pub(crate) fn new(tables: &'a [Table]) -> Self {
        let mut chart = Self { lines: Vec::new(), rivals: BTreeSet::new(), exponent_min: -1, exponent_max: 1 };
        for table in tables {
            let ratios: Vec<_> = table.ratios().into_iter().filter(|ratio| ratio.is_speed).collect();
            let Some(first) = ratios.first() else { continue };

            chart.lines.extend([Line::Blank, Line::Title(first.table)]);
            chart.lines.extend(ratios.chunk_by(|one, other| one.row == other.row).map(|row| Line::Row(row.to_vec())));
            for ratio in ratios {
                chart.rivals.insert(ratio.rival);
                chart.extend_axis(ratio.value.log10());
            }
        }
        chart
    }

    fn extend_axis(&mut self, exponent: f64) {
        while exponent < f64::from(self.exponent_min) {
            self.exponent_min -= 1;
        }
        while exponent > f64::from(self.exponent_max) {
            self.exponent_max += 1;
        }
    }

    /// The position of the ratio with this logarithm.
    fn x_px(&self, exponent: f64) -> f64 {
        let share = (exponent - f64::from(self.exponent_min)) / f64::from(self.exponent_max - self.exponent_min);
        (AXIS_LEFT_PX + share * (AXIS_RIGHT_PX - AXIS_LEFT_PX)).round()
    }

    fn write_head(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let caption = "knot's speed as a multiple of each rival's. Right of the dark line, knot is faster.";
        write_text(out, MARGIN_PX, LINE_PX, "", caption)?;

        let mut x = MARGIN_PX;
        for rival in &self.rivals {
            let (colour, mark) = style(*rival);
            write_text(out, x, HEAD_LINES * LINE_PX, &format!("fill='{colour}'"), &format!("{mark} {rival}"))?;
            x += LEGEND_ENTRY_PX;
        }
        Ok(())
    }

    fn write_title(&self, out: &mut fmt::Formatter<'_>, y: f64, title: &str) -> fmt::Result {
        write_text(out, MARGIN_PX, y, "font-weight='bold' font-size='11'", title)?;
        for exponent in self.exponent_min..=self.exponent_max {
            write_text(out, self.x_px(exponent.into()), y, "text-anchor='middle'", &10_f64.powi(exponent).to_string())?;
        }
        Ok(())
    }

    fn write_row(&self, out: &mut fmt::Formatter<'_>, y: f64, ratios: &[Ratio<'_>]) -> fmt::Result {
        write_text(out, MARGIN_PX, y, "", ratios[0].row)?;
        writeln!(out, "<path d='M{AXIS_LEFT_PX} {y}H{AXIS_RIGHT_PX}' stroke='#eee'/>")?;
        for exponent in self.exponent_min..=self.exponent_max {
            let colour = if exponent == 0 { "#333" } else { "#ddd" };
            let top = y - LINE_PX / 2.0;
            writeln!(out, "<path d='M{} {top}v{LINE_PX}' stroke='{colour}'/>", self.x_px(exponent.into()))?;
        }

        let mut figure_x = AXIS_RIGHT_PX;
        for ratio in ratios {
            let (colour, mark) = style(ratio.rival);
            figure_x += FIGURE_PX;
            write_text(out, self.x_px(ratio.value.log10()), y, &format!("fill='{colour}' text-anchor='middle'"), mark)?;
            write_text(out, figure_x, y, &format!("fill='{colour}' text-anchor='end'"), &number(ratio.value))?;
        }
        Ok(())
    }
}

impl fmt::Display for Chart<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let height = (HEAD_LINES + self.lines.len() as f64 + 1.0) * LINE_PX;
        write!(out, "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH_PX} {height}' width='{WIDTH_PX}' ")?;
        writeln!(out, "height='{height}' font-family='sans-serif' font-size='12'>")?;
        // The background keeps the text readable on a dark page.
        writeln!(out, "<rect width='100%' height='100%' fill='white'/>")?;
        self.write_head(out)?;

        let mut y = HEAD_LINES * LINE_PX;
        for line in &self.lines {
            y += LINE_PX;
            match line {
                Line::Blank => {}
                Line::Title(title) => self.write_title(out, y, title)?,
                Line::Row(ratios) => self.write_row(out, y, ratios)?,
            }
        }
        writeln!(out, "</svg>")
    }
}

/// Writes `markdown` as plain text, whose middle is at the height `y`.
fn write_text(out: &mut fmt::Formatter<'_>, x: f64, y: f64, attributes: &str, markdown: &str) -> fmt::Result {
    let text = markdown.replace('`', "").replace('&', "&amp;").replace('<', "&lt;");
    writeln!(out, "<text x='{x}' y='{y}' dy='4' {attributes}>{text}</text>")
}

/// The colour and the mark of a rival. The marks differ, so that the chart also works without colour.
fn style(rival: Column) -> (&'static str, &'static str) {
    match rival {
        Column::Server(System::Knot | System::EtcdGrpc) => ("#0072b2", "●"),
        Column::Server(System::EtcdGateway) => ("#666666", "○"),
        Column::Server(System::Redis) => ("#d55e00", "■"),
        Column::Automerge => ("#007f5c", "▲"),
        Column::Loro => ("#aa3377", "◆"),
    }
}
