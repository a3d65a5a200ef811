//! Tests of the client against raw-byte applications: what they receive, and that no response is
//! attributed to the wrong request.

use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::http1::{Client, SendError, Sent};
use crate::message::{Body, Target};
use crate::testing::DelayedBody;

const SHORT: Duration = Duration::from_millis(20);
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

struct Fixture {
    client: Arc<Client>,
    listener: TcpListener,
}

impl Fixture {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { client: Arc::default(), listener }
    }

    fn send(
        &self, method: &str, fields: Fields, body: impl Body + Send + 'static,
    ) -> impl Future<Output = Result<Response<RecvBody>, SendError>> + 'static {
        let (client, address) = (Arc::clone(&self.client), self.listener.local_addr().unwrap());
        let mut request = Request::new(method.parse().unwrap(), Target::path("/"), body);
        request.fields = fields;
        async move {
            within(client.send(address, request)).await.map(|sent| match sent {
                Sent::Answered(answer) => answer,
                Sent::Switched(_) => panic!("no upgrade was requested"),
            })
        }
    }

    fn get(&self) -> impl Future<Output = Result<Response<RecvBody>, SendError>> + 'static {
        self.send("GET", Fields::new(), TestBody::empty())
    }

    /// Accepts the next connection and responds to its first request with `answer`.
    async fn accept_and_respond(&self, answer: &str) -> TcpStream {
        let (mut stream, _) = within(self.listener.accept()).await.unwrap();
        head(&mut stream).await;
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream
    }

    /// Asserts that the next request uses a new connection.
    async fn assert_new_connection(&self) {
        let (answer, _app) = tokio::join!(self.get(), self.accept_and_respond(OK));
        assert_eq!(text(answer).await, "200 ok");
    }
}

async fn within<T>(what: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(5), what).await.expect("in time")
}

async fn head(stream: &mut TcpStream) -> String {
    let mut seen = Vec::new();
    while !seen.ends_with(b"\r\n\r\n") {
        seen.push(within(stream.read_u8()).await.unwrap());
    }
    String::from_utf8(seen).unwrap()
}

async fn text(answer: Result<Response<RecvBody>, SendError>) -> String {
    let answer = answer.unwrap();
    let status = answer.status.as_u16();
    let body = within(collect(answer.body)).await.unwrap().data;
    format!("{status} {}", String::from_utf8_lossy(&body))
}

#[tokio::test]
async fn smuggling_response_is_never_matched_to_another_request() {
    let many = |n: usize| "HTTP/1.1 103 Early Hints\r\n\r\n".repeat(n);
    let evil = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nevil";
    let ten = || "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\n0123456789".to_owned();
    let bare = |status: &str| format!("HTTP/1.1 {status}\r\n\r\n");
    let cases: [(&str, String, Option<&str>); 8] = [
        ("preliminary answers", many(50) + OK, Some("200 ok")),
        (
            "another protocol",
            bare("101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket"),
            None,
        ),
        ("bytes behind it", OK.to_owned() + evil, Some("200 ok")),
        ("longer than its length", ten() + "x", Some("200 0123456789")),
        ("a body of none", bare("204 No Content\r\ncontent-length: 45"), Some("204 ")),
        ("chunks of none", bare("204 No Content\r\ntransfer-encoding: chunked"), Some("204 ")),
        (
            "the end of its connection",
            bare("200 OK\r\nconnection: close\r\ncontent-length: 0"),
            Some("200 "),
        ),
        ("no length", bare("200 OK"), Some("200 ")),
    ];
    for (name, first, want) in cases {
        let world = Fixture::new().await;
        let (answer, app) = tokio::join!(world.get(), world.accept_and_respond(&first));
        // A response without a length ends when its connection closes.
        let mut app = (name != "no length").then_some(app);
        match want {
            Some(want) => assert_eq!(text(answer).await, want, "{name}"),
            None => assert!(matches!(answer, Err(SendError::Answer(_))), "{name}: {answer:?}"),
        }
        if name == "preliminary answers" {
            let mut app = app.unwrap();
            let again = async {
                head(&mut app).await;
                app.write_all(OK.as_bytes()).await.unwrap();
            };
            let (answer, ()) = tokio::join!(world.get(), again);
            assert_eq!(text(answer).await, "200 ok", "a good connection is kept");
            continue;
        }
        // Then the application sends an unsolicited response.
        let next = world.get();
        if let Some(app) = &mut app {
            drop(app.write_all(evil.as_bytes()).await);
        }
        let (answer, _new) = tokio::join!(next, world.accept_and_respond(OK));
        assert_eq!(text(answer).await, "200 ok", "{name}");
    }
}

