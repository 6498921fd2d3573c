//! Finds which source files use which, from the paths in their code.
//!
//! A re-export is followed to the file that defines the item, so a `mod.rs` that only lists its folder's
//! items depends on nothing. Method calls are not seen.

use std::collections::{BTreeMap, BTreeSet};

/// How many imports are followed for one name.
///
/// The imports of a function or an inline module count as those of its file. So they can form a loop that
/// the compiler does not see, such as an inline `use super::name` and the parent's re-export of that name.
const REEXPORTS_MAX: usize = 16;

/// The segments of a path, such as `["api", "state", "Api"]`.
type ItemPath = Vec<String>;

/// For each file, the other files whose items it names.
pub type Graph = BTreeMap<String, BTreeSet<String>>;

#[derive(Default)]
struct Module {
    file: String,
    /// The names that `use` declarations introduce, with their paths as written.
    imports: BTreeMap<String, ItemPath>,
    /// The paths in the code and in private `use` declarations, as written.
    mentions: Vec<ItemPath>,
}

/// Returns the length of the string or character literal that `text` starts with, if any.
fn literal_length(text: &str) -> Option<usize> {
    if let Some(raw) = text.strip_prefix("br").or(text.strip_prefix('r')) {
        let hashes = raw.len() - raw.trim_start_matches('#').len();
        let body = raw[hashes..].strip_prefix('"')?;
        let end = format!("\"{}", "#".repeat(hashes));
        return Some(text.len() - body.len() + body.find(&end)? + end.len());
    }

    let quote = text.chars().next().filter(|first| ['"', '\''].contains(first))?;
    let is_lifetime =
        quote == '\'' && !text.starts_with("'\\") && text.chars().nth(2) != Some('\'');
    if is_lifetime {
        return None;
    }

    let mut characters = text.char_indices().skip(1);
    while let Some((index, character)) = characters.next() {
        if character == quote {
            return Some(index + 1);
        }
        if character == '\\' {
            characters.next();
        }
    }
    None
}

fn is_word(token: &str) -> bool {
    token.starts_with(|first: char| first.is_alphabetic() || first == '_')
}

/// Splits code into words, `::` and single characters, without its comments and literals.
fn tokens(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();

    while let Some(first) = text.chars().next() {
        let is_comment = text.starts_with("//");
        let skipped = if is_comment { text.find('\n') } else { literal_length(text) };
        if let Some(length) = skipped {
            text = &text[length..];
            continue;
        }

        let length = if is_word(text) {
            text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len())
        } else if text.starts_with("::") {
            2
        } else {
            first.len_utf8()
        };
        if !first.is_whitespace() {
            tokens.push(&text[..length]);
        }
        text = &text[length..];
    }

    tokens
}

/// Expands the tree of a `use` declaration into the names that it introduces and their paths.
fn expand_use(tree: &[&str]) -> Vec<(String, ItemPath)> {
    let mut found = Vec::new();
    let mut path = ItemPath::new();
    let mut alias = None;
    let mut group_depths = Vec::new();

    for (index, &token) in tree.iter().chain(&[","]).enumerate() {
        let previous = if index == 0 { "" } else { tree[index - 1] };
        match token {
            "{" => group_depths.push(path.len()),
            "," | "}" => {
                if !["}", ","].contains(&previous) {
                    let name = alias.take().or(path.last().cloned()).unwrap_or_default();
                    found.push((name, path.clone()));
                }
                if token == "}" {
                    group_depths.pop();
                }
                path.truncate(group_depths.last().copied().unwrap_or(0));
            }
            "::" | "as" => {}
            "self" if !path.is_empty() => {}
            _ if previous == "as" => alias = Some(token.to_owned()),
            _ => path.push(token.to_owned()),
        }
    }

    found
}

/// Returns the first two segments of each path that starts with `crate::`, as in `cli/ctl`.
///
/// It also finds the paths in groups, and in the strings of attributes.
pub fn crate_paths(text: &str) -> BTreeSet<String> {
    let lines = text.lines().filter_map(|line| line.split("//").next());
    let code = Vec::from_iter(lines).join("\n");

    let mut paths = BTreeSet::new();
    for rest in code.split("crate::").skip(1) {
        let is_in_path = |next: char| next.is_alphanumeric() || next == '_' || next == ':';
        let (start, after) =
            rest.split_at(rest.find(|next| !is_in_path(next)).unwrap_or(rest.len()));

        let is_group = after.starts_with('{') && (start.is_empty() || start.ends_with("::"));
        let tree = if is_group { rest.split(';').next().unwrap() } else { start };
        for (_, path) in expand_use(&tokens(tree)) {
            paths.insert(path[..path.len().min(2)].join("/"));
        }
    }
    paths
}

