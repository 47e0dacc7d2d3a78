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

/// The step limit: under a second of work, and 20 times what 10,000 servers need.
const MAX_STEPS: u64 = 10_000_000;

/// The output limit in bytes.
pub const MAX_OUTPUT: usize = 64 * 1024 * 1024;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Template {
    pub source: String,
    /// A JSON object with one entry per variable.
    pub variables: serde_json::Value,
    /// The data for `certificate(name)`. If `None`, that function is not defined.
    pub certificates: Option<CertificateFiles>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CertificateFiles {
    /// The path of each fleet certificate, by name.
    pub fleet: BTreeMap<String, String>,
    /// The node's directory for all other certificates.
    pub dir: String,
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
        engine.expand(self)
    }

    /// Expands the template in the current process.
    ///
    /// # Errors
    /// See [`Self::expand`].
    pub fn expand_in_process(self) -> Result<String, TemplateError> {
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
        let mut output = BoundedOutput(Vec::new());
        template.render_captured_to(Value::from(Serde(self.variables)), &mut output)?;
        String::from_utf8(output.0)
            .map_err(|_| TemplateError::without_line("template output is not UTF-8".to_owned()))
    }
}

/// An environment that expands templates, such as a sandboxed child process.
pub trait TemplateEngine {
    /// Returns the output of `template`.
    ///
    /// # Errors
    /// Fails if the template is invalid or exceeds a limit.
    fn expand(&self, template: Template) -> Result<String, TemplateError>;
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

/// A buffer that fails writes beyond [`MAX_OUTPUT`].
struct BoundedOutput(Vec<u8>);

impl io::Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_OUTPUT {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
