//! Serves container logs at `/containerLogs/NAMESPACE/POD/CONTAINER`.

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use http::Response;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use k8s_openapi::api::core::v1 as core;

use crate::interfaces::node::NodeBody;
use crate::interfaces::service::Parameters;
use crate::object::stack::{AFTER_RUN, ALL_RUNS, LAST_RUN};
use crate::object::status::{Result, Status};
use crate::object::time;
use crate::reconcile::Object;
use crate::runtime::Host;
use crate::runtime::engine::OutputStream;
use crate::runtime::engine::{EngineError, LogQuery, Output};

/// The query parameters of a log request.
struct LogRequest {
    query: LogQuery,
    previous: bool,
    limit: Option<u64>,
}

impl LogRequest {
    fn parse(host: &Host, query: &Parameters) -> Result<Self> {
        let ago = number_parameter(query, "sinceSeconds")?.map(std::time::Duration::from_secs);
        let since = match query.first("sinceTime").filter(|text| !text.is_empty()) {
            Some(text) => {
                Some(time::parse(text).ok_or_else(|| invalid_parameter("sinceTime", text))?)
            }
            None => ago.map(|ago| host.clock.now() - ago),
        };

        let (stdout, stderr) = match query.first("stream").unwrap_or("All") {
            "Stdout" => (true, false),
            "Stderr" => (false, true),
            "" | "All" => (true, true),
            other => return Err(Status::bad_request(format!("invalid stream type {other:?}"))),
        };

        Ok(Self {
            query: LogQuery {
                follow: query.is_set("follow"),
                tail: number_parameter(query, "tailLines")?,
                since,
                timestamps: query.is_set("timestamps"),
                stdout,
                stderr,
            },
            previous: query.is_set("previous"),
            limit: number_parameter(query, "limitBytes")?,
        })
    }
}

fn invalid_parameter(name: &str, text: &str) -> Status {
    Status::bad_request(format!("invalid {name}: {text:?}"))
}

fn number_parameter(query: &Parameters, name: &str) -> Result<Option<u64>> {
    let text = query.first(name).filter(|text| !text.is_empty());
    text.map(|text| text.parse().map_err(|_| invalid_parameter(name, text))).transpose()
}

/// The container that a request names.
#[derive(Clone, Copy, Debug)]
struct Subject<'a> {
    pod: &'a str,
    container: &'a str,
}

impl std::fmt::Display for Subject<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "container {:?} in pod {:?}", self.container, self.pod)
    }
}

