//! Fixtures shared by the unit tests.

use crate::template::{Template, TemplateEngine, TemplateError};

/// Expands templates in this process.
pub(crate) struct InProcess;

impl TemplateEngine for InProcess {
    fn expand(&self, template: Template) -> Result<String, TemplateError> {
        template.expand_in_process()
    }
}
