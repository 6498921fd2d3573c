//! Splits text in the syntax of CoreDNS's Corefile into directives.

/// A server block, a plugin and its options.
const DEPTH_MAX: usize = 3;

/// A line, with the block that it opens.
#[derive(Debug, Default)]
pub(super) struct Directive<'a> {
    pub(super) line: usize,
    pub(super) words: Vec<&'a str>,
    pub(super) block: Vec<Self>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("line {0}: a quote is not closed")]
    OpenQuote(usize),
    #[error("line {0}: a block is not closed")]
    OpenBlock(usize),
    #[error("line {0}: unexpected brace")]
    UnexpectedBrace(usize),
}

enum Token<'a> {
    Word(&'a str),
    Open,
    Close,
}

/// A brace counts only as a word of its own, because `{1}` is a placeholder.
fn tokens(line: &str) -> Option<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    let mut rest = line.trim_start();

    while !rest.is_empty() && !rest.starts_with('#') {
        if let Some(quoted) = rest.strip_prefix('"') {
            let mut quotes = quoted.match_indices('"').map(|(at, _)| at);
            let end = quotes.find(|&at| !quoted[..at].ends_with('\\'))?;
            tokens.push(Token::Word(&quoted[..end]));
            rest = quoted[end + 1..].trim_start();
            continue;
        }

        let end = rest.find(|it: char| it.is_whitespace() || it == '#').unwrap_or(rest.len());
        tokens.push(match &rest[..end] {
            "{" => Token::Open,
            "}" => Token::Close,
            word => Token::Word(word),
        });
        rest = rest[end..].trim_start();
    }

    Some(tokens)
}

pub(super) fn parse(text: &str) -> Result<Vec<Directive<'_>>, SyntaxError> {
    // `parent` gets the directives that are read, and `outer` holds the blocks around it.
    let mut parent = Directive::default();
    let mut outer: Vec<Directive<'_>> = Vec::new();

    for (line, text) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let mut is_new_directive = true;

        for token in tokens(text).ok_or(SyntaxError::OpenQuote(line))? {
            let is_word = matches!(token, Token::Word(_));
            match token {
                Token::Word(word) => match parent.block.last_mut().filter(|_| !is_new_directive) {
                    Some(directive) => directive.words.push(word),
                    None => parent.block.push(Directive { line, words: vec![word], block: vec![] }),
                },
                Token::Open => {
                    let opened = parent.block.pop().filter(|_| outer.len() < DEPTH_MAX);
                    let opened = opened.ok_or(SyntaxError::UnexpectedBrace(line))?;
                    outer.push(std::mem::replace(&mut parent, opened));
                }
                Token::Close => {
                    let around = outer.pop().ok_or(SyntaxError::UnexpectedBrace(line))?;
                    let closed = std::mem::replace(&mut parent, around);
                    parent.block.push(closed);
                }
            }
            is_new_directive = !is_word;
        }
    }

    if outer.is_empty() { Ok(parent.block) } else { Err(SyntaxError::OpenBlock(parent.line)) }
}
