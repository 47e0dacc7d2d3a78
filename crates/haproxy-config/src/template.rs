//! Jinja templates. A template can use any amount of CPU time and memory, so callers expand it in a child process
//! through a [`TemplateEngine`].
//!
//! The `quote` filter turns any value into a single configuration word. Undefined variables are errors, files cannot be
//! included, and expansion is aborted if it takes too many steps or produces too much output.

use std::collections::BTreeMap;
use std::io;

use minijinja::{
    Environment, Error, ErrorKind, UndefinedBehavior, Value, syntax::SyntaxConfig, value::Serde,
};
use serde::{Deserialize, Serialize};

use crate::render::quote_word;

/// The limit on evaluation steps. A runaway template reaches the limit in under a second. Rendering 10,000 servers uses
/// 5% of the limit.
const MAX_STEPS: u64 = 10_000_000;

/// The output limit in bytes.
pub const MAX_OUTPUT: usize = 64 * 1024 * 1024;

/// The maximum length of [`Expansion::source_lines`].
const MAX_TRACED_LINES: usize = 1_000_000;

/// A template with all its inputs, which can be sent to a child process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Template {
    pub source: String,
    /// A JSON object with one entry per variable.
    pub variables: serde_json::Value,
    /// The data for `certificate(name)`. If `None`, that function is not defined.
    pub certificates: Option<CertificateFiles>,
}

/// The paths that the template function `certificate(name)` returns.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CertificateFiles {
    /// The path of each fleet certificate, by name.
    pub fleet: BTreeMap<String, String>,
    /// The node's directory for all other certificates.
    pub dir: String,
}

/// The output of a template.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Expansion {
    pub text: String,
    /// Maps each line of `text` to a 1-based line of the template. If several template lines contribute to an output
    /// line, the one that produced the line break counts. If an expression such as a macro call outputs several lines,
    /// they all map to the expression's line.
    pub source_lines: Vec<usize>,
}

/// A template failed to expand, or exceeded a limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct TemplateError {
    /// The 1-based line in the template, if known.
    pub line: Option<usize>,
    pub message: String,
}

impl TemplateError {
    pub fn without_line(message: String) -> Self {
        Self {
            line: None,
            message,
        }
    }
}

impl Template {
    /// Expands the template with `engine`.
    ///
    /// # Errors
    /// Fails if the template is invalid or exceeds a limit.
    pub fn expand(self, engine: &dyn TemplateEngine) -> Result<String, TemplateError> {
        engine.expand(self).map(|expansion| expansion.text)
    }

    /// Expands the template in the current process. This is for implementations of [`TemplateEngine`].
    ///
    /// # Errors
    /// See [`Self::expand`].
    pub fn expand_in_process(self) -> Result<Expansion, TemplateError> {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
        environment.set_syntax(syntax_config()?);
        environment.set_fuel(Some(MAX_STEPS));
        environment.add_filter("quote", quote_filter);
        if let Some(files) = self.certificates {
            environment.add_function("certificate", move |name: &str| files.resolve(name));
        }
        let template = environment.template_from_named_str("template", &self.source)?;
        let mut output = Output::new(&self.source);
        template.render_captured_to(Value::from(Serde(self.variables)), &mut output)?;
        output.finish()
    }
}

/// An environment that expands templates, such as a sandboxed child process.
pub trait TemplateEngine {
    /// # Errors
    /// Fails if the template is invalid or exceeds a limit.
    fn expand(&self, template: Template) -> Result<Expansion, TemplateError>;
}

impl CertificateFiles {
    fn resolve(&self, name: &str) -> String {
        match self.fleet.get(name) {
            Some(file) => file.clone(),
            None => format!("{}/{name}", self.dir),
        }
    }
}

/// Returns a syntax in which a line with only a block tag produces no output, as is usual for configuration templates.
fn syntax_config() -> Result<SyntaxConfig, Error> {
    SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .keep_trailing_newline(true)
        .build()
}

fn quote_filter(value: &Value) -> Result<String, Error> {
    quote_word(&value.to_string()).ok_or_else(|| {
        let message = format!(
            "{value:?} contains a control character, which is not allowed in an HAProxy configuration"
        );
        Error::new(ErrorKind::InvalidOperation, message)
    })
}

