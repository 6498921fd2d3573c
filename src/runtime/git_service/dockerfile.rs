//! Finds the images that a Dockerfile uses, so that the node can check who may use them.
//!
//! A builder takes any image that its Docker has, also another namespace's private one. This reader must
//! therefore never miss an image. Where builders differ, or where a here-document may hide the start of an
//! instruction, it takes every line for one. It refuses a name that it cannot work out.

use std::collections::{BTreeMap, BTreeSet};

use crate::compose::project::model::Pairs;

const OFFICIAL_FRONTEND: &str = "docker/dockerfile";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DockerfileError {
    #[error("line {0}: clusterd cannot tell which image this uses: write its name more plainly")]
    UnclearImage(usize),
    #[error("line {0}: the node builds only for its own platform: remove --platform")]
    ForeignPlatform(usize),
    #[error(
        "line {0}: ADD takes only plain paths of the context here, because Docker would fetch a \
         URL from the host's network: use COPY, or RUN with curl"
    )]
    RemoteSource(usize),
    #[error("line {0}: only ARG can come before the first FROM")]
    BeforeFrom(usize),
    #[error("a `syntax` other than {OFFICIAL_FRONTEND}, or an `escape`, is not supported")]
    Directive,
}

type Result<T> = std::result::Result<T, DockerfileError>;

/// What decides the images, besides the Dockerfile.
pub(super) struct Setting<'a> {
    pub arguments: &'a Pairs,
    /// The variables that the builder defines by itself.
    pub predefined: Pairs,
    /// The names of the additional contexts.
    pub contexts: BTreeSet<String>,
    /// Such as `linux/amd64`.
    pub platform: &'a str,
}

pub(super) struct Dockerfile {
    /// The lines for the builder, with their line feeds.
    lines: Vec<String>,
    /// The index of the last line of each `FROM`.
    stage_starts: BTreeSet<usize>,
    pub images: BTreeSet<String>,
}

/// Lines that backslashes have joined.
#[derive(Default)]
struct Instruction {
    text: String,
    /// Where in `text` each line starts, by the line's index in the file.
    starts: BTreeMap<usize, usize>,
}

fn join_lines(lines: &[String]) -> Vec<Instruction> {
    let mut all = Vec::new();
    let mut current = Instruction::default();

    for (index, line) in lines.iter().enumerate() {
        if line.trim().is_empty() || line.trim_start().starts_with('#') {
            continue;
        }

        let line = line.trim_end_matches(['\r', '\n']);
        let continued = line.trim_end_matches([' ', '\t']).strip_suffix('\\');
        current.starts.insert(index, current.text.len());
        current.text.push_str(continued.unwrap_or(line));
        if continued.is_none() {
            all.push(std::mem::take(&mut current));
        }
    }

    all.push(current);
    all
}

/// Takes the first word from `text`, without its quotes. Returns `None` if builders may read it otherwise.
fn take_word(text: &mut &str) -> Option<String> {
    let mut word = String::new();
    let mut quote = None;
    let mut letters = text.trim_start().chars();

    for letter in letters.by_ref() {
        match letter {
            _ if letter == '\\' || !letter.is_ascii() => return None,
            _ if quote == Some(letter) => quote = None,
            '"' | '\'' if quote.is_none() => quote = Some(letter),
            _ if letter.is_whitespace() && quote.is_none() => break,
            _ => word.push(letter),
        }
    }

    *text = letters.as_str().trim_start();
    quote.is_none().then_some(word)
}

/// Takes the options, such as `--from=build`, from the start of `text`.
fn take_options(text: &mut &str) -> Option<Vec<String>> {
    let mut options = Vec::new();
    while text.starts_with("--") {
        options.push(take_word(text)?);
    }
    Some(options)
}

