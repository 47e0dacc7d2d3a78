//! Drives the UI of `top` with key presses: `1` to `3` select the nodes, backends or servers, `s` sorts by the next
//! column, `o` reverses the order, `/` starts a filter, `d` drains, `r` returns to service, and `y` confirms.
//!
//! The fixture `snapshot()` has two servers and three nodes. Server app/s1 is up on n1 and n2. Server app/s2 is up on
//! n1 and down on n2, and has the longer queue. Node n3 does not respond.

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::super::screen;
use super::super::snapshot::tests::snapshot;
use super::*;

const REFRESH_SECONDS: f64 = 1.0;
const ERROR_RATE_COLUMN: usize = 4;

fn loaded_model() -> Model {
    let mut model = Model::default();
    model.update(Ok(snapshot()), REFRESH_SECONDS);
    model
}

/// Presses each character of `keys`, and returns the effect of the last one. `\x1b` is Esc, and `\x08` is Backspace.
fn press(model: &mut Model, keys: &str) -> Effect {
    let mut effect = Effect::None;
    for key in keys.chars() {
        let code = match key {
            '\n' => KeyCode::Enter,
            '\t' => KeyCode::Tab,
            '\x1b' => KeyCode::Esc,
            '\x08' => KeyCode::Backspace,
            '↓' => KeyCode::Down,
            other => KeyCode::Char(other),
        };
        effect = model.handle_key(KeyEvent::new(code, KeyModifiers::NONE));
    }
    effect
}

fn render(model: &Model, width: u16, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen::draw(frame, model)).unwrap();
    terminal.backend().to_string()
}

#[track_caller]
fn assert_shows(model: &Model, expected: &[&str]) {
    let screen = render(model, 100, 12);
    for text in expected {
        assert!(screen.contains(text), "{text:?} is not on\n{screen}");
    }
}

fn row_names(model: &Model) -> Vec<String> {
    let rows = model.rows();
    rows.iter().map(|row| row.subject.to_string()).collect()
}

#[test]
fn views_show_snapshot_data() {
    let mut model = Model::default();
    assert_shows(&model, &["loading"]);
    model.update(Ok(snapshot()), REFRESH_SECONDS);
    assert_shows(
        &model,
        &[
            "2 nodes, 14 connections, 60/s",
            "no response: n3",
            "app/s1",
            "DOWN on 1, UP on 1",
            "L4CON",
            "q quit",
        ],
    );
    press(&mut model, "2");
    assert_shows(&model, &["BACKEND↓", "1 of 2"]);
    press(&mut model, "1");
    assert_shows(&model, &["leader", "serving", "3.2.1", "n3", "no response"]);
}

#[test]
fn rows_can_be_sorted_and_filtered() {
    let mut model = loaded_model();
    assert_eq!(row_names(&model), ["app/s1", "app/s2"]);
    press(&mut model, "o");
    assert_eq!(row_names(&model), ["app/s2", "app/s1"]);
    // Restore the order, then sort by the `queue` column. Numbers sort in descending order.
    press(&mut model, "o");
    press(&mut model, "sss");
    assert_eq!(model.view.columns()[model.sort_column()].title, "queue");
    assert_eq!(row_names(&model), ["app/s2", "app/s1"]);
    // Type a filter, correcting a typo with Backspace. Matching ignores case.
    press(&mut model, "/DOXX\x08\x08wn\n");
    assert_eq!(
        (row_names(&model), &*model.filter),
        (vec!["app/s2".to_owned()], "DOwn")
    );
    // Esc clears the filter.
    press(&mut model, "\x1b");
    assert_eq!(row_names(&model).len(), 2);
    // Letters are not shortcuts while a filter is being typed.
    assert_eq!(press(&mut model, "/q"), Effect::None);
    assert!(row_names(&model).is_empty());
    assert_shows(&model, &["/q"]);
}

#[test]
fn actions_require_confirmation() {
    let mut model = loaded_model();
    assert_eq!(press(&mut model, "↓d"), Effect::None);
    assert_shows(&model, &["drain app/s2 on all nodes? y/n"]);
    assert_eq!(press(&mut model, "n"), Effect::None);
    assert_shows(&model, &["cancelled"]);
    let drain = |subject| {
        Effect::Execute(Action {
            is_drain: true,
            subject,
        })
    };
    let undrain = |subject| {
        Effect::Execute(Action {
            is_drain: false,
            subject,
        })
    };
    let server = Subject::Server {
        backend: "app".into(),
        server: "s2".into(),
    };
    assert_eq!(press(&mut model, "dy"), drain(server.clone()));
    assert_eq!(press(&mut model, "ry"), undrain(server));
    let node = Subject::Node("n1".into());
    assert_eq!(press(&mut model, "1dy"), drain(node));
}

#[test]
fn backend_cannot_be_drained_but_enter_shows_its_servers() {
    let mut model = loaded_model();
    assert_eq!(press(&mut model, "2d"), Effect::None);
    assert_shows(&model, &["cannot be drained"]);
    assert_eq!(press(&mut model, "\n"), Effect::None);
    assert_eq!((model.view, &*model.filter), (View::Servers, "app/"));
}

