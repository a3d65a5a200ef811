//! A mock OpenTelemetry collector that decodes requests with the upstream protobuf types.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::LogRecord;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;

use crate::net::Host;

/// A received span and its service.
#[derive(Clone, Debug)]
pub struct ReceivedSpan {
    /// The resource's `service.name`.
    pub service: String,
    /// The span.
    pub span: Span,
}

/// A running collector, stopped on drop.
#[derive(Debug)]
pub struct Collector {
    host: Host,
    address: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stops: AtomicBool,
    stalls: AtomicBool,
    told: Mutex<Vec<ReceivedSpan>>,
    logged: Mutex<Vec<LogRecord>>,
}

impl Collector {
    /// Starts a collector on the OTLP/HTTP port of `host`.
    ///
    /// # Panics
    /// If the port is in use.
    pub fn start(host: &Host) -> Self {
        let address = SocketAddr::new(host.ip, 4318);
        let listener = host.run(|| TcpListener::bind(address)).expect("a free port");
        let shared = Arc::new(Shared::default());
        let serving = Arc::clone(&shared);
        let thread = std::thread::spawn(move || serve(&listener, &serving));
        Self { host: host.clone(), address, shared, thread: Some(thread) }
    }

    /// Returns the URL to configure as the collector's endpoint.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the spans received so far.
    ///
    /// # Panics
    /// If a collector thread panicked.
    pub fn told(&self) -> Vec<ReceivedSpan> {
        self.shared.told.lock().expect("no panic").clone()
    }

    /// Returns the log records received so far.
    ///
    /// # Panics
    /// If a collector thread panicked.
    pub fn logged(&self) -> Vec<LogRecord> {
        self.shared.logged.lock().expect("no panic").clone()
    }

    /// Makes the collector accept requests without responding.
    pub fn stall(&self) {
        self.shared.stalls.store(true, Ordering::Relaxed);
    }
}

impl ReceivedSpan {
    /// Returns a string or integer attribute as a string.
    pub fn attribute(&self, key: &str) -> Option<String> {
        text(self.span.attributes.iter().find(|pair| pair.key == key)?)
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Relaxed);
        // Wake the accept loop.
        let _woken = self.host.run(|| TcpStream::connect(self.address));
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}

fn text(pair: &KeyValue) -> Option<String> {
    match pair.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::IntValue(number) => Some(number.to_string()),
        _ => None,
    }
}

impl Shared {
    fn store_spans(&self, body: &[u8]) {
        let request = ExportTraceServiceRequest::decode(body).expect("an export request");
        let mut told = self.told.lock().expect("no panic");
        for of in request.resource_spans {
            let attributes = of.resource.unwrap_or_default().attributes;
            let name = attributes.iter().find(|pair| pair.key == "service.name");
            let service = name.and_then(text).expect("a service's name");
            let spans = of.scope_spans.into_iter().flat_map(|scope| scope.spans);
            told.extend(spans.map(|span| ReceivedSpan { service: service.clone(), span }));
        }
    }

    fn store_log_records(&self, body: &[u8]) {
        let request = ExportLogsServiceRequest::decode(body).expect("an export request");
        let scopes = request.resource_logs.into_iter().flat_map(|of| of.scope_logs);
        let records = scopes.flat_map(|scope| scope.log_records);
        self.logged.lock().expect("no panic").extend(records);
    }
}

fn serve(listener: &TcpListener, shared: &Shared) {
    std::thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            if shared.stops.load(Ordering::Relaxed) {
                return;
            }
            // Use a read timeout, so that an idle connection does not block shutdown.
            let _set = stream.set_read_timeout(Some(Duration::from_millis(200)));
            scope.spawn(move || handle_connection(BufReader::new(stream), shared));
        }
    });
}

fn handle_connection(mut stream: BufReader<TcpStream>, shared: &Shared) {
    while !shared.stops.load(Ordering::Relaxed) {
        match stream.fill_buf() {
            Ok([]) => return,
            Ok(_) => {}
            // No data has arrived yet.
            Err(_) => continue,
        }
        let Some((path, body)) = read_request(&mut stream) else { return };
        if shared.stalls.load(Ordering::Relaxed) {
            continue;
        }
        match path.as_str() {
            "/v1/traces" => shared.store_spans(&body),
            "/v1/logs" => shared.store_log_records(&body),
            _ => panic!("a request for {path}"),
        }
        let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
        if stream.get_mut().write_all(answer).is_err() {
            return;
        }
    }
}

/// Reads the next request and returns its path and body.
fn read_request(stream: &mut BufReader<TcpStream>) -> Option<(String, Vec<u8>)> {
    let (mut line, mut length) = (String::new(), 0);
    stream.read_line(&mut line).ok()?;
    let path = line.strip_prefix("POST ").and_then(|rest| rest.strip_suffix(" HTTP/1.1\r\n"));
    let path = path.unwrap_or_else(|| panic!("{line}")).to_owned();
    while line != "\r\n" {
        line.clear();
        stream.read_line(&mut line).ok().filter(|len| *len > 0)?;
        if let Some(text) = line.to_lowercase().strip_prefix("content-length: ") {
            length = text.trim().parse().ok()?;
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).ok()?;
    Some((path, body))
}
