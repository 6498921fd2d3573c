//! `get -o go-template=…`: renders an object with a Go `text/template`, which many kubectl scripts use.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gotmpl::TemplateError;
use gotmpl::Value as Go;

use crate::object::Value;

/// The template name that appears in error messages, as in kubectl.
const NAME: &str = "output";

/// A template that does not parse.
#[derive(Debug, thiserror::Error)]
#[error("error parsing template {text}, {error}")]
pub struct InvalidTemplate {
    text: String,
    error: Box<TemplateError>,
}

/// A parsed template, with kubectl's `exists` and `base64decode` functions.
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
    pub fn parse(text: &str) -> Result<Self, InvalidTemplate> {
        let template = gotmpl::Template::new(NAME)
            .func("exists", |args| Ok(Go::Bool(key_path_exists(args))))
            .func("base64decode", base64_decode)
            .parse(text)
            .map_err(|error| InvalidTemplate { text: text.to_owned(), error: Box::new(error) })?;
        Ok(Self { text: text.into(), template: Arc::new(template) })
    }

    /// Executes the template on `object`.
    pub fn print(&self, object: &Value) -> anyhow::Result<String> {
        let rendered =
            gotmpl::to_value(object).and_then(|data| self.template.execute_to_string(&data));
        rendered
            .map_err(|error| anyhow::anyhow!("error executing template {:?}: {error}", self.text))
    }
}

/// `exists VALUE KEY…`: returns whether indexing `VALUE` by the keys yields a non-nil value.
fn key_path_exists(args: &[Go]) -> bool {
    let Some((root, keys)) = args.split_first() else { return false };
    let end = keys.iter().try_fold(root.clone(), |value, key| value.index(key).ok());
    end.is_some_and(|end| !matches!(end, Go::Nil))
}

fn base64_decode(args: &[Go]) -> Result<Go, TemplateError> {
    let [Go::String(text)] = args else {
        return Err(TemplateError::Exec(
            "base64decode requires exactly one string argument".to_owned(),
        ));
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
    fn templates_support_kubectl_functions() {
        let secret = json!({"data": {"key": "aGVsbG8="}, "items": [{"n": 3}, {"n": null}]});
        let print = |text: &str| GoTemplate::parse(text).unwrap().print(&secret);
        assert_eq!(print("{{.data.key | base64decode}} {{.none}}").unwrap(), "hello <no value>");
        assert_eq!(print("{{range .items}}{{.n}},{{end}}").unwrap(), "3,<no value>,");
        let found = "{{exists . \"items\" 0 \"n\"}} {{exists . \"items\" 1 \"n\"}} \
                     {{exists . \"items\" 9}} {{exists . \"none\" \"n\"}}";
        assert_eq!(print(found).unwrap(), "true false false false");
        assert!(
            print("{{base64decode \"%\"}}")
                .unwrap_err()
                .to_string()
                .contains("base64 decode failed")
        );
        assert!(GoTemplate::parse("{{.x").is_err());
    }
}
