//! Resource limits for evaluating an expression. Every read, allocation and comparison is charged to a [`Budget`]
//! before it happens, so no expression can run forever or exhaust memory.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use cel::Value;

/// The step limit without the per-row allowance, about one or two seconds of work. A *step* is the cost of evaluating
/// one syntax node, visiting one element, or processing [`BYTES_PER_STEP`] bytes.
const BASE_STEPS: u64 = 50_000_000;
/// Additional steps per statistics row, so that a query that visits each row once always stays within the limit.
const STEPS_PER_ROW: u64 = 4_000;
const BASE_BYTES: u64 = 64 << 20;
/// Additional memory per row. A row with all columns needs slightly less for its CEL value and JSON result together.
const BYTES_PER_ROW: u64 = 128 << 10;
/// The cap on the memory limit, however many rows there are.
const MAX_BYTES: u64 = 1 << 30;
/// The wall-clock limit, for slow or overloaded machines.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of bytes that can be allocated, copied or compared in the time of one step.
const BYTES_PER_STEP: u64 = 32;
const STEPS_PER_CLOCK_CHECK: u64 = 1 << 16;

#[derive(Debug)]
pub(super) enum EvalError {
    /// A subexpression failed. Some CEL operators ignore this error, as `||` does if its other operand is true.
    Failed(Cow<'static, str>),
    /// The budget is exhausted, which aborts the whole evaluation.
    BudgetExceeded(Cow<'static, str>),
}

impl EvalError {
    pub(super) fn failed(message: impl Into<Cow<'static, str>>) -> Self {
        Self::Failed(message.into())
    }

    pub(super) fn into_message(self) -> String {
        let (Self::Failed(message) | Self::BudgetExceeded(message)) = self;
        message.into_owned()
    }
}

/// The remaining steps, memory and time of an evaluation.
#[derive(Debug)]
pub(super) struct Budget {
    steps: u64,
    bytes: u64,
    deadline: Instant,
}

impl Budget {
    /// Creates the budget for an expression over `rows` statistics rows, and starts its timer.
    pub(super) fn for_rows(rows: usize) -> Self {
        let rows = rows as u64;
        let bytes = BASE_BYTES.saturating_add(rows.saturating_mul(BYTES_PER_ROW));
        Self {
            steps: BASE_STEPS.saturating_add(rows.saturating_mul(STEPS_PER_ROW)),
            bytes: bytes.min(MAX_BYTES),
            deadline: Instant::now() + EVALUATION_TIMEOUT,
        }
    }

    #[cfg(test)]
    pub(super) fn per_row_only(rows: u64) -> Self {
        Self::for_test(rows * STEPS_PER_ROW, rows * BYTES_PER_ROW)
    }

    #[cfg(test)]
    pub(super) fn for_test(steps: u64, bytes: u64) -> Self {
        let deadline = Instant::now() + Duration::from_secs(3_600);
        Self {
            steps,
            bytes,
            deadline,
        }
    }

    pub(super) fn charge_steps(&mut self, count: usize) -> Result<(), EvalError> {
        let remaining = self.steps.checked_sub(count as u64);
        let remaining = remaining.ok_or_else(|| {
            EvalError::BudgetExceeded(
                "evaluation aborted: too many steps; query less data, and avoid comparing all pairs of rows"
                    .into(),
            )
        })?;
        // Read the clock whenever the step count crosses a multiple of `STEPS_PER_CLOCK_CHECK`.
        let should_check_clock =
            remaining / STEPS_PER_CLOCK_CHECK != self.steps / STEPS_PER_CLOCK_CHECK;
        self.steps = remaining;
        if should_check_clock && Instant::now() > self.deadline {
            let message = format!(
                "evaluation aborted: it took longer than {} s; query less data, or retry when the machine is less busy",
                EVALUATION_TIMEOUT.as_secs()
            );
            return Err(EvalError::BudgetExceeded(message.into()));
        }
        Ok(())
    }

    /// Charges for an allocation of `bytes`. The memory counts as used until [`Budget::restore`] is called.
    pub(super) fn allocate(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.charge_read(bytes)?;
        let remaining = self.bytes.checked_sub(bytes as u64);
        self.bytes = remaining.ok_or_else(|| {
            EvalError::BudgetExceeded(
                "evaluation aborted: memory limit exceeded; query fewer columns or less data"
                    .into(),
            )
        })?;
        Ok(())
    }

    pub(super) fn remaining_bytes(&self) -> u64 {
        self.bytes
    }

    /// Resets the remaining memory to an earlier value of [`Budget::remaining_bytes`]. The caller must have dropped
    /// everything that it allocated in between.
    pub(super) fn restore(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    pub(super) fn charge_read(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.charge_steps(usize::try_from(bytes as u64 / BYTES_PER_STEP).unwrap_or(usize::MAX))
    }

    pub(super) fn charge_string_read(&mut self, value: &Value) -> Result<(), EvalError> {
        match value {
            Value::String(text) => self.charge_read(text.len()),
            _ => Ok(()),
        }
    }
}