/// Returns an instruction's keyword in capitals, and the rest.
fn split_keyword(text: &str) -> (String, &str) {
    let text = text.trim();
    let (keyword, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (keyword.to_ascii_uppercase(), rest.trim_start())
}

/// Whether the arguments of an `ADD` surely name no URL. Each URL has a colon, or gets one from a variable or
/// an escape. The last word is the destination, unless the arguments are JSON.
fn has_local_sources(mut text: &str) -> bool {
    if take_options(&mut text).is_none() {
        return false;
    }

    let sources = match text.rsplit_once(char::is_whitespace) {
        Some((sources, _destination)) if !text.starts_with('[') => sources,
        _ => text,
    };
    !sources.contains([':', '$', '\\'])
}

/// Whether an image's `ONBUILD` instruction, which the builder runs, uses neither another image nor a URL.
pub(super) fn is_harmless_trigger(instruction: &str) -> bool {
    let setting = Setting {
        arguments: &Pairs::new(),
        predefined: Pairs::new(),
        contexts: BTreeSet::new(),
        platform: "",
    };
    let read = Dockerfile::read(&format!("FROM scratch\n{instruction}"), &setting);
    read.is_ok_and(|file| file.images.is_empty())
}

struct Reader<'a> {
    setting: &'a Setting<'a>,
    /// The variables that `FROM` can use. One whose value is unclear is `None`.
    variables: BTreeMap<String, Option<String>>,
    /// The names that stand for an earlier stage or an additional context.
    stages: BTreeSet<String>,
    images: BTreeSet<String>,
}

impl Reader<'_> {
    /// Replaces `$NAME`, `${NAME}` and `${NAME:-default}`. Returns `None` for any other form.
    fn expand(&self, text: &str) -> Option<String> {
        let mut parts = text.split('$');
        let mut expanded = parts.next()?.to_owned();

        for part in parts {
            let is_end = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
            let (inner, rest) = match part.strip_prefix('{') {
                Some(braced) => braced.split_once('}')?,
                None => part.split_at(part.find(is_end).unwrap_or(part.len())),
            };

            let (name, default) = inner.split_once(":-").unwrap_or((inner, ""));
            let value = self.variables.get(name)?.as_deref()?;
            expanded.extend([if value.is_empty() { default } else { value }, rest]);
        }
        // Without a limit, each ARG could double the length of a value.
        (expanded.len() <= 1024).then_some(expanded)
    }

    fn declare(&mut self, mut text: &str) {
        while !text.is_empty() {
            let Some(word) = take_word(&mut text) else {
                // The rest of the line may set any variable.
                return self.variables.values_mut().for_each(|value| *value = None);
            };

            let (name, value) = match word.split_once('=') {
                Some((name, default)) => (name, self.expand(default)),
                // Builders differ in whether this keeps an earlier value.
                None => (word.as_str(), (!self.variables.contains_key(&word)).then(String::new)),
            };
            if !name.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
                || name.contains('$')
            {
                return self.variables.values_mut().for_each(|value| *value = None);
            }

            let value = self.setting.arguments.get(name).cloned().or(value);
            self.variables.insert(name.to_owned(), value);
        }
    }

    fn add_source(&mut self, name: &str) {
        if name != "scratch" && !self.stages.contains(name) {
            self.images.insert(name.to_owned());
        }
    }

    /// Returns the name of the stage, which may be empty, or `None` if no builder would take this for `FROM`.
    fn read_from(&mut self, mut text: &str, line: usize) -> Result<Option<String>> {
        let unclear = || DockerfileError::UnclearImage(line);
        let options = take_options(&mut text).ok_or_else(unclear)?;
        if !text.is_ascii() {
            return Err(unclear());
        }

        let (mut word, stage) = match Vec::from_iter(text.split_whitespace().take(4))[..] {
            [word] => (word, ""),
            [word, link, stage] if link.eq_ignore_ascii_case("as") => (word, stage),
            _ => return Ok(None),
        };
        if word.contains([';', '(', ')', ',']) && !word.contains('$') {
            return Ok(None);
        }

        for platform in options.iter().filter_map(|option| option.strip_prefix("--platform=")) {
            if self.expand(platform).as_deref() != Some(self.setting.platform) {
                return Err(DockerfileError::ForeignPlatform(line));
            }
        }

        let name = take_word(&mut word).and_then(|word| self.expand(&word)).ok_or_else(unclear)?;
        self.add_source(&name);
        Ok(Some(stage.to_ascii_lowercase()))
    }

    /// Reads `COPY --from=NAME` and `RUN --mount=from=NAME`.
    fn read_options(&mut self, mut text: &str, line: usize) -> Result<()> {
        let options = take_options(&mut text).ok_or(DockerfileError::UnclearImage(line))?;

        for option in options.iter().map(|option| option.replace('"', "")) {
            let fields = option.strip_prefix("--mount=").unwrap_or(option.trim_start_matches('-'));
            for (key, name) in fields.split(',').filter_map(|field| field.split_once('=')) {
                let is_source = key.trim().eq_ignore_ascii_case("from") && !name.is_empty();
                let is_number = option.starts_with("--from=") && name.parse::<u16>().is_ok();
                let is_stage = self.stages.contains(&name.to_ascii_lowercase());
                if is_source && !is_number && !is_stage {
                    self.add_source(name);
                }
            }
        }
        Ok(())
    }

    /// Reads one instruction. Returns the name of the stage if it is a `FROM`.
    fn read(&mut self, text: &str, line: usize) -> Result<Option<String>> {
        let (mut keyword, mut rest) = split_keyword(text);
        if keyword.starts_with("ONBU") {
            take_options(&mut rest).ok_or(DockerfileError::UnclearImage(line))?;
            (keyword, rest) = split_keyword(rest);
        }

        match keyword.as_str() {
            "FROM" => self.read_from(rest, line),
            "ADD" if !has_local_sources(rest) => Err(DockerfileError::RemoteSource(line)),
            "COPY" | "ADD" | "RUN" => self.read_options(rest, line).map(|()| None),
            _ => Ok(None),
        }
    }
}

