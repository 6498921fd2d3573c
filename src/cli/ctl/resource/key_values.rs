//! Parses the `KEY=VALUE` and `KEY-` arguments of commands such as `label`, `annotate` and `set`.

/// The value of a flag that takes `KEY=VALUE`.
#[derive(Clone, Debug)]
pub struct KeyValue {
    pub key: String,
    pub value: String,
}

/// Text that is not a [`KeyValue`].
#[derive(Debug, thiserror::Error)]
#[error("expected KEY=VALUE")]
pub struct NotKeyValue;

impl std::str::FromStr for KeyValue {
    type Err = NotKeyValue;

    fn from_str(text: &str) -> Result<Self, NotKeyValue> {
        let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
        let (key, value) = pair.ok_or(NotKeyValue)?;
        Ok(Self { key: key.to_owned(), value: value.to_owned() })
    }
}

/// Splits `args` into the leading resource arguments and the trailing `KEY=VALUE` or `KEY-` arguments.
pub fn split_resources_and_pairs(
    args: &[String],
    noun: &str,
) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let is_pair = |arg: &String| {
        (arg.contains('=') && !arg.starts_with('=')) || (arg.ends_with('-') && arg != "-")
    };

    let index = args.iter().position(is_pair).unwrap_or(args.len());
    if let Some(misplaced) = args[index..].iter().find(|arg| !is_pair(arg)) {
        anyhow::bail!("all resources must be specified before {noun} changes: {misplaced}");
    }
    Ok((args[..index].to_vec(), args[index..].to_vec()))
}

/// The keys to set and to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValueChanges {
    /// Keys to set. If a key is repeated, the last value wins.
    pub set: Vec<(String, String)>,
    pub remove: Vec<String>,
}

impl KeyValueChanges {
    /// Parses `KEY=VALUE` and `KEY-` arguments. `noun`, such as "label", is used in error messages.
    pub fn parse(args: &[String], noun: &str) -> anyhow::Result<Self> {
        let mut pairs = Self::default();
        let mut invalid = Vec::new();
        for arg in args {
            match (arg.split_once('='), arg.strip_suffix('-')) {
                (Some((key, value)), _) if !key.is_empty() => {
                    pairs.set.retain(|(known, _)| known != key);
                    pairs.set.push((key.to_owned(), value.to_owned()));
                }
                (None, Some(key)) if !key.is_empty() => pairs.remove.push(key.to_owned()),
                _ => invalid.push(arg.as_str()),
            }
        }

        anyhow::ensure!(invalid.is_empty(), "invalid {noun} format: {}", invalid.join(", "));
        Ok(pairs)
    }

    /// Returns the keys that are both set and removed.
    pub fn conflicts(&self) -> Vec<&str> {
        let keys = self.remove.iter().map(String::as_str);
        keys.filter(|key| self.set.iter().any(|(set, _)| set == key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args_from_text(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn resources_must_precede_changes() {
        let (objects, changes) =
            split_resources_and_pairs(&args_from_text("pods a b x=1 y-"), "label").unwrap();
        assert_eq!((objects, changes), (args_from_text("pods a b"), args_from_text("x=1 y-")));
        let error = split_resources_and_pairs(&args_from_text("pods x=1 a"), "label").unwrap_err();
        assert_eq!(error.to_string(), "all resources must be specified before label changes: a");
    }

    #[test]
    fn parses_assignments_and_removals() {
        let pairs =
            KeyValueChanges::parse(&args_from_text("a=1 b=x=y a=2 c- a-"), "annotation").unwrap();
        let set = [("b", "x=y"), ("a", "2")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(pairs, KeyValueChanges { set: set.into(), remove: args_from_text("c a") });
        assert_eq!(pairs.conflicts(), ["a"]);
        assert!(KeyValueChanges::parse(&args_from_text("=1"), "annotation").is_err());
    }
}
