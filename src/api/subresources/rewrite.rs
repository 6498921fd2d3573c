//! Rewrites the links in proxied HTML, so that they go through the proxy too.
//!
//! A small scanner is used instead of an HTML parser, because only a few attribute values may change and
//! all other bytes must be preserved. The attributes are those of apimachinery's
//! `util/proxy/transport.go`.

/// The HTML attributes that hold a URL, by tag name.
const LINKS: [(&str, &[&str]); 19] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];

/// The proxy path, backend address and client host that are needed to rewrite a link.
pub struct LinkRewriteContext<'a> {
    /// The proxy's path on this server, as in `/api/v1/namespaces/a/pods/b/proxy`.
    pub prefix: &'a str,
    /// The host and port of the proxy's backend.
    pub target: &'a str,
    /// The client's `Host` header.
    pub host: &'a str,
}

/// Rewrites one URL from a page or a `Location` header.
pub fn address(context: &LinkRewriteContext<'_>, text: &str) -> String {
    let (host, path) = match split_url_host(text) {
        Some(parts) => parts,
        None => return text.to_owned(),
    };
    let other_host = !host.is_empty() && host != context.target && host != context.host;
    if other_host || !path.starts_with('/') || path.starts_with(context.prefix) {
        return text.to_owned();
    }
    format!("{}{path}", context.prefix)
}

/// Splits a URL into its host ("" if it has none) and the rest. Returns `None` for non-HTTP schemes.
fn split_url_host(text: &str) -> Option<(&str, &str)> {
    let rest = match text.split_once("://") {
        Some(("http" | "https", rest)) => rest,
        Some(_) => return None,
        None => match text.strip_prefix("//") {
            Some(rest) => rest,
            None => return Some(("", text)),
        },
    };
    let end = rest.find('/').unwrap_or(rest.len());
    Some((&rest[..end], if end == rest.len() { "/" } else { &rest[end..] }))
}

/// Rewrites all links in an HTML page.
pub fn page(html: &str, context: &LinkRewriteContext<'_>) -> String {
    let mut out = String::with_capacity(html.len() + html.len() / 8);
    let mut rest = html;
    while let Some(at) = rest.find('<') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        if rest.starts_with("<!--") {
            let end = rest.find("-->").map_or(rest.len(), |end| end + 3);
            out.push_str(&rest[..end]);
            rest = &rest[end..];
            continue;
        }
        let end = html_tag_length(rest);
        out.push_str(&rewrite_tag_links(&rest[..end], context));
        rest = &rest[end..];
    }
    out.push_str(rest);
    out
}

/// Returns the length of the tag at the start of `text`. A quoted value may contain `>`.
fn html_tag_length(text: &str) -> usize {
    let mut quote = None;
    for (at, character) in text.char_indices() {
        match (quote, character) {
            (None, '>') => return at + 1,
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), close) if open == close => quote = None,
            _ => {}
        }
    }
    text.len()
}

fn rewrite_tag_links(text: &str, context: &LinkRewriteContext<'_>) -> String {
    let name_end =
        text[1..].find(|c: char| !c.is_ascii_alphanumeric()).map_or(text.len(), |end| end + 1);
    let name = text[1..name_end].to_ascii_lowercase();
    let Some((_, links)) = LINKS.iter().find(|(tag, _)| *tag == name) else {
        return text.to_owned();
    };

    let mut out = text[..name_end].to_owned();
    let mut rest = &text[name_end..];
    while let Some(equals) = rest.find('=') {
        let before = rest[..equals].trim_end();
        let attribute = before.rsplit(|c: char| c.is_whitespace() || c == '/').next();
        let attribute = attribute.unwrap_or("").to_ascii_lowercase();
        let known = links.contains(&attribute.as_str());

        out.push_str(&rest[..=equals]);
        rest = &rest[equals + 1..];
        let spaces = rest.len() - rest.trim_start().len();
        out.push_str(&rest[..spaces]);
        rest = &rest[spaces..];

        let (open, value, after) = split_attribute_value(rest);
        let quote = open.map(String::from).unwrap_or_default();
        let rewritten = if known { address(context, value) } else { value.to_owned() };
        out.push_str(&format!("{quote}{rewritten}{quote}"));
        rest = after;
    }

    out.push_str(rest);
    out
}

/// Splits off an attribute value. Returns its quote character, the value and the remaining text.
fn split_attribute_value(text: &str) -> (Option<char>, &str, &str) {
    match text.chars().next() {
        Some(quote @ ('"' | '\'')) => match text[1..].find(quote) {
            Some(end) => (Some(quote), &text[1..=end], &text[end + 2..]),
            None => (None, text, ""),
        },
        _ => {
            let end = text.find(|c: char| c.is_whitespace() || c == '>').unwrap_or(text.len());
            (None, &text[..end], &text[end..])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: LinkRewriteContext<'_> = LinkRewriteContext {
        prefix: "/api/v1/namespaces/a/pods/b/proxy",
        target: "10.42.0.5:80",
        host: "h:1",
    };

    #[test]
    fn links_of_the_same_host_lead_through_the_proxy() {
        let prefix = CONTEXT.prefix;
        for (page_in, want) in [
            ("<a href=\"/x?y=1\">t</a>", format!("<a href=\"{prefix}/x?y=1\">t</a>")),
            ("<IMG alt='a=b' src='/i.png'/>", format!("<IMG alt='a=b' src='{prefix}/i.png'/>")),
            ("<a href=/x>", format!("<a href={prefix}/x>")),
            ("<a href=\"http://10.42.0.5:80/x\">", format!("<a href=\"{prefix}/x\">")),
            ("<a href=\"x/y\">", "<a href=\"x/y\">".to_owned()),
            ("<a href=\"https://other/x\">", "<a href=\"https://other/x\">".to_owned()),
            ("<p href=\"/x\">1 < 2", "<p href=\"/x\">1 < 2".to_owned()),
            ("<!-- <a href=\"/x\"> -->", "<!-- <a href=\"/x\"> -->".to_owned()),
            ("<a href=\"/x", "<a href=\"/x".to_owned()),
        ] {
            assert_eq!(page(page_in, &CONTEXT), want, "{page_in}");
        }
    }

    #[test]
    fn already_proxied_links_are_unchanged() {
        let there = format!("{}/x", CONTEXT.prefix);
        assert_eq!(address(&CONTEXT, &there), there);
    }
}