/// Turns the parser's directives into plain comments, so that the builder's own frontend reads the file.
/// Any other frontend could ignore the limits, and use any image.
fn disable_directives(lines: &mut [String]) -> Result<()> {
    for comment in lines.iter().map_while(|line| line.trim().strip_prefix('#')) {
        let Some((key, value)) = comment.split_once('=') else { break };
        let frontend = value.trim().trim_start_matches("docker.io/").split([':', '@']).next();
        match key.trim().to_ascii_lowercase().as_str() {
            "syntax" if frontend != Some(OFFICIAL_FRONTEND) => Err(DockerfileError::Directive),
            "escape" if value.trim() != "\\" => Err(DockerfileError::Directive),
            _ => Ok(()),
        }?;
    }

    if let Some(first) = lines.first_mut().filter(|line| line.trim_start().starts_with('#')) {
        "#\n".clone_into(first);
    }
    Ok(())
}

impl Dockerfile {
    pub(super) fn read(text: &str, setting: &Setting<'_>) -> Result<Self> {
        let text = text.trim_start_matches('\u{feff}');
        let mut lines = Vec::from_iter(text.split_inclusive('\n').map(str::to_owned));
        disable_directives(&mut lines)?;

        let instructions = join_lines(&lines);
        let has_odd_end = |line: &String| line.trim_end().ends_with("\\\\") || line.trim() == "\\";
        let is_doubtful = instructions.iter().any(|joined| joined.text.contains("<<"))
            || lines.iter().any(has_odd_end);

        let predefined = setting.predefined.iter().map(|(name, value)| {
            (name.clone(), Some(setting.arguments.get(name).unwrap_or(value).clone()))
        });
        let stages = setting.contexts.clone();
        let mut reader =
            Reader { setting, variables: predefined.collect(), stages, images: BTreeSet::new() };

        let mut stage_starts = BTreeSet::new();
        for Instruction { text, starts } in &instructions {
            let Some((first, last)) = starts.keys().min().zip(starts.keys().max()) else {
                continue;
            };

            let (keyword, rest) = split_keyword(text);
            if let Some(stage) = reader.read(text, first + 1)? {
                reader.stages.insert(stage);
                stage_starts.insert(*last);
            } else if stage_starts.is_empty() && keyword == "ARG" {
                reader.declare(rest);
            } else if stage_starts.is_empty() {
                return Err(DockerfileError::BeforeFrom(first + 1));
            }

            if !is_doubtful {
                continue;
            }
            for (index, start) in starts.iter().skip(1) {
                if stage_starts.is_empty() {
                    reader.variables.values_mut().for_each(|value| *value = None);
                }
                reader.read(&text[*start..], index + 1)?;
            }
        }
        Ok(Self { lines, stage_starts, images: reader.images })
    }

