//! Templates in Jinja. How much an engine computes is up to who writes the template, so that programs expand them in a child
//! ([`TemplateEngine`]).
//!
//! The filter `quote` makes any value one word of the configuration. A variable that does not exist is an error, files
//! cannot be included, and a template that runs too long or writes too much is ended.

use std::collections::BTreeMap;
use std::io;

use minijinja::{
    Environment, Error, ErrorKind, UndefinedBehavior, Value, syntax::SyntaxConfig, value::Serde,
};
use serde::{Deserialize, Serialize};

use crate::render::quote_word;

/// Steps after which a template is ended: below a second's work, and 20 times what 10,000 servers need.
const MAX_STEPS: u64 = 10_000_000;

/// Bytes after which a template's output is ended.
pub const MAX_OUTPUT: usize = 64 * 1024 * 1024;

/// A template with all that it sees.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Template {
    /// Its text.
    pub source: String,
    /// Its variables, by their names.
    pub variables: serde_json::Value,
    /// What `certificate(name)` finds, if there is that function.
    pub certificates: Option<CertificateFiles>,
}

/// Where certificates are.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CertificateFiles {
    /// The files of those that the fleet has, by their names.
    pub fleet: BTreeMap<String, String>,
    /// The directory of all others.
    pub dir: String,
}

/// What is wrong with a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct TemplateError {
    /// In which of its lines, from 1, if it is in one.
    pub line: Option<usize>,
    /// What it is, or which limit was reached.
    pub message: String,
}

impl TemplateError {
    /// `message`, of no line.
    pub fn plain(message: String) -> Self {
        Self {
            line: None,
            message,
        }
    }
}

impl Template {
    /// What it amounts to, as `engine` finds out.
    ///
    /// # Errors
    /// The fault, or the limit that it reached.
    pub fn expand(self, engine: &dyn TemplateEngine) -> Result<String, TemplateError> {
        engine.expand(self)
    }

    /// The same in this process.
    ///
    /// # Errors
    /// As [`Self::expand`].
    pub fn expand_here(self) -> Result<String, TemplateError> {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
        environment.set_syntax(block_lines_vanish()?);
        environment.set_fuel(Some(MAX_STEPS));
        environment.add_filter("quote", quoted);
        if let Some(files) = self.certificates {
            environment.add_function("certificate", move |name: &str| files.resolve(name));
        }
        let template = environment.template_from_named_str("template", &self.source)?;
        let mut output = Bounded(Vec::new());
        template.render_captured_to(Value::from(Serde(self.variables)), &mut output)?;
        String::from_utf8(output.0)
            .map_err(|_| TemplateError::plain("template output is not UTF-8".to_owned()))
    }
}

/// Where templates are expanded.
pub trait TemplateEngine {
    /// What `template` amounts to.
    ///
    /// # Errors
    /// The fault, or the limit that it reached.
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

/// A line that has only a block tag leaves nothing behind, as people expect of configuration templates.
fn block_lines_vanish() -> Result<SyntaxConfig, Error> {
    SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .keep_trailing_newline(true)
        .build()
}

fn quoted(value: &Value) -> Result<String, Error> {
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

/// Output that refuses to grow without end.
struct Bounded(Vec<u8>);

impl io::Write for Bounded {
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
