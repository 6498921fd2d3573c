//! Reads a configuration document field by field, so that every error names its place.

use std::fmt::Display;

use crate::object::Value;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    /// The YAML decoder's message.
    #[error("{0}")]
    Syntax(String),
    #[error("the file must hold one AuthenticationConfiguration of apiserver.config.k8s.io/v1")]
    WrongKind,
    #[error("{path}: {problem}")]
    Field { path: String, problem: String },
}

pub(super) type Result<T> = std::result::Result<T, ConfigError>;

/// A value with its path. As in Go, one that is null or absent reads as empty.
pub(super) struct Field<'a> {
    path: String,
    value: &'a Value,
}

impl<'a> Field<'a> {
    pub(super) fn root(value: &'a Value) -> Self {
        Self { path: String::new(), value }
    }

    pub(super) fn get(&self, name: &str) -> Self {
        let separator = if self.path.is_empty() { "" } else { "." };
        Self { path: format!("{}{separator}{name}", self.path), value: &self.value[name] }
    }

    pub(super) fn error(&self, problem: impl Display) -> ConfigError {
        ConfigError::Field { path: self.path.clone(), problem: problem.to_string() }
    }

    pub(super) fn require(&self, condition: bool, problem: &str) -> Result<()> {
        if condition { Ok(()) } else { Err(self.error(problem)) }
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Refuses other fields, because a misspelled rule would let every token pass.
    pub(super) fn allow_only(&self, names: &[&str]) -> Result<()> {
        let Some(fields) = self.value.as_object() else {
            return self.require(!self.is_set(), "must be a map");
        };

        match fields.keys().find(|name| !names.contains(&name.as_str())) {
            Some(name) => {
                Err(self.get(name).error(format!("unknown field; use {}", names.join(", "))))
            }
            None => Ok(()),
        }
    }

    pub(super) fn text(&self) -> Result<&'a str> {
        self.require(self.value.is_string() || !self.is_set(), "must be a string; quote it")?;
        Ok(self.value.as_str().unwrap_or_default())
    }

    pub(super) fn required_text(&self) -> Result<&'a str> {
        let text = self.text()?;
        self.require(!text.is_empty(), "is required")?;
        Ok(text)
    }

    pub(super) fn boolean(&self) -> Result<bool> {
        self.require(self.value.is_boolean() || !self.is_set(), "must be true or false")?;
        Ok(self.value.as_bool().unwrap_or_default())
    }

    pub(super) fn items(&self) -> Result<Vec<Self>> {
        self.require(self.value.is_array() || !self.is_set(), "must be a list")?;

        let items = self.value.as_array().into_iter().flatten().enumerate();
        Ok(items.map(|(at, value)| Self { path: format!("{}[{at}]", self.path), value }).collect())
    }

    /// Checks that no two items of a list have the same text at `path`, unless it is empty.
    pub(super) fn require_unique(&self, path: &[&str]) -> Result<()> {
        let mut seen = Vec::new();
        for item in self.items()? {
            let field = path.iter().fold(item, |field, name| field.get(name));
            let text = field.text()?;
            field.require(text.is_empty() || !seen.contains(&text), "is given twice")?;
            seen.push(text);
        }
        Ok(())
    }
}