    /// Returns the text for the builder. With a `cache_key`, only builds with that key share their steps.
    pub(super) fn text(&self, cache_key: Option<&str>) -> String {
        let mut text = String::new();
        for (index, line) in self.lines.iter().enumerate() {
            text.push_str(line);
            if let Some(key) = cache_key
                && self.stage_starts.contains(&index)
            {
                text.push_str(&format!("\nARG CLUSTERD_CACHE={key}\n"));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Dockerfile> {
        let setting = Setting {
            arguments: &[("GIVEN".to_owned(), "3".to_owned())].into(),
            predefined: [("BUILDPLATFORM".to_owned(), "linux/amd64".to_owned())].into(),
            contexts: ["assets".to_owned()].into(),
            platform: "linux/amd64",
        };
        Dockerfile::read(text, &setting)
    }

    #[test]
    fn every_image_is_found_and_no_stage() {
        for (text, expected) in [
            ("FROM a AS one\nFROM one\nCOPY --from=One x y\nCOPY --from=0 x y", "a"),
            ("ARG V=\"1\" GIVEN=2\nARG E\nfrom a:${V}.$GIVEN${E:-x}", "a:1.3x"),
            ("FROM --platform=$BUILDPLATFORM \\\n# note\n  a\nCOPY --from=assets x y", "a"),
            ("FROM scratch\nRUN --mount=type=bind,from=b uvx --from=c", "b"),
            ("FROM a\nONBUILD COPY --chown=\"x y\" --from=\"b\" x y", "a b"),
            ("FROM a\nCOPY --from=b x y\nFROM a AS b", "a b"),
            ("FROM a\nRUN <<END\nfrom os import path\nFROM users;\nEND", "a"),
            ("FROM a\nRUN echo \\\\\nFROM b", "a b"),
        ] {
            assert_eq!(Vec::from_iter(read(text).unwrap().images).join(" "), expected, "{text}");
        }
    }

    #[test]
    fn what_cannot_be_checked_is_refused() {
        for (text, expected) in [
            ("FROM $UNKNOWN", DockerfileError::UnclearImage(1)),
            ("ARG A=1\nFROM ${A:+b}", DockerfileError::UnclearImage(2)),
            ("FROM --platform=linux/arm64 a", DockerfileError::ForeignPlatform(1)),
            ("FROM a\nADD --chown=1:1 https://a.test/x $TO", DockerfileError::RemoteSource(2)),
            ("FROM a\nADD --chown=1:1 x $TO\nONBUILD ADD $URL .", DockerfileError::RemoteSource(3)),
            ("// syntax=other\nFROM a", DockerfileError::BeforeFrom(1)),
            ("# syntax=other/frontend\nFROM a", DockerfileError::Directive),
        ] {
            assert_eq!(read(text).err(), Some(expected), "{text}");
        }
    }

    #[test]
    fn the_builder_gets_no_directive() {
        let file = read("# syntax=docker/dockerfile:1\nFROM a\nRUN b\n").unwrap();
        assert_eq!(file.text(None), "#\nFROM a\nRUN b\n");
        assert_eq!(file.text(Some("k")), "#\nFROM a\n\nARG CLUSTERD_CACHE=k\nRUN b\n");
    }
}
