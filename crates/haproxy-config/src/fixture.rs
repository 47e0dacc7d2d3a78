//! Fixtures shared by the unit tests.

use crate::template::{Expansion, Template, TemplateEngine, TemplateError};

/// A template engine without a sandbox.
pub(crate) struct InProcess;

impl TemplateEngine for InProcess {
    fn expand(&self, template: Template) -> Result<Expansion, TemplateError> {
        template.expand_in_process()
    }
}