/// A pod's status names no container that has the requested log. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
enum NoLog<'a> {
    #[error("{0} is not available")]
    NoStatus(Subject<'a>),
    #[error("previous terminated {0} not found")]
    NoPrevious(Subject<'a>),
    #[error("{0} is terminated")]
    Terminated(Subject<'a>),
    #[error("{0} is waiting to start - no logs yet")]
    NotStarted(Subject<'a>),
    #[error("{subject} is waiting to start: {}", describe_waiting_reason(reason))]
    Waiting { subject: Subject<'a>, reason: String },
}

fn describe_waiting_reason(reason: &str) -> &str {
    match reason {
        "ErrImagePull" => "image can't be pulled",
        "ImagePullBackOff" => "trying and failing to pull image",
        other => other,
    }
}

/// Finds the id of the requested container in the pod's status.
fn container_id<'a>(
    pod: &'a core::Pod,
    name: &'a str,
    previous: bool,
) -> std::result::Result<String, NoLog<'a>> {
    let subject = Subject { pod: pod.name(), container: name };
    let status = pod.status.clone().unwrap_or_default();
    let lists = [
        status.container_statuses,
        status.init_container_statuses,
        status.ephemeral_container_statuses,
    ];
    let found = lists.into_iter().flatten().flatten().find(|status| status.name == name);
    let found = found.ok_or(NoLog::NoStatus(subject))?;

    let state = found.state.unwrap_or_default();
    let last = found.last_state.unwrap_or_default();
    let before = last.terminated.as_ref().and_then(|ended| ended.container_id.clone());

    let id = if previous {
        before.ok_or(NoLog::NoPrevious(subject))?
    } else if state.running.is_some() {
        found.container_id.unwrap_or_default()
    } else if let Some(ended) = state.terminated {
        ended.container_id.or(before).ok_or(NoLog::Terminated(subject))?
    } else if last.terminated.is_some() {
        before.ok_or(NoLog::Terminated(subject))?
    } else {
        let reason = state.waiting.and_then(|waiting| waiting.reason).unwrap_or_default();
        return Err(match reason.is_empty() {
            true => NoLog::NotStarted(subject),
            false => NoLog::Waiting { subject, reason },
        });
    };

    Ok(engine_id(&id).to_owned())
}

/// Streams a container's log. With `follow`, the stream ends when the container exits.
pub async fn stream(
    host: &Host,
    pod: &core::Pod,
    container: &str,
    query: &Parameters,
) -> Result<BoxStream<'static, std::io::Result<Bytes>>> {
    let request = LogRequest::parse(host, query)?;
    let mut id = match container_id(pod, container, request.previous) {
        Ok(id) => id,
        Err(error) => {
            // The status may lag behind the engine.
            let mut started =
                host.started_containers(pod, container).await.map_err(Status::internal)?;
            if request.previous {
                started.pop();
            }
            started.pop().ok_or_else(|| Status::bad_request(error.to_string()))?.id
        }
    };

    let mut runs = Vec::new();
    let last_run = query.first(LAST_RUN).map(engine_id);
    if query.is_set(ALL_RUNS) || last_run.is_some_and(|run| run != id) {
        let started = host.started_containers(pod, container).await.map_err(Status::internal)?;
        runs.extend(started.into_iter().map(|run| run.id));
        // A client must get only the runs of this container, whatever ID it sends.
        if let Some(run) = runs.iter().find(|run| Some(run.as_str()) == last_run) {
            id.clone_from(run);
        }
    }

    let output = host.engine.logs(&id, &request.query).await.map_err(|error| match error {
        EngineError::NotFound(_) => Status::bad_request(format!(
            "unable to retrieve container logs for docker://{id}: container {container:?} in pod \
             {:?} was removed from the node, and its log with it",
            pod.name()
        )),
        other => Status::internal(other),
    })?;

    let output = match query.is_set(ALL_RUNS) {
        true => {
            let runs = runs_between(&runs, query.first(AFTER_RUN).map(engine_id), &id);
            earlier_runs(host, runs, &id, &request.query).await?.chain(output).boxed()
        }
        false => output,
    };

    let mut remaining = request.limit.unwrap_or(u64::MAX);
    let truncated = output.map(move |chunk| {
        let (Output::Stdout(bytes) | Output::Stderr(bytes)) =
            chunk.map_err(std::io::Error::other)?;
        let length = usize::try_from(remaining).unwrap_or(usize::MAX).min(bytes.len());
        remaining -= length as u64;
        Ok((bytes.slice(..length), remaining == 0))
    });
    // End the stream after the chunk that reaches `limitBytes`.
    let mut reached_limit = false;
    let bounded = truncated.take_while(move |chunk| {
        let take = !reached_limit;
        reached_limit = chunk.as_ref().is_ok_and(|(_, last)| *last);
        std::future::ready(take)
    });
    Ok(bounded.map(|chunk| chunk.map(|(bytes, _)| bytes)).boxed())
}

fn engine_id(container_id: &str) -> &str {
    container_id.trim_start_matches("docker://")
}

/// Returns the runs after one and before another. If the first is not among them, none is left out for it.
fn runs_between<'a>(runs: &'a [String], after: Option<&str>, before: &str) -> &'a [String] {
    let position = |id: &str| runs.iter().position(|run| run == id);
    let start = after.and_then(position).map_or(0, |index| index + 1);
    runs.get(start..position(before).unwrap_or(0)).unwrap_or_default()
}