impl From<Error> for TemplateError {
    fn from(error: Error) -> Self {
        let message = match error.kind() {
            ErrorKind::OutOfFuel => {
                format!("template exceeded the limit of {MAX_STEPS} steps")
            }
            ErrorKind::WriteFailure => {
                format!("template output exceeded the limit of {MAX_OUTPUT} bytes")
            }
            kind => match error.detail() {
                Some(detail) => format!("{kind}: {detail}"),
                None => kind.to_string(),
            },
        };
        Self {
            line: error.line(),
            message,
        }
    }
}

/// A buffer that fails writes beyond [`MAX_OUTPUT`], and records the source line of each output line.
///
/// MiniJinja's `render_with_spans` also maps output to the source, but cannot limit the output. This buffer instead
/// inspects the memory address of each write:
///
/// - Literal template text is a slice of `source`, so its address gives its offset, and thus its line.
/// - A write from any other address is the value of an expression. Its line is unknown until the next literal text is
///   written. That text directly follows the expression in `source`, so it starts on the expression's line.
struct Output<'s> {
    source: &'s [u8],
    /// The offset of each line break in `source`.
    line_breaks: Vec<usize>,
    text: Vec<u8>,
    source_lines: Vec<usize>,
    /// The number of lines that expressions have written since the last literal text. These lines are not yet recorded
    /// in `source_lines`.
    expression_lines: usize,
}

impl<'s> Output<'s> {
    fn new(source: &'s str) -> Self {
        Self {
            source: source.as_bytes(),
            line_breaks: source
                .match_indices('\n')
                .map(|(offset, _)| offset)
                .collect(),
            text: Vec::new(),
            source_lines: Vec::new(),
            expression_lines: 0,
        }
    }

    /// Extends `source_lines` with the pending `expression_lines`, and then with the lines of a literal text. That text
    /// starts at `offset` in `source` and contains `literal_lines` line breaks.
    fn record_lines(&mut self, offset: usize, literal_lines: usize) {
        let line = 1 + self.line_breaks.partition_point(|other| *other < offset);
        let expression_lines =
            std::iter::repeat_n(line, std::mem::take(&mut self.expression_lines));
        let lines = expression_lines.chain(line..line + literal_lines);
        self.source_lines
            .extend(lines.take(MAX_TRACED_LINES - self.source_lines.len()));
    }

    /// Returns the offset of `bytes` if they are a slice of `source`, and therefore literal text.
    fn offset_in_source(&self, bytes: &[u8]) -> Option<usize> {
        let offset = bytes
            .as_ptr()
            .addr()
            .checked_sub(self.source.as_ptr().addr())?;
        (offset < self.source.len()).then_some(offset)
    }

    fn finish(mut self) -> Result<Expansion, TemplateError> {
        // Map the remaining lines to the template's last line, including a final line without a line break.
        let unterminated_lines = usize::from(!self.text.ends_with(b"\n"));
        self.record_lines(self.source.len().saturating_sub(1), unterminated_lines);
        let text = String::from_utf8(self.text)
            .map_err(|_| TemplateError::without_line("template output is not UTF-8".to_owned()))?;
        Ok(Expansion {
            text,
            source_lines: self.source_lines,
        })
    }
}

impl io::Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len() + bytes.len() > MAX_OUTPUT {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.text.extend_from_slice(bytes);
        let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
        match self.offset_in_source(bytes) {
            Some(offset) => self.record_lines(offset, lines),
            None => self.expression_lines += lines,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_lines_are_traced_to_the_template() {
        let source = "\
{% macro pair() %}a
b{% endmacro %}
{# comment #}
{% for name in ['x', 'y'] %}
  {% if name == 'y' %}
same
  {% else %}
same
  {% endif %}
{{ name }}
{% endfor %}
{{ pair() }}
last";
        let template = Template {
            source: source.to_owned(),
            variables: serde_json::json!({}),
            certificates: None,
        };
        let expansion = template.expand_in_process().unwrap();
        assert_eq!(expansion.text, "same\nx\nsame\ny\na\nb\nlast");
        assert_eq!(expansion.source_lines, [8, 10, 6, 10, 12, 12, 13]);
    }
}
