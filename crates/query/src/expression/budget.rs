//! What an evaluation may cost. All that it looks at, makes or compares is counted as it is done, so an expression that would
//! take for ever, or all memory, ends when it has used up what it had, however it was written.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use cel::Value;

/// Steps for whatever is asked: a second or two. A step is a part of the expression that is evaluated once, an element that is
/// looked at, or [`BYTES_A_STEP`].
const STEPS: u64 = 50_000_000;
/// More for each row, so that a question that looks at each of them once is never too much.
const STEPS_A_ROW: u64 = 4_000;
/// Bytes for whatever is asked.
const BYTES: u64 = 64 << 20;
/// More for each row: some more than one with all its columns takes, as a value and in the answer.
const BYTES_A_ROW: u64 = 128 << 10;
/// In no case more than that.
const MAX_BYTES: u64 = 1 << 30;
/// How long it may take on the slowest machine.
const TIME: Duration = Duration::from_secs(10);

/// So many bytes are made, copied or compared in the time of a step.
const BYTES_A_STEP: u64 = 32;
/// The clock is looked at after so many steps.
const STEPS_A_LOOK: u64 = 1 << 16;

/// Why there is no value.
#[derive(Debug)]
pub(super) enum Stop {
    /// Something in the expression has none. What decides without it still does, such as the other side of `||`.
    Failed(Cow<'static, str>),
    /// It has used up what it had, and ends whatever is around it.
    Over(Cow<'static, str>),
}

impl Stop {
    pub(super) fn failed(words: impl Into<Cow<'static, str>>) -> Self {
        Self::Failed(words.into())
    }

    /// For people.
    pub(super) fn words(self) -> String {
        let (Self::Failed(words) | Self::Over(words)) = self;
        words.into_owned()
    }
}

/// What is left.
#[derive(Debug)]
pub(super) struct Budget {
    steps: u64,
    bytes: u64,
    ends: Instant,
}

impl Budget {
    /// For an expression over so many rows, from now on.
    pub(super) fn of(rows: usize) -> Self {
        let rows = rows as u64;
        let bytes = BYTES.saturating_add(rows.saturating_mul(BYTES_A_ROW));
        Self {
            steps: STEPS.saturating_add(rows.saturating_mul(STEPS_A_ROW)),
            bytes: bytes.min(MAX_BYTES),
            ends: Instant::now() + TIME,
        }
    }

    /// For a question that looks at so many rows once, and no more.
    #[cfg(test)]
    pub(super) fn of_rows_alone(rows: u64) -> Self {
        Self::for_test(rows * STEPS_A_ROW, rows * BYTES_A_ROW)
    }

    #[cfg(test)]
    pub(super) fn for_test(steps: u64, bytes: u64) -> Self {
        let ends = Instant::now() + Duration::from_secs(3_600);
        Self { steps, bytes, ends }
    }

    /// So many steps are about to be done.
    pub(super) fn step(&mut self, count: usize) -> Result<(), Stop> {
        let left = self.steps.checked_sub(count as u64);
        let left = left.ok_or_else(|| {
            Stop::Over(
                "evaluation aborted: too many steps; query less data, and avoid comparing all pairs of rows"
                    .into(),
            )
        })?;
        let has_to_look = left / STEPS_A_LOOK != self.steps / STEPS_A_LOOK;
        self.steps = left;
        if has_to_look && Instant::now() > self.ends {
            let words = format!(
                "evaluation aborted: it took longer than {} s; query less data, or retry when the machine is less busy",
                TIME.as_secs()
            );
            return Err(Stop::Over(words.into()));
        }
        Ok(())
    }

    /// So many bytes are about to be made. They count until [`Budget::free`].
    pub(super) fn make(&mut self, bytes: usize) -> Result<(), Stop> {
        self.read(bytes)?;
        let left = self.bytes.checked_sub(bytes as u64);
        self.bytes = left.ok_or_else(|| {
            Stop::Over(
                "evaluation aborted: memory limit exceeded; query fewer columns or less data"
                    .into(),
            )
        })?;
        Ok(())
    }

    /// How many bytes may still be made.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Nothing is left of what was made since there were so many.
    pub(super) fn free(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// So many bytes are about to be looked at.
    pub(super) fn read(&mut self, bytes: usize) -> Result<(), Stop> {
        self.step(usize::try_from(bytes as u64 / BYTES_A_STEP).unwrap_or(usize::MAX))
    }

    /// All of `value` is about to be looked at, if it is a text. Others that are no lists or maps take no time.
    pub(super) fn read_text(&mut self, value: &Value) -> Result<(), Stop> {
        match value {
            Value::String(text) => self.read(text.len()),
            _ => Ok(()),
        }
    }
}
