//! Draws the screen of `hafleet top` with ratatui.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Paragraph, Row, Table, TableState};

use super::model::{Mode, Model};
use super::table::{self, View};
use crate::print::{Tone, has_colour, sanitize_line};

const HELP: &str = "q quit  Tab view  s sort  o order  / filter  d drain  r ready";

// The positions of the first two columns, which are the same in every view.
const NAME_COLUMN: usize = 0;
const STATE_COLUMN: usize = 1;

pub(super) fn draw(frame: &mut Frame<'_>, model: &Model) {
    let [header, body, footer] = Layout::vertical([
        Constraint::Length(2),
        Constraint::Min(0),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    frame.render_widget(Paragraph::new(header_lines(model)), header);
    draw_table(frame, model, body);
    frame.render_widget(Paragraph::new(footer_line(model)), footer);
}

fn colour(tone: Tone) -> Style {
    let style = Style::new();
    if !has_colour() {
        return style;
    }
    match tone {
        Tone::Plain => style,
        Tone::Good => style.fg(Color::Green),
        Tone::Warning => style.fg(Color::Yellow),
        Tone::Bad => style.fg(Color::Red),
    }
}

fn header_lines(model: &Model) -> Vec<Line<'_>> {
    let tabs = View::ALL.iter().enumerate().map(|(index, view)| {
        let style = if *view == model.view {
            Style::new().add_modifier(Modifier::REVERSED)
        } else {
            Style::new()
        };
        Span::styled(format!(" {} {} ", index + 1, view.title()), style)
    });
    let mut tabs: Vec<_> = tabs.collect();
    if !model.filter.is_empty() {
        tabs.push(Span::raw(format!("  filter: {}", model.filter)));
    }
    vec![Line::from(summary(model)), Line::from(tabs)]
}

/// Builds the summary line. Errors come first, because a narrow terminal truncates the line.
fn summary(model: &Model) -> Vec<Span<'_>> {
    let mut spans = Vec::new();
    let mut push_error = |message: String| {
        spans.push(Span::styled(message, colour(Tone::Bad)));
        spans.push(Span::raw("  "));
    };
    if let Some(error) = &model.refresh_error {
        let message = error.lines().next().unwrap_or_default();
        push_error(format!("stale data: {}", sanitize_line(message)));
    }
    let Some(snapshot) = &model.snapshot else {
        spans.push(Span::raw("loading"));
        return spans;
    };
    if !snapshot.missing.is_empty() {
        let missing: Vec<_> = snapshot.missing.iter().map(|node| &*node.node_id).collect();
        push_error(format!("no response: {}", missing.join(", ")));
    }
    let traffic = || snapshot.nodes.iter().map(|node| node.traffic);
    let sessions: u64 = traffic().map(|traffic| traffic.sessions).sum();
    let rate: u64 = traffic().map(|traffic| traffic.rate).sum();
    let nodes = snapshot.nodes.len();
    spans.push(Span::raw(format!(
        "{nodes} nodes, {sessions} connections, {rate}/s"
    )));
    spans
}

fn draw_table(frame: &mut Frame<'_>, model: &Model, area: Rect) {
    let visible = model.view.visible_columns(area.width);
    let columns = model.view.columns();
    let rows = model.rows();
    let header = visible.iter().map(|position| {
        let title = columns[*position].title.to_uppercase();
        let arrow = match (model.sort_column() == *position, model.is_reversed()) {
            (false, _) => "",
            (true, false) => "↓",
            (true, true) => "↑",
        };
        Cell::new(format!("{title}{arrow}"))
    });
    let header = Row::new(header).style(Style::new().add_modifier(Modifier::BOLD));
    let body = rows.iter().map(|row| render_row(row, &visible));
    // The name and state columns expand to fill any spare width.
    let widths = visible.iter().map(|position| match *position {
        NAME_COLUMN | STATE_COLUMN => Constraint::Min(columns[*position].width),
        other => Constraint::Length(columns[other].width),
    });
    let table = Table::new(body, widths)
        .header(header)
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    let mut state = TableState::new().with_selected(model.selected_index(&rows));
    frame.render_stateful_widget(table, area, &mut state);
}

fn render_row<'a>(row: &'a table::Row, visible: &[usize]) -> Row<'a> {
    let cells = visible.iter().map(|position| {
        let cell = row.cells.get(*position);
        let text = cell.map_or("", table::Cell::text);
        match *position {
            STATE_COLUMN => Cell::new(text).style(colour(row.tone)),
            _ => Cell::new(text),
        }
    });
    Row::new(cells)
}

fn footer_line(model: &Model) -> Line<'_> {
    match &model.mode {
        Mode::Filter => Line::from(format!("/{}", model.filter)),
        Mode::Confirm(action) => {
            let style = colour(Tone::Warning).add_modifier(Modifier::BOLD);
            let warning = model.impact_warning(action).unwrap_or_default();
            Line::styled(format!("{} y/n  {warning}", action.prompt()), style)
        }
        Mode::Browse if !model.message.is_empty() => Line::from(sanitize_line(&model.message)),
        Mode::Browse => Line::from(HELP),
    }
}
