//! URL-encoded query strings and form bodies.

/// Name-value pairs in their original order. Names may repeat.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Fields(Vec<(String, String)>);

impl Fields {
    pub(crate) fn parse(text: &[u8]) -> Self {
        Self(form_urlencoded::parse(text).into_owned().collect())
    }

    /// Returns the first value of `name`, or an empty string.
    pub(crate) fn text(&self, name: &str) -> &str {
        let mut fields = self.0.iter();
        let entry = fields.find(|(field, _)| field == name);
        entry.map(|(_, value)| value.as_str()).unwrap_or_default()
    }

    pub(crate) fn all<'f>(&'f self, name: &'f str) -> impl Iterator<Item = &'f str> {
        let fields = self.0.iter().filter(move |(field, _)| field == name);
        fields.map(|(_, value)| value.as_str())
    }
}

pub(crate) fn url_encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