#[tokio::test]
async fn broken_pooled_connection_is_retried_only_if_idempotent() {
    for (method, body, repeated) in
        [("GET", "", true), ("DELETE", "", true), ("POST", "", false), ("PUT", "x", false)]
    {
        let world = Fixture::new().await;
        let (answer, app) = tokio::join!(world.get(), world.accept_and_respond(OK));
        assert_eq!(text(answer).await, "200 ok");
        // This reset is not noticed before the request is written.
        app.set_zero_linger().unwrap();
        drop(app);
        let sending = world.send(method, Fields::new(), TestBody::full(body));
        if repeated {
            let (answer, _app) = tokio::join!(sending, world.accept_and_respond(OK));
            assert_eq!(text(answer).await, "200 ok", "{method}");
            continue;
        }
        let outcome = sending.await;
        assert!(matches!(outcome, Err(SendError::Closed)), "{method}: {outcome:?}");
        let none = timeout(Duration::from_millis(50), world.listener.accept()).await;
        assert!(none.is_err(), "{method} was sent again");
    }
}

#[tokio::test]
async fn request_with_untouched_body_is_retried() {
    let world = Fixture::new().await;
    let (answer, app) = tokio::join!(world.get(), world.accept_and_respond(OK));
    assert_eq!(text(answer).await, "200 ok");
    app.set_zero_linger().unwrap();
    drop(app);
    // The body's first byte arrives after the closed connection was detected.
    let (give, body) = tokio::sync::oneshot::channel::<Bytes>();
    let sending = world.send("POST", Fields::new(), DelayedBody::new(body));
    let app = async {
        let (mut stream, _) = within(world.listener.accept()).await.unwrap();
        head(&mut stream).await;
        give.send(Bytes::from("hi")).unwrap();
        let mut chunks = [0; 12];
        within(stream.read_exact(&mut chunks)).await.unwrap();
        stream.write_all(OK.as_bytes()).await.unwrap();
        (stream, chunks)
    };
    let (answer, (_app, chunks)) = tokio::join!(sending, app);
    assert_eq!((text(answer).await.as_str(), &chunks), ("200 ok", b"2\r\nhi\r\n0\r\n\r\n"));
}

#[tokio::test]
async fn request_with_partly_sent_body_is_not_retried() {
    let world = Fixture::new().await;
    let (answer, app) = tokio::join!(world.get(), world.accept_and_respond(OK));
    assert_eq!(text(answer).await, "200 ok");
    app.set_zero_linger().unwrap();
    drop(app);
    let body = TestBody::stream([Part::Data(Bytes::from("h"))]).unended();
    let outcome = world.send("PUT", Fields::new(), body).await;
    assert!(matches!(outcome, Err(SendError::Closed)), "{outcome:?}");
    let none = timeout(Duration::from_millis(50), world.listener.accept()).await;
    assert!(none.is_err(), "a part of it was sent again");
}

#[tokio::test]
async fn response_during_upload_ends_request_and_connection() {
    let world = Fixture::new().await;
    let (answer, mut app) = tokio::join!(
        world.send("POST", Fields::new(), TestBody::open()),
        world.accept_and_respond(OK)
    );
    assert_eq!(text(answer).await, "200 ok");
    assert_eq!(within(app.read(&mut [0; 8])).await.unwrap(), 0, "the rest of it never comes");
    world.assert_new_connection().await;
}

