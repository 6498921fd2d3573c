//! Tests of the bucket client against a scripted server on loopback.

use std::convert::Infallible;
use std::io::Read;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use md5::{Digest, Md5};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::*;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::volume_worker::creation::RepositoryFiles;

type Reply = Response<BoxBody<Bytes, Infallible>>;

const CREATE: &str = "POST /keep/p/x?uploads=";
const COMPLETE: &str = "POST /keep/p/x?uploadId=7";
const ABORT: &str = "DELETE /keep/p/x?uploadId=7";
const LIST: &str = "GET /keep?delimiter=%2F&list-type=2&prefix=p%2F";

struct MockServer {
    bucket: Bucket,
    /// The method and URI of each request so far.
    requests: watch::Receiver<Vec<String>>,
    _credentials: tempfile::NamedTempFile,
}

impl MockServer {
    /// Starts a server. `respond` gets a request's method and URI, and the number of equal requests
    /// before it.
    async fn start(respond: impl Fn(&str, usize) -> Reply + Send + Sync + 'static) -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "aws_access_key_id=id\naws_secret_access_key=secret\n").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, path) = (listener.local_addr().unwrap(), file.path().display());
        let url = format!("s3://keep/p?endpoint=http://{address}&credentials={path}");
        let (log, requests) = watch::channel(Vec::<String>::new());
        let respond = Arc::new(respond);
        let service = service_fn(move |request: Request<Incoming>| {
            let (log, respond) = (log.clone(), respond.clone());
            async move {
                let line = format!("{} {}", request.method(), request.uri());
                if !has_required_checksum(request).await? {
                    return Ok(error_reply(400, "InvalidRequest"));
                }
                let earlier = log.borrow().iter().filter(|other| **other == line).count();
                let reply = respond(&line, earlier);
                log.send_modify(|lines| lines.push(line));
                Ok::<_, hyper::Error>(reply)
            }
        });
        let tasks = Tasks::new();
        tasks.clone().spawn_once("listener", async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let served =
                    http1::Builder::new().serve_connection(TokioIo::new(tcp), service.clone());
                tasks.spawn_once("connection", async move { drop(served.await) });
            }
        });
        let first_retry_delay = Duration::from_millis(1);
        let bucket = Bucket { first_retry_delay, ..Bucket::parse(&url).unwrap() };
        Self { bucket, requests, _credentials: file }
    }

    fn requests(&self) -> Vec<String> {
        self.requests.borrow().clone()
    }

    async fn list_error(&self) -> String {
        self.bucket.list().await.unwrap_err().to_string()
    }
}

/// Amazon's rule for a bucket with Object Lock, which the mock applies to the uploads of every test.
async fn has_required_checksum(request: Request<Incoming>) -> hyper::Result<bool> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    if parts.method != http::Method::PUT {
        return Ok(true);
    }

    let expected = STANDARD.encode(Md5::digest(&body));
    let is_signed = parts.headers["authorization"].to_str().unwrap().contains("content-md5;");
    Ok(is_signed && parts.headers.get("content-md5").is_some_and(|sent| *sent == expected))
}

fn reply(status: u16, body: impl Into<Bytes>) -> Reply {
    let response = Response::builder().status(status).header("etag", "\"1\"");
    response.body(Full::new(body.into()).boxed()).unwrap()
}

/// Returns a response that announces ten bytes and stops after five.
fn stalled_reply() -> Reply {
    let frames = stream::iter([Ok(Frame::data(Bytes::from("01234")))]).chain(stream::pending());
    let response = Response::builder().header("content-length", "10").header("etag", "\"1\"");
    response.body(BodyExt::boxed(StreamBody::new(frames))).unwrap()
}

fn error_reply(status: u16, code: &str) -> Reply {
    let details = "<CanonicalRequest>session-token</CanonicalRequest>";
    reply(status, format!("<Error><Code>{code}</Code><Message>Why.</Message>{details}</Error>"))
}

fn list_reply(attributes: &str, name: &str, paging: &str) -> Reply {
    let object = format!(
        "<Contents><Key>p/{name}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified>\
         <Size>5</Size></Contents>"
    );
    reply(200, format!("<ListBucketResult{attributes}>{paging}{object}</ListBucketResult>"))
}

fn paging(is_truncated: bool, token: &str) -> String {
    format!(
        "<IsTruncated>{is_truncated}</IsTruncated>\
         <NextContinuationToken>{token}</NextContinuationToken>"
    )
}