/// Returns the output of the runs before the container `id`, or as much of it as the query's tail lacks.
async fn earlier_runs(
    host: &Host,
    runs: &[String],
    id: &str,
    query: &LogQuery,
) -> Result<OutputStream> {
    let mut query = LogQuery { follow: false, ..query.clone() };
    let mut later = id;
    let mut outputs = Vec::new();
    for run in runs.iter().rev() {
        if let Some(wanted) = query.tail {
            let output = host.engine.logs(later, &query).await.map_err(Status::internal)?;
            query.tail = Some(wanted.saturating_sub(count_lines(output).await));
        }
        if query.tail == Some(0) {
            break;
        }

        // Somebody may have pruned the container.
        let Ok(output) = host.engine.logs(run, &query).await else { break };
        outputs.push(with_final_newline(output));
        later = run;
    }
    Ok(futures::stream::iter(outputs.into_iter().rev()).flatten().boxed())
}

/// Ends the last line of a run, so that the next run's first line and its timestamp do not continue it.
fn with_final_newline(output: OutputStream) -> OutputStream {
    let state = (output.fuse(), false);
    let ended = futures::stream::unfold(state, |(mut output, is_inside_line)| async move {
        let newline = is_inside_line.then(|| Ok(Output::Stdout(Bytes::from_static(b"\n"))));
        let chunk = output.next().await.or(newline)?;

        let is_inside_line = match &chunk {
            Ok(Output::Stdout(bytes) | Output::Stderr(bytes)) => {
                bytes.last().map_or(is_inside_line, |last| *last != b'\n')
            }
            Err(_) => false,
        };
        Some((chunk, (output, is_inside_line)))
    });
    ended.boxed()
}

async fn count_lines(mut output: OutputStream) -> u64 {
    let mut lines = 0;
    while let Some(Ok(Output::Stdout(bytes) | Output::Stderr(bytes))) = output.next().await {
        lines += memchr::memchr_iter(b'\n', &bytes).count() as u64;
    }
    lines
}

/// Wraps a log stream in a plain-text HTTP response.
pub fn response(stream: BoxStream<'static, std::io::Result<Bytes>>) -> Response<NodeBody> {
    let body = StreamBody::new(stream.map(|chunk| chunk.map(Frame::data))).boxed_unsync();
    let mut response = Response::new(body);
    let kind = http::HeaderValue::from_static("text/plain");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_followed_log_goes_on_with_each_run_that_it_has_missed() {
        let runs = ["a", "b", "c", "d"].map(str::to_owned);
        assert_eq!(runs_between(&runs, None, "c"), ["a", "b"]);
        assert_eq!(runs_between(&runs, Some("a"), "d"), ["b", "c"]);
        assert_eq!(runs_between(&runs, Some("removed"), "b"), ["a"]);
        assert!(runs_between(&runs, Some("d"), "c").is_empty());
    }

    #[tokio::test]
    async fn an_earlier_run_ends_with_a_whole_line() {
        for (chunks, lines) in [(&[][..], 0), (&["a\n", ""], 1), (&["a\n", "b", ""], 2)] {
            let output =
                futures::stream::iter(chunks).map(|text| Ok(Output::Stdout((*text).into())));
            assert_eq!(count_lines(with_final_newline(output.boxed())).await, lines);
        }
    }

    #[test]
    fn the_container_id_is_selected_by_state() {
        let pod = |status: serde_json::Value| -> core::Pod {
            let body =
                json!({"metadata": {"name": "p"}, "status": {"containerStatuses": [status]}});
            serde_json::from_value(body).unwrap()
        };
        let base = json!({"name": "a", "image": "", "imageID": "", "ready": false,
            "restartCount": 1, "containerID": "docker://new"});
        let mut running = base.clone();
        running["state"] = json!({"running": {}});
        running["lastState"] =
            json!({"terminated": {"exitCode": 1, "containerID": "docker://old"}});
        assert_eq!(container_id(&pod(running.clone()), "a", false).unwrap(), "new");
        assert_eq!(container_id(&pod(running), "a", true).unwrap(), "old");
        let mut waiting = base;
        waiting["state"] = json!({"waiting": {"reason": "ImagePullBackOff"}});
        let error = container_id(&pod(waiting), "a", false).unwrap_err().to_string();
        assert!(error.ends_with("trying and failing to pull image"), "{error}");
        assert!(container_id(&core::Pod::default(), "a", false).is_err());
    }
}
