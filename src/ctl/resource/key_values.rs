//! `KEY=VALUE` and `KEY-` on the command line: what label, annotate and `set env` take.
//!
//! Why apart: the words before them name objects, and all must agree where the border is.

/// Splits words into those that name objects and those that change something.
pub fn split(words: &[String], what: &str) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let is_pair = |word: &String| {
        (word.contains('=') && !word.starts_with('=')) || (word.ends_with('-') && word != "-")
    };
    let at = words.iter().position(is_pair).unwrap_or(words.len());
    if let Some(late) = words[at..].iter().find(|word| !is_pair(word)) {
        anyhow::bail!("all resources must be specified before {what} changes: {late}");
    }
    Ok((words[..at].to_vec(), words[at..].to_vec()))
}

/// What pairs ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pairs {
    /// Set these; the last of a key counts.
    pub set: Vec<(String, String)>,
    /// Remove these.
    pub remove: Vec<String>,
}

impl Pairs {
    /// Reads pairs; `what` is what they are called when one is wrong.
    pub fn parse(words: &[String], what: &str) -> anyhow::Result<Self> {
        let mut pairs = Self::default();
        let mut wrong = Vec::new();
        for word in words {
            match (word.split_once('='), word.strip_suffix('-')) {
                (Some((key, value)), _) if !key.is_empty() => {
                    pairs.set.retain(|(known, _)| known != key);
                    pairs.set.push((key.to_owned(), value.to_owned()));
                }
                (None, Some(key)) if !key.is_empty() => pairs.remove.push(key.to_owned()),
                _ => wrong.push(word.as_str()),
            }
        }
        anyhow::ensure!(wrong.is_empty(), "invalid {what} format: {}", wrong.join(", "));
        Ok(pairs)
    }

    /// The keys that are both set and removed.
    pub fn torn(&self) -> Vec<&str> {
        let keys = self.remove.iter().map(String::as_str);
        keys.filter(|key| self.set.iter().any(|(set, _)| set == key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn objects_stand_before_changes() {
        let (objects, changes) = split(&words("pods a b x=1 y-"), "label").unwrap();
        assert_eq!((objects, changes), (words("pods a b"), words("x=1 y-")));
        let error = split(&words("pods x=1 a"), "label").unwrap_err();
        assert_eq!(error.to_string(), "all resources must be specified before label changes: a");
    }

    #[test]
    fn pairs_set_and_remove() {
        let pairs = Pairs::parse(&words("a=1 b=x=y a=2 c- a-"), "annotation").unwrap();
        let set = [("b", "x=y"), ("a", "2")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(pairs, Pairs { set: set.into(), remove: words("c a") });
        assert_eq!(pairs.torn(), ["a"]);
        assert!(Pairs::parse(&words("=1"), "annotation").is_err());
    }
}
