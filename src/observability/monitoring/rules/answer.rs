//! A receiver's answer, in a form that may be logged: short, on one line and without credentials.

use std::time::Duration;

use http::StatusCode;
use http::header::RETRY_AFTER;
use url::{Position, Url};

use crate::object::Value;
use crate::stdx::encoding::{excerpt, percent};

const BODY_BYTES_MAX: usize = 8192;
const TEXT_CHARS_MAX: usize = 200;
/// Shorter parts of a URL or a header, such as `api`, are not taken for credentials.
const SECRET_BYTES_MIN: usize = 4;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
const IGNORED_PINGS: [&str; 2] = ["OK (not found)", "OK (rate limited)"];

/// An HTTP response. It is the error of a delivery that was refused.
#[derive(Debug, thiserror::Error)]
#[error("the receiver answered {text}")]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    /// The status and the start of the body.
    pub(super) text: String,
    pub(super) retry_after: Option<Duration>,
}

impl Answer {
    /// Sends a request to a receiver that is configured with `url`.
    pub(super) async fn fetch(request: reqwest::RequestBuilder, url: &Url) -> anyhow::Result<Self> {
        let (client, request) = request.build_split();
        let request = request.map_err(reqwest::Error::without_url)?;

        // Error pages often repeat the path, and some the headers.
        let in_url = format!("{} {}", url.password().unwrap_or(""), &url[Position::BeforePath..]);
        let mut secrets = vec![percent::decode_query(&in_url), in_url];
        let headers = request.headers().values().filter(|value| value.is_sensitive());
        secrets.extend(headers.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()));

        let mut response = client.execute(request).await.map_err(reqwest::Error::without_url)?;
        let mut body = Vec::new();
        while body.len() < BODY_BYTES_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }

        let status = response.status();
        let text = redact(&String::from_utf8_lossy(&body), &secrets.join(" "));
        Ok(Self {
            status,
            text: if text.is_empty() { status.to_string() } else { format!("{status}: {text}") },
            retry_after: retry_after(response.headers(), &body),
        })
    }

    /// Returns the text of a success.
    pub(super) fn accepted(self) -> anyhow::Result<String> {
        if self.status.is_success() { Ok(self.text) } else { Err(self.into()) }
    }

    /// Like [`Self::accepted`], for a heartbeat. Healthchecks answers a ping that it ignores with the status
    /// 200 too, and gives the reason in the body.
    pub(super) fn accepted_as_ping(self) -> anyhow::Result<String> {
        if IGNORED_PINGS.iter().any(|body| self.text.ends_with(body)) {
            let advice = "the ping was not recorded: check the URL, and that its check exists";
            return Err(anyhow::Error::new(self).context(advice));
        }
        self.accepted()
    }
}

/// Returns how long the receiver asks us to wait. Slack and Discord name the seconds in a header, and
/// Telegram in the body.
fn retry_after(headers: &http::HeaderMap, body: &[u8]) -> Option<Duration> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let header = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let seconds = header.or_else(|| json["parameters"]["retry_after"].as_f64())?;
    Some(Duration::try_from_secs_f64(seconds).ok()?.min(RETRY_AFTER_MAX))
}

/// Returns the start of `text` without the words of `secrets`. Single words are also found where the
/// punctuation between them has been escaped.
pub(super) fn redact(text: &str, secrets: &str) -> String {
    let words = secrets.split(|one: char| !one.is_alphanumeric() && !"-_".contains(one));
    let mut words: Vec<&str> = words.filter(|word| word.len() >= SECRET_BYTES_MIN).collect();
    words.sort_by_key(|word| std::cmp::Reverse(word.len()));

    let text = words.into_iter().fold(text.to_owned(), |text, word| text.replace(word, "***"));
    excerpt::one_line(text.trim(), TEXT_CHARS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_after_a_rate_limit_is_read_and_bounded() {
        let telegram = br#"{"ok":false,"error_code":429,"parameters":{"retry_after":7}}"#;
        assert_eq!(retry_after(&http::HeaderMap::new(), telegram), Some(Duration::from_secs(7)));

        for (value, millis) in [("1.5", Some(1500)), ("99999", Some(3_600_000)), ("-1", None)] {
            let headers = [(RETRY_AFTER, http::HeaderValue::from_static(value))].into_iter();
            assert_eq!(retry_after(&headers.collect(), b"[]"), millis.map(Duration::from_millis));
        }
    }
}
