//! Parses terminal output into a [`Screen`]. It emulates the part of a terminal that build tools
//! use: a cursor over the most recent lines.

use std::collections::VecDeque;

use anstyle_parse::{DefaultCharAccumulator, Params, Parser, Perform};

use super::screen::Screen;
use super::style::Style;

/// A line with more characters continues on the next one.
pub const MAX_COLUMNS: usize = 4096;
/// The cursor reaches this many lines; older lines are final.
const MAX_ROWS: usize = 128;
/// Moving past the end of a line adds at most this many spaces, so short input gives short output.
const MAX_PADDING: usize = 8;
/// Modes of the erase sequences.
const ERASE_FROM_CURSOR: usize = 0;
const ERASE_TO_CURSOR: usize = 1;

/// Interprets `output` as UTF-8 with escape sequences. Invalid bytes become U+FFFD.
pub fn parse(output: &[u8]) -> Screen {
    let mut terminal = Terminal { rows: VecDeque::from([Vec::new()]), ..Terminal::default() };
    for line in output.split(|&byte| byte == b'\n') {
        // A parser per line keeps an unterminated sequence from hiding the rest of the output.
        let mut parser = Parser::<DefaultCharAccumulator>::new();
        for byte in String::from_utf8_lossy(line).bytes() {
            parser.advance(&mut terminal, byte);
        }
        terminal.next_line();
    }
    terminal.finish()
}

#[derive(Default)]
struct Terminal {
    finished: Screen,
    /// The lines that can still change. `row` is always an index of it.
    rows: VecDeque<Vec<(char, Style)>>,
    row: usize,
    column: usize,
    style: Style,
}

impl Terminal {
    fn next_line(&mut self) {
        self.column = 0;
        if self.row + 1 == MAX_ROWS {
            self.finished.push_line(&self.rows[0]);
            self.rows[0].clear();
            self.rows.rotate_left(1);
            return;
        }
        self.row += 1;
        if self.row == self.rows.len() {
            self.rows.push_back(Vec::new());
        }
    }

    fn put(&mut self, character: char) {
        self.column = self.column.min(self.rows[self.row].len() + MAX_PADDING);
        if self.column >= MAX_COLUMNS {
            self.next_line();
        }
        let cells = &mut self.rows[self.row];
        if let Some(cell) = cells.get_mut(self.column) {
            *cell = (character, self.style);
        } else {
            while cells.len() < self.column {
                cells.push((' ', Style::default()));
            }
            cells.push((character, self.style));
        }
        self.column += 1;
    }

    /// Erases from the cursor, up to the cursor, or in any other mode the whole line. Unlike a
    /// terminal, this leaves no spaces in front of the cursor.
    fn erase_in_line(&mut self, mode: usize) {
        let cells = &mut self.rows[self.row];
        if mode == ERASE_FROM_CURSOR {
            cells.truncate(self.column);
            return;
        }
        let end =
            if mode == ERASE_TO_CURSOR { cells.len().min(self.column + 1) } else { cells.len() };
        cells.drain(..end);
        self.column = 0;
    }

    fn finish(mut self) -> Screen {
        let used = self.rows.iter().rposition(|cells| !cells.is_empty()).map_or(0, |last| last + 1);
        for cells in self.rows.range(..used) {
            self.finished.push_line(cells);
        }
        self.finished
    }
}

impl Perform for Terminal {
    fn print(&mut self, character: char) {
        if !character.is_control() {
            self.put(character);
        }
    }

    fn execute(&mut self, byte: u8) {
        match byte {
            b'\r' => self.column = 0,
            b'\t' => self.put('\t'),
            b'\x08' => self.column = self.column.saturating_sub(1),
            _ => {}
        }
    }

    fn csi_dispatch(&mut self, params: &Params, intermediates: &[u8], ignore: bool, action: u8) {
        if ignore || !intermediates.is_empty() {
            return;
        }
        let first = params.iter().flatten().next().map_or(0, |&value| usize::from(value));
        let count = first.max(1);
        // The cursor moves up (A, F), down (B, E), right (C), left (D) or to a column (G).
        match action {
            b'm' => self.style.apply(params),
            b'A' | b'F' => self.row = self.row.saturating_sub(count),
            b'B' | b'E' => self.row = (self.row + count).min(self.rows.len() - 1),
            b'C' => self.column = (self.column + count).min(MAX_COLUMNS),
            b'D' => self.column = self.column.saturating_sub(count),
            b'G' => self.column = count - 1,
            b'K' => self.erase_in_line(first),
            // Only "erase below": clearing the whole screen must not delete a log.
            b'J' if first == ERASE_FROM_CURSOR => {
                self.erase_in_line(ERASE_FROM_CURSOR);
                self.rows.truncate(self.row + 1);
            }
            _ => {}
        }
        if matches!(action, b'E' | b'F') {
            self.column = 0;
        }
    }
}