#[test]
fn draining_last_available_server_shows_warning() {
    let warning = "clients will lose the last available server of app";
    let mut model = loaded_model();
    press(&mut model, "d");
    assert!(!render(&model, 100, 12).contains(warning));
    // While the prompt is open, app/s2 goes down on both nodes.
    let mut down = snapshot();
    down.servers[1].states = [("DOWN".to_owned(), 2)].into();
    model.update(Ok(down), REFRESH_SECONDS);
    assert_shows(&model, &["drain app/s1 on all nodes? y/n", warning]);
}

#[test]
fn selection_survives_reordering_and_removal() {
    let mut model = loaded_model();
    // Moving down stops at the last row, app/s2. That server stays selected when the order is reversed.
    press(&mut model, "↓↓↓");
    assert_eq!(model.selected_index(&model.rows()), Some(1));
    press(&mut model, "o");
    assert_eq!(model.selected_index(&model.rows()), Some(0));
    // When the selected server disappears, the first row is selected.
    let mut fewer = snapshot();
    fewer.servers.pop();
    model.update(Ok(fewer), REFRESH_SECONDS);
    assert_eq!(model.selected_index(&model.rows()), Some(0));
    // Without rows, nothing is selected, and keys that act on the selection do nothing.
    model.update(Ok(Snapshot::default()), REFRESH_SECONDS);
    assert_eq!(model.selected_index(&model.rows()), None);
    assert_eq!(press(&mut model, "↓d\n"), Effect::None);
}

#[test]
fn failed_refresh_keeps_stale_data() {
    let mut model = loaded_model();
    model.update(Err("nobody answers\nsecond line".into()), REFRESH_SECONDS);
    assert_shows(&model, &["stale data: nobody answers", "app/s1"]);
    model.update(Ok(snapshot()), REFRESH_SECONDS);
    assert!(!render(&model, 100, 12).contains("stale data"));
}

#[test]
fn error_rate_is_measured_since_last_successful_refresh() {
    let mut model = loaded_model();
    let mut later = snapshot();
    later.nodes[0].traffic.errors += 10;
    // A refresh fails after 3 s, and the next succeeds 1 s later. The rate is therefore 10 errors in 4 s.
    model.update(Err("no response".into()), 3.0);
    model.update(Ok(later), 1.0);
    press(&mut model, "1");
    assert_eq!(model.rows()[0].cells[ERROR_RATE_COLUMN].text(), "2.5");
}

#[test]
fn error_rate_counts_new_errors_and_ignores_counter_resets() {
    let mut model = loaded_model();
    let mut later = snapshot();
    later.nodes[0].traffic.errors += 10;
    later.nodes[1].traffic.errors = 0;
    let elapsed_seconds = 4.0;
    model.update(Ok(later), elapsed_seconds);
    press(&mut model, "1");
    let rows = model.rows();
    let rates: Vec<_> = rows[..2]
        .iter()
        .map(|row| row.cells[ERROR_RATE_COLUMN].text())
        .collect();
    assert_eq!(rates, ["2.5", "0.0"]);
}

#[test]
fn renders_at_any_terminal_size() {
    let mut model = loaded_model();
    for view in ["1", "2", "3"] {
        press(&mut model, view);
        for (width, height) in [(1, 1), (3, 2), (10, 4), (40, 5), (300, 100)] {
            render(&model, width, height);
        }
    }
    // A small terminal still shows the server names.
    assert!(render(&model, 47, 8).contains("app/s1"));
}

#[test]
fn q_and_ctrl_c_quit() {
    let mut model = loaded_model();
    assert_eq!(press(&mut model, "q"), Effect::Quit);
    let ctrl_c = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    // Ctrl+C quits even while a filter is being typed.
    press(&mut model, "/");
    assert_eq!(model.handle_key(ctrl_c), Effect::Quit);
}

#[test]
fn enter_on_server_shows_check_result() {
    let mut model = loaded_model();
    press(&mut model, "↓\n");
    assert!(
        model.message.contains("DOWN on 1, UP on 1 for 90 s"),
        "{}",
        model.message
    );
    assert!(
        model.message.contains("Connection refused"),
        "{}",
        model.message
    );
}

#[test]
fn control_keys_are_not_treated_as_letters() {
    let mut model = loaded_model();
    press(&mut model, "/app");
    for letter in ['j', 'w'] {
        model.handle_key(KeyEvent::new(KeyCode::Char(letter), KeyModifiers::CONTROL));
        assert_eq!(model.filter, "app");
    }
    // Ctrl+J acts as Enter, so the filter prompt has closed. Ctrl+D must not act as `d`, which would start a drain.
    assert_eq!(model.mode, Mode::Browse);
    model.handle_key(KeyEvent::new(KeyCode::Char('d'), KeyModifiers::CONTROL));
    assert_eq!(model.mode, Mode::Browse);
}
