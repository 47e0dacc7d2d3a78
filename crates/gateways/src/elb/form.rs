//! Request parameters of the AWS query protocol, such as `Listeners.member.1.Protocol=HTTP`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use super::response::ElbError;

/// The parameters of a request, or those nested under a prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Form(BTreeMap<String, String>);

impl Form {
    /// Parses a query string and a form-encoded body. Body parameters take precedence.
    pub(super) fn parse(query: &str, body: &[u8]) -> Result<Self, ElbError> {
        if std::str::from_utf8(body).is_err() {
            return Err(ElbError::invalid("the request body is not valid UTF-8"));
        }
        let pairs = form_urlencoded::parse(query.as_bytes()).chain(form_urlencoded::parse(body));
        let pairs = pairs.map(|(name, value)| (name.into_owned(), value.into_owned()));
        Ok(Self(pairs.collect()))
    }

    /// Returns the value of `name`, or `None` if it is missing or empty.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        let value = self.0.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    pub(super) fn required_text(&self, name: &str) -> Result<&str, ElbError> {
        self.text(name)
            .ok_or_else(|| ElbError::invalid(format!("{name} is missing")))
    }

    /// Parses `name` as a number or boolean. Returns `None` if the parameter is missing.
    pub(super) fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>, ElbError> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        let value = text.parse().ok();
        value
            .map(Some)
            .ok_or_else(|| ElbError::invalid(format!("{name}: {text:?} is not allowed")))
    }

    pub(super) fn required_value<T: FromStr>(&self, name: &str) -> Result<T, ElbError> {
        self.required_text(name)?;
        self.value(name)?
            .ok_or_else(|| ElbError::invalid(format!("{name} is missing")))
    }

    /// Returns whether `name` or any `name.*` parameter is present. A parameter with an empty value counts as present,
    /// because the protocol encodes an empty list that way.
    pub(super) fn has(&self, name: &str) -> bool {
        let prefix = format!("{name}.");
        self.0
            .keys()
            .any(|key| key == name || key.starts_with(&prefix))
    }

    /// Returns the `name.*` parameters, with the prefix `name.` removed.
    pub(super) fn nested(&self, name: &str) -> Self {
        let prefix = format!("{name}.");
        let nested = self.0.iter().filter_map(|(key, value)| {
            Some((key.strip_prefix(&prefix)?.to_owned(), value.clone()))
        });
        Self(nested.collect())
    }

    /// Returns the members of a list of structures, in index order.
    pub(super) fn members(&self, name: &str) -> Vec<Self> {
        let members = self.nested(&format!("{name}.member"));
        members
            .indices()
            .iter()
            .map(|index| members.nested(&index.to_string()))
            .collect()
    }

    /// Returns the members of a list of strings, in index order.
    pub(super) fn strings(&self, name: &str) -> Vec<String> {
        let members = self.nested(&format!("{name}.member"));
        let indices = members.indices().into_iter();
        let values =
            indices.filter_map(|index| members.text(&index.to_string()).map(str::to_owned));
        values.collect()
    }

    fn indices(&self) -> BTreeSet<u32> {
        let keys = self.0.keys();
        keys.filter_map(|key| key.split('.').next()?.parse().ok())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_members_are_sorted_numerically() {
        let form =
            "A.member.10=c&A.member.2=b&A.member.1=a&B=&L.member.1.Port=80&L.member.1.Name=x+y%20z";
        let form = Form::parse("Action=X", form.as_bytes()).unwrap();
        assert_eq!(form.strings("A"), ["a", "b", "c"]);
        assert!(form.has("B") && form.strings("B").is_empty());
        assert_eq!(form.text("Action"), Some("X"));
        let listener = &form.members("L")[0];
        assert_eq!(listener.required_value::<u16>("Port").unwrap(), 80);
        assert_eq!(listener.text("Name"), Some("x y z"));
        assert!(listener.required_value::<u16>("Name").is_err());
        assert!(Form::parse("", b"\xff").is_err());
    }
}
