//! `get -o go-template=…`: an object through a template of Go's `text/template`.
//!
//! Why here besides jsonpath: scripts have carried such templates since kubectl's first versions.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gotmpl::TemplateError;
use gotmpl::Value as Go;

use crate::object::Value;

/// The template's name, which errors show; kubectl's.
const NAME: &str = "output";

/// A template that can be read, with kubectl's functions besides Go's.
#[derive(Clone)]
pub struct GoTemplate {
    text: Arc<str>,
    template: Arc<gotmpl::Template>,
}

impl std::fmt::Debug for GoTemplate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("GoTemplate").field(&self.text).finish()
    }
}

impl GoTemplate {
    /// Reads a template.
    pub fn parse(text: &str) -> Result<Self, String> {
        let template = gotmpl::Template::new(NAME)
            .func("exists", |words| Ok(Go::Bool(exists(words))))
            .func("base64decode", base64_decode)
            .parse(text)
            .map_err(|error| format!("error parsing template {text}, {error}"))?;
        Ok(Self { text: text.into(), template: Arc::new(template) })
    }

    /// What it makes of an object.
    pub fn print(&self, object: &Value) -> Result<String, String> {
        let made = gotmpl::to_value(object).and_then(|data| self.template.execute_to_string(&data));
        made.map_err(|error| format!("error executing template {:?}: {error}", self.text))
    }
}

/// `exists THING KEY…`: whether something stands at the end of that way.
fn exists(words: &[Go]) -> bool {
    let Some((thing, keys)) = words.split_first() else { return false };
    let end = keys.iter().try_fold(thing.clone(), |at, key| at.index(key).ok());
    end.is_some_and(|end| !matches!(end, Go::Nil))
}

fn base64_decode(words: &[Go]) -> Result<Go, TemplateError> {
    let [Go::String(text)] = words else {
        return Err(TemplateError::Exec("base64decode wants one text".to_owned()));
    };
    let failed = |error: &dyn std::fmt::Display| {
        TemplateError::Exec(format!("base64 decode failed: {error}"))
    };
    let bytes = BASE64_STANDARD.decode(text.as_bytes()).map_err(|error| failed(&error))?;
    let text = String::from_utf8(bytes).map_err(|error| failed(&error))?;
    Ok(Go::String(text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn templates_have_kubectls_functions() {
        let secret = json!({"data": {"key": "aGVsbG8="}, "items": [{"n": 3}, {"n": null}]});
        let print = |text: &str| GoTemplate::parse(text).unwrap().print(&secret);
        assert_eq!(print("{{.data.key | base64decode}} {{.none}}").unwrap(), "hello <no value>");
        assert_eq!(print("{{range .items}}{{.n}},{{end}}").unwrap(), "3,<no value>,");
        let found = "{{exists . \"items\" 0 \"n\"}} {{exists . \"items\" 1 \"n\"}} \
                     {{exists . \"items\" 9}} {{exists . \"none\" \"n\"}}";
        assert_eq!(print(found).unwrap(), "true false false false");
        assert!(print("{{base64decode \"%\"}}").unwrap_err().contains("base64 decode failed"));
        assert!(GoTemplate::parse("{{.x").is_err());
    }
}