fn parse(file: &str, code: &str) -> Module {
    let mut module = Module { file: file.to_owned(), ..Module::default() };
    let tokens = tokens(code);

    let mut index = 0;
    while index < tokens.len() {
        let rest = &tokens[index..];
        let previous = if index == 0 { "" } else { tokens[index - 1] };

        if rest[0] == "use" && rest[1] != "<" {
            let end = rest.iter().position(|&token| token == ";").unwrap();
            let is_reexport = previous == "pub" || previous == ")";
            for (name, path) in expand_use(&rest[1..end]) {
                // A trait is used without being named again.
                if !is_reexport {
                    module.mentions.push(path.clone());
                }
                module.imports.insert(name, path);
            }
            index += end;
        } else if is_word(rest[0]) {
            let more = rest[1..].chunks_exact(2).take_while(|it| it[0] == "::" && is_word(it[1]));
            let segments = [rest[0]].into_iter().chain(more.map(|it| it[1]));
            let path: ItemPath = segments.map(str::to_owned).collect();
            index += path.len() * 2 - 1;

            // A lone lower-case word is far more often a variable or a field than an import.
            let is_variable = path.len() == 1 && rest[0].starts_with(char::is_lowercase);
            let is_call = rest.get(1) == Some(&"(") && !["fn", "."].contains(&previous);
            if (!is_variable || is_call) && previous != "in" {
                module.mentions.push(path);
            }
        } else {
            index += 1;
        }
    }

    module
}

/// What a path names.
enum Target {
    Module(ItemPath),
    /// An item that this module defines.
    ItemOf(ItemPath),
}

struct Crate(BTreeMap<ItemPath, Module>);

impl Crate {
    /// Resolves a path that is written in `from`. Returns `None` for other crates and local names.
    fn resolve(&self, from: &[String], path: &[String], depth: usize) -> Option<Target> {
        if depth > REEXPORTS_MAX {
            return None;
        }

        let mut module = from.to_vec();

        for (index, segment) in path.iter().enumerate() {
            let child = [module.as_slice(), std::slice::from_ref(segment)].concat();
            let import = self.0[&module].imports.get(segment);

            match segment.as_str() {
                "crate" => module.clear(),
                "super" => _ = module.pop(),
                "self" => {}
                _ if self.0.contains_key(&child) => module = child,
                // `use url::Url` and `use url` name a crate, and would otherwise resolve for ever.
                _ => match import.filter(|import| import[0] != *segment) {
                    Some(import) => match self.resolve(&module, import, depth + 1)? {
                        Target::Module(imported) => module = imported,
                        item => return Some(item),
                    },
                    None => return (index > 0).then_some(Target::ItemOf(module)),
                },
            }
        }

        Some(Target::Module(module))
    }
}

/// Builds the graph of these files, given as their path below `src/` and their code.
pub fn graph<'a>(sources: impl IntoIterator<Item = (&'a str, &'a str)>) -> Graph {
    let mut modules = BTreeMap::from([(ItemPath::new(), Module::default())]);
    for (file, code) in sources {
        let segments = file.trim_end_matches(".rs").split('/');
        let path = segments.filter(|&segment| segment != "mod").map(str::to_owned).collect();
        modules.insert(path, parse(file, code));
    }
    let all = Crate(modules);

    let mut graph = Graph::new();
    for (path, module) in &all.0 {
        let used = graph.entry(module.file.clone()).or_default();
        for mention in &module.mentions {
            if let Some(Target::ItemOf(owner)) = all.resolve(path, mention, 0)
                && owner != *path
                && !owner.is_empty()
            {
                used.insert(all.0[&owner].file.clone());
            }
        }
    }
    graph
}

#[test]
fn reexports_are_followed_and_text_is_ignored() {
    let graph = graph([
        ("a/mod.rs", "mod b; mod c; pub use b::{B, helper as renamed}; pub struct A;"),
        ("a/b.rs", "use super::{A, c::{self}}; fn f<'a>(_: &'a A) { c::g('\"') }"),
        ("a/c.rs", "// crate::d::D\nconst S: &str = r#\"\" crate::d::D\"#;\n"),
        ("d.rs", "use crate::a; use url::Url; fn f() { a::renamed() }"),
    ]);
    let used_by = |file: &str| Vec::from_iter(graph[file].iter().map(String::as_str));

    assert!(used_by("a/mod.rs").is_empty());
    assert_eq!(used_by("a/b.rs"), ["a/c.rs", "a/mod.rs"]);
    assert!(used_by("a/c.rs").is_empty());
    assert_eq!(used_by("d.rs"), ["a/b.rs"]);
}

#[test]
fn an_inline_test_can_import_a_name_that_the_parent_reexports() {
    let graph = graph([
        ("a/mod.rs", "mod b; pub use b::B;"),
        ("a/b.rs", "pub struct B; mod tests { use super::B; }"),
    ]);

    assert!(graph["a/b.rs"].is_empty());
}