/// Responds to the requests of a multipart upload with success.
fn upload_reply(request: &str) -> Reply {
    match request {
        CREATE => reply(200, "<Result><UploadId>7</UploadId></Result>"),
        COMPLETE => reply(200, "<Result><ETag>1</ETag></Result>"),
        _ => reply(200, ""),
    }
}

fn part_request(number: usize) -> String {
    format!("PUT /keep/p/x?partNumber={number}&uploadId=7")
}

/// Returns a producer of `count` full parts that counts them in `produced`.
fn parts_producer(count: usize, produced: Arc<AtomicUsize>) -> Producer {
    Box::new(move |out| {
        for _ in 0..count {
            out.write_all(&vec![0; PART_BYTES])?;
            produced.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    })
}

#[tokio::test]
async fn lists_are_read_in_any_xml_namespace() {
    for attributes in [
        " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"",
        " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
        "",
    ] {
        let server = MockServer::start(move |_, _| list_reply(attributes, "a", "")).await;
        assert_eq!(server.bucket.list().await.unwrap(), [("a".to_owned(), 5)]);
        assert_eq!(server.requests(), [LIST]);
    }
}

#[tokio::test]
async fn a_list_ends_at_the_page_that_is_not_truncated() {
    for last_token in ["", "more"] {
        let server = MockServer::start(move |request, _| match request {
            LIST => list_reply("", "a", &paging(true, "next")),
            _ => list_reply("", "b", &paging(false, last_token)),
        });
        let server = server.await;
        assert_eq!(server.bucket.list().await.unwrap().len(), 2);
        let requests = server.requests();
        assert!(requests.len() == 2 && requests[1].contains("continuation-token=next"));
    }
}

#[tokio::test]
async fn a_truncated_list_without_a_new_token_is_an_error() {
    for (token, requests) in [("", 1), ("same", 2)] {
        let server = MockServer::start(move |_, _| list_reply("", "a", &paging(true, token))).await;
        assert!(server.list_error().await.contains("without a new continuation token"));
        assert_eq!(server.requests().len(), requests);
    }
}

#[tokio::test]
async fn other_documents_are_not_taken_for_an_empty_list() {
    let server = MockServer::start(|_, _| reply(200, "<html></html>")).await;
    assert!(server.list_error().await.contains("not an S3 list"));
    let server = MockServer::start(|_, _| reply(200, vec![b' '; 9_000_000])).await;
    assert!(server.list_error().await.contains("too large"));
}

#[tokio::test]
async fn throttled_requests_are_repeated_a_limited_number_of_times() {
    let server = MockServer::start(|_, earlier| match earlier {
        0 | 1 => error_reply(503, "SlowDown"),
        _ => list_reply("", "a", ""),
    });
    let server = server.await;
    assert_eq!(server.bucket.list().await.unwrap().len(), 1);
    assert_eq!(server.requests().len(), 3);
    let server = MockServer::start(|_, _| error_reply(503, "SlowDown")).await;
    assert!(server.list_error().await.ends_with("SlowDown Why."));
    assert_eq!(server.requests().len(), 1 + RETRIES_MAX);
}

#[tokio::test]
async fn a_rejection_is_not_repeated_and_does_not_quote_the_request() {
    let server = MockServer::start(|_, _| error_reply(403, "SignatureDoesNotMatch")).await;
    let error = server.list_error().await;
    assert!(error.ends_with("/keep: 403 Forbidden: SignatureDoesNotMatch Why."), "{error}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn a_stalled_list_fails() {
    let mut server = MockServer::start(|_, _| stalled_reply()).await;
    server.bucket.stall_timeout = Duration::from_millis(100);
    let error = server.list_error().await;
    assert!(error.contains("timed out"), "{error}");
}

#[tokio::test]
async fn a_stalled_download_is_resumed() {
    let server = MockServer::start(|_, earlier| {
        if earlier == 0 {
            return stalled_reply();
        }
        let mut rest = reply(206, "56789");
        rest.headers_mut().insert("content-range", "bytes 5-9/10".parse().unwrap());
        rest
    });
    let mut server = server.await;
    server.bucket.stall_timeout = Duration::from_secs(2);
    let OpenedSnapshot { mut reader, size } = server.bucket.open("x").await.unwrap();
    let read = spawn_blocking(move || {
        let mut text = String::new();
        reader.read_to_string(&mut text).map(|_| text)
    });
    assert_eq!((&*read.await.unwrap().unwrap(), size), ("0123456789", Some(10)));
}

#[tokio::test]
async fn each_step_of_an_upload_survives_a_server_error() {
    let server = MockServer::start(|request, earlier| match (request, earlier) {
        (COMPLETE, 0) => error_reply(200, "InternalError"),
        (_, 0) => error_reply(503, "SlowDown"),
        _ => upload_reply(request),
    });
    let server = server.await;
    server.bucket.save("x", parts_producer(2, Arc::default())).await.unwrap();
    let steps = [CREATE.to_owned(), part_request(1), part_request(2), COMPLETE.to_owned()];
    let twice: Vec<String> = steps.into_iter().flat_map(|step| [step.clone(), step]).collect();
    assert_eq!(server.requests(), twice);
}

#[tokio::test]
async fn an_upload_buffers_only_a_few_parts() {
    let (produced, sent) = (Arc::new(AtomicUsize::new(0)), AtomicUsize::new(0));
    let counter = produced.clone();
    let server = MockServer::start(move |request, _| {
        let sent = sent.fetch_add(usize::from(request.starts_with("PUT")), Ordering::SeqCst);
        match counter.load(Ordering::SeqCst) - sent <= 4 {
            true => upload_reply(request),
            false => error_reply(400, "TooManyPartsInMemory"),
        }
    });
    let server = server.await;
    server.bucket.save("x", parts_producer(10, produced)).await.unwrap();
    assert_eq!(server.requests().len(), 12);
}

#[tokio::test]
async fn a_failed_upload_is_aborted() {
    for (failing, status) in [(part_request(2), 403), (COMPLETE.to_owned(), 200)] {
        let server = MockServer::start(move |request, _| match request == failing {
            true => error_reply(status, "Refused"),
            false => upload_reply(request),
        });
        let server = server.await;
        let error = server.bucket.save("x", parts_producer(2, Arc::default())).await.unwrap_err();
        assert!(error.to_string().ends_with("Refused Why."), "{error}");
        assert_eq!(server.requests().last().unwrap(), ABORT);
    }
}

#[tokio::test]
async fn a_failed_abort_is_repeated_after_the_next_upload() {
    let server = MockServer::start(|request, earlier| match (request, earlier) {
        (ABORT, 0) => error_reply(403, "Refused"),
        _ => upload_reply(request),
    });
    let server = server.await;
    let failing: Producer = Box::new(|out| {
        parts_producer(3, Arc::default())(out)?;
        bail!("the master went away")
    });
    assert!(server.bucket.save("x", failing).await.is_err());
    for _ in 0..2 {
        server.bucket.save("x", parts_producer(0, Arc::default())).await.unwrap();
    }
    assert_eq!(server.requests()[3..], [ABORT, "PUT /keep/p/x", ABORT, "PUT /keep/p/x"]);
}

#[tokio::test]
async fn a_cancelled_upload_is_aborted() {
    let server = MockServer::start(|request, _| match request.starts_with("PUT") {
        true => stalled_reply(),
        false => upload_reply(request),
    });
    let server = server.await;
    let mut requests = server.requests.clone();
    tokio::select! {
        _ = server.bucket.save("x", parts_producer(9, Arc::default())) => panic!("not stalled"),
        _ = requests.wait_for(|requests| requests.len() == 2) => {}
    }
    server.bucket.abort_incomplete_uploads().await;
    assert_eq!(server.requests(), [CREATE, &part_request(1), ABORT]);
}

/// Serves the file `config`, which `config_after` PUT requests bring into being.
async fn repository_server(conditional_status: u16, config_after: usize) -> MockServer {
    let puts = AtomicUsize::new(0);

    MockServer::start(move |request, earlier| match request {
        "PUT /keep/p/config" => {
            puts.fetch_add(1, Ordering::SeqCst);
            if earlier == 0 { error_reply(conditional_status, "Refused") } else { reply(200, "") }
        }
        _ if puts.load(Ordering::SeqCst) >= config_after => reply(200, "config"),
        _ => error_reply(404, "NoSuchKey"),
    })
    .await
}

#[tokio::test]
async fn a_repository_file_is_written_unconditionally_only_if_it_is_still_missing() {
    const GET: &str = "GET /keep/p/config";
    const PUT: &str = "PUT /keep/p/config";

    let existing = repository_server(412, 0).await;
    existing.bucket.create("config", b"ours").await.unwrap();
    assert_eq!(existing.requests(), [GET]);

    let overtaken = repository_server(412, 1).await;
    overtaken.bucket.create("config", b"ours").await.unwrap();
    assert_eq!(overtaken.requests(), [GET, PUT, GET]);

    let without_conditions = repository_server(400, 2).await;
    without_conditions.bucket.create("config", b"ours").await.unwrap();
    assert_eq!(without_conditions.requests(), [GET, PUT, GET, PUT]);
}