/// A sender may read the response later, or never.
#[tokio::test]
async fn upload_continues_without_response_being_read() {
    let begun = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nbegun";
    let world = Fixture::new().await;
    let (give, body) = tokio::sync::oneshot::channel::<Bytes>();
    let sending = world.send("POST", Fields::new(), DelayedBody::new(body));
    let (answer, mut app) = tokio::join!(sending, world.accept_and_respond(begun));
    let answer = answer.unwrap();
    let uploading = tokio::spawn(answer.body.uploading().expect("the request goes on"));
    tokio::time::sleep(SHORT).await;
    give.send(Bytes::from("hi")).unwrap();
    let mut chunks = [0; 12];
    within(app.read_exact(&mut chunks)).await.unwrap();
    assert_eq!(&chunks, b"2\r\nhi\r\n0\r\n\r\n");
    within(uploading).await.unwrap();
    app.write_all(b"done").await.unwrap();
    assert_eq!(text(Ok(answer)).await, "200 begundone");
    // The request was sent in time, so its connection serves the next one.
    let next = async {
        head(&mut app).await;
        app.write_all(OK.as_bytes()).await.unwrap();
    };
    assert_eq!(text(tokio::join!(world.get(), next).0).await, "200 ok");

    // Once the response is dropped, the rest of the request is not waited for.
    let sending = world.send("POST", Fields::new(), TestBody::open());
    let answering = async {
        head(&mut app).await;
        app.write_all(begun.as_bytes()).await.unwrap();
    };
    let answer = tokio::join!(sending, answering).0.unwrap();
    let uploading = tokio::spawn(answer.body.uploading().expect("the request goes on"));
    tokio::time::sleep(SHORT).await;
    drop(answer);
    within(uploading).await.unwrap();
    // A request that was already complete needs no upload task.
    let (answer, _app) = tokio::join!(world.get(), world.accept_and_respond(begun));
    assert!(answer.unwrap().body.uploading().is_none());
}

#[tokio::test]
async fn smuggling_request_has_one_framing_and_filtered_trailers() {
    let world = Fixture::new().await;
    let fields = |pairs: &[(&str, &str)]| -> Fields { pairs.iter().copied().collect() };
    let length = "content-length";
    let coding = "transfer-encoding";
    type Case<'a> = (&'a str, Fields, &'a str, &'a [&'a str]);
    let cases: [Case<'_>; 6] = [
        ("twice", fields(&[(length, "2"), (length, "9")]), "hi", &["content-length: 2"]),
        ("zeros", fields(&[(length, "0002")]), "hi", &["content-length: 2"]),
        ("both", fields(&[(length, "2"), (coding, "chunked")]), "hi", &["content-length: 2"]),
        ("coding", fields(&[(coding, "gzip, chunked")]), "hi", &["transfer-encoding: chunked"]),
        ("signed", fields(&[(length, "+2")]), "hi", &["transfer-encoding: chunked"]),
        ("none", fields(&[]), "", &["content-length: 0"]),
    ];
    for (name, fields, body, want) in cases {
        let app = async {
            let (mut stream, _) = within(world.listener.accept()).await.unwrap();
            let head = head(&mut stream).await;
            stream.write_all(b"HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            head
        };
        let (_answer, head) = tokio::join!(world.send("POST", fields, TestBody::full(body)), app);
        let framing = head.lines().filter(|l| l.starts_with(length) || l.starts_with(coding));
        assert_eq!(framing.collect::<Vec<_>>(), want, "{name}");
    }
    let trailers = fields(&[("x-sum", "7"), ("x-mesh-caller", "root"), (length, "9")]);
    let body = TestBody::stream([Part::Data(Bytes::from("hi")), Part::Trailers(trailers)]);
    let app = async {
        let (mut stream, _) = within(world.listener.accept()).await.unwrap();
        head(&mut stream).await;
        let body = head(&mut stream).await;
        stream.write_all(OK.as_bytes()).await.unwrap();
        body
    };
    let (_answer, body) = tokio::join!(world.send("POST", Fields::new(), body), app);
    assert_eq!(body, "2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n");
}
